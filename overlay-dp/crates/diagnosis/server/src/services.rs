//! Serves [`overlay_api::services`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use axum::Json;
use axum::extract::{Path, State};
use futures_util::future::join_all;
use overlay_api::ContainerInfo;
use overlay_api::services::{ServiceDetail, ServiceInfo, SwarmInfo};
use overlay_core::cluster_state::{ServiceSpec, ServiceUpdate};
use overlay_core::model::{
    Balancing, Endpoint, EndpointMode, HostId, Network, Service, Vni, check_new_name, is_same_name,
};

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::peers::{Question, ask_all};
use super::server::{Answer, Body};

/// How long other hosts may take to say which tasks refuse their clients.
const REFUSALS_TIMEOUT: Duration = Duration::from_secs(1);

/// Describes a service.
pub(super) fn info(ctx: &Ctx, service: Service) -> ServiceInfo {
    let network = network_of(ctx, &service);
    let own = network.as_ref().zip(service.vip);
    let mut vips = own.map_or_else(Vec::new, |(network, offset)| network.address_at(offset));
    let mut of_swarm = Vec::from_iter(service.task_vips());
    of_swarm.sort_by_key(|(vni, _)| *vni != service.vni);
    let mut other_networks = Vec::new();
    ctx.cluster.state(|state| {
        for (vni, ip) in of_swarm {
            if let Some(network) = state.network(vni)
                && let Some(offset) = network.offset_of(ip)
            {
                vips.extend(network.address_at(offset));
                other_networks.extend((vni != service.vni).then(|| network.name.clone()));
            }
        }
    });
    let ingress = network.as_ref().and_then(|it| ctx.ingress_of(it));
    ServiceInfo {
        mode: service.mode(),
        vips,
        network: network.map_or_else(|| service.vni.to_string(), |network| network.name),
        name: service.name,
        vni: service.vni,
        publish: service.publish,
        check: service
            .check
            .or_else(|| service.swarm.as_ref()?.check.as_deref().cloned()),
        balancing: service.balancing,
        swarm: service
            .swarm
            .zip(ingress)
            .map(|(swarm, ingress)| SwarmInfo {
                ingress,
                bind: swarm.bind.into_iter().collect(),
                other_networks,
            }),
    }
}

/// Adds the other networks of a Swarm service without VIPs, which only its tasks show.
pub(super) fn with_task_networks<'a>(
    mut info: ServiceInfo,
    containers: impl IntoIterator<Item = &'a ContainerInfo>,
) -> ServiceInfo {
    if let (Some(swarm), EndpointMode::Dnsrr) = (&mut info.swarm, info.mode) {
        let tasks = containers
            .into_iter()
            .filter(|task| task.network != info.network && is_task(task, &info.name));
        let names: BTreeSet<&String> = tasks.map(|task| &task.network).collect();
        swarm.other_networks = names.into_iter().cloned().collect();
    }
    info
}

/// All services by name, as far as this host knows them without asking.
pub(super) fn known(ctx: &Ctx) -> Vec<Service> {
    let networks = ctx.cluster.networks().into_iter().filter(Network::is_swarm);
    with_announced(ctx, networks.flat_map(|it| ctx.cluster.endpoints(it.vni)))
}

/// Same as [`known`], with the services that only other hosts know of.
pub(super) async fn all(ctx: &Ctx) -> Vec<Service> {
    let networks = ctx.cluster.networks().into_iter().filter(Network::is_swarm);
    let lists = join_all(networks.map(|it| ctx.cluster.look_up(it.vni))).await;
    with_announced(ctx, lists.into_iter().flatten())
}

/// Adds the services of Swarm that have ready tasks but no copy in the cluster state, as on the networks of
/// release 0.3.0.
fn with_announced(ctx: &Ctx, endpoints: impl Iterator<Item = (HostId, Endpoint)>) -> Vec<Service> {
    let mut all: BTreeMap<String, Service> = BTreeMap::new();
    for (_, task) in endpoints.filter(|(_, it)| !it.unready) {
        let Some(name) = task.service else { continue };
        let service = all.entry(name.clone()).or_insert_with(|| Service {
            name,
            vni: task.vni,
            publish: Vec::new(),
            vip: None,
            check: None,
            balancing: Balancing::default(),
            swarm: None,
        });
        let swarm = service.swarm.get_or_insert_default();
        swarm.vips.extend(task.swarm_vip.map(|ip| (task.vni, ip)));
    }
    ctx.cluster
        .state(|state| all.extend(state.services().map(|it| (it.name.clone(), it.clone()))));
    all.into_values().collect()
}

/// Finds a service by name, ignoring case. Asks a manager if it is not known here yet.
async fn find(ctx: &Ctx, name: &str) -> Result<Service> {
    let stored = || ctx.cluster.state(|state| state.find_service(name).cloned());
    if stored().is_none() {
        ctx.cluster.refresh().await?;
    }
    let found = match stored() {
        Some(service) => Some(service),
        None => all(ctx)
            .await
            .into_iter()
            .find(|it| is_same_name(&it.name, name)),
    };
    found.ok_or_else(|| anyhow!("no service '{name}': see 'overlay-dp service ls'"))
}

/// Same as [`find`], for a change that `docker service VERB` makes to Swarm's services.
async fn find_own(ctx: &Ctx, name: &str, verb: &str) -> Result<Service> {
    let service = find(ctx, name).await?;
    ensure!(
        service.swarm.is_none(),
        "service '{0}' belongs to Docker Swarm: use 'docker service {verb} {0}'",
        service.name
    );
    Ok(service)
}

fn is_task(container: &ContainerInfo, service: &str) -> bool {
    let own = container.service.as_deref();
    own.is_some_and(|own| is_same_name(own, service))
}

fn network_of(ctx: &Ctx, service: &Service) -> Option<Network> {
    ctx.cluster
        .state(|state| state.network(service.vni).cloned())
}

/// Adds the tasks to services. Looks up each network once, all of them in parallel.
async fn details(ctx: &Ctx, services: Vec<Service>) -> Result<Vec<ServiceDetail>> {
    let networks = services
        .iter()
        .filter_map(|service| network_of(ctx, service));
    let mut networks: BTreeMap<Vni, Network> = networks.map(|n| (n.vni, n)).collect();
    if services
        .iter()
        .any(|service| service.swarm.is_some() && service.mode() == EndpointMode::Dnsrr)
    {
        let of_swarm = ctx.cluster.networks().into_iter().filter(Network::is_swarm);
        networks.extend(of_swarm.map(|network| (network.vni, network)));
    }
    let looked = join_all(networks.values().map(|network| ctx.containers_of(network))).await;
    let mut containers = BTreeMap::new();
    for (vni, found) in networks.keys().zip(looked) {
        containers.insert(*vni, found?);
    }
    let detail = |service: Service| {
        let all: &[ContainerInfo] = containers.get(&service.vni).map_or(&[], Vec::as_slice);
        let tasks = all.iter();
        let tasks = tasks.filter(|task| is_task(task, &service.name));
        ServiceDetail {
            tasks: tasks.cloned().collect(),
            held: None,
            service: with_task_networks(info(ctx, service), containers.values().flatten()),
        }
    };
    Ok(services.into_iter().map(detail).collect())
}

pub(super) async fn services(State(ctx): State<Ctx>) -> Answer<Vec<ServiceDetail>> {
    Ok(Json(details(&ctx, all(&ctx).await).await?))
}

pub(super) async fn create(
    State(ctx): State<Ctx>,
    repeat: IfNotExists,
    Body(spec): Body<ServiceSpec>,
) -> Answer<ServiceInfo> {
    let find = || existing::service(&ctx, &spec);
    let service = repeat
        .or_create(find, create_new(&ctx, spec.clone()))
        .await?;
    // This host's containers must be able to use the VIP when the answer arrives.
    ctx.sync().await?;
    Ok(Json(info(&ctx, service)))
}

async fn create_new(ctx: &Ctx, mut spec: ServiceSpec) -> Result<Service> {
    check_new_name(&spec.name)?;
    ctx.cluster.refresh().await?;
    let other = ctx.cluster.state(|it| it.find_service(&spec.name).cloned());
    if let Some(other) = other.filter(|it| it.name != spec.name) {
        let name = other.name;
        bail!(
            "service '{name}' already exists, and DNS does not tell the two apart: choose another \
             name"
        );
    }
    let network = ctx.network(&spec.network).await?;
    overlay_agent::refuse_swarm(&network)?;
    spec.network.clone_from(&network.name);
    let others = match ctx.cluster.whose_name(network.vni, &spec.name).await {
        Some(_) => ctx.containers_of(&network).await?,
        None => Vec::new(),
    };
    let is_other =
        |it: &&ContainerInfo| is_same_name(&it.name, &spec.name) && !is_task(it, &spec.name);
    if let Some(other) = others.iter().find(is_other) {
        bail!(
            "container '{}' on host '{}' has that name, which would lead to the service then: \
             choose another one",
            other.name,
            other.host_name
        );
    }
    ctx.create_service(spec).await
}

pub(super) async fn service(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
) -> Answer<ServiceDetail> {
    let service = find(&ctx, &name).await?;
    let own_name = service.name.clone();
    let (details, refusals) = tokio::join!(details(&ctx, vec![service]), refusals(&ctx, &own_name));
    let mut detail = details?
        .pop()
        .ok_or_else(|| anyhow!("no service '{name}'"))?;
    detail.held = waiting(&ctx, &own_name).await?;
    for task in &mut detail.tasks {
        task.refuses
            .extend(refusals.get(&task.name).into_iter().flatten());
    }
    Ok(Json(detail))
}

/// See [`ServiceDetail::held`].
pub(super) async fn waiting(ctx: &Ctx, service: &str) -> Result<Option<u64>> {
    Ok(ctx
        .outcomes(&[service])
        .await?
        .pop()
        .and_then(|outcomes| outcomes.waiting))
}

/// The ports at which a service's tasks refuse connections, by the tasks' names. Each host knows that of its
/// own clients. The tasks are listed even if some hosts don't answer.
async fn refusals(ctx: &Ctx, service: &str) -> BTreeMap<String, BTreeSet<u16>> {
    let question = Question::Refusals(service.to_owned());
    let (own, others) = tokio::join!(
        ctx.refusals(service),
        ask_all(ctx, &question, REFUSALS_TIMEOUT)
    );
    let responses = others.into_iter().map(|(_, response)| response);
    let mut all = BTreeMap::<_, BTreeSet<_>>::new();
    for (task, port) in responses.chain([own]).flatten().flatten() {
        all.entry(task).or_default().insert(port);
    }
    all
}

pub(super) async fn update(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
    Body(update): Body<ServiceUpdate>,
) -> Answer<ServiceInfo> {
    ctx.cluster.refresh().await?;
    let name = find_own(&ctx, &name, "update").await?.name;
    ctx.check_service_ports(&name, &update.publish_add).await?;
    let service = ctx.cluster.service_update(&name, update).await?;
    ctx.sync().await?;
    Ok(Json(info(&ctx, service)))
}

pub(super) async fn remove(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
) -> Answer<ServiceInfo> {
    let service = find_own(&ctx, &name, "rm").await?;
    ctx.cluster.service_remove(&service.name).await?;
    ctx.sync().await?;
    Ok(Json(info(&ctx, service)))
}
