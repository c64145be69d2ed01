//! Serves [`overlay_api::services`].

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail};
use axum::extract::{Path, State};
use axum::{Json, Router};
use futures_util::future::join_all;
use overlay_api::ContainerInfo;
use overlay_api::services::{ServiceDetail, ServiceInfo};
use overlay_core::cluster_state::{ServiceSpec, ServiceUpdate};
use overlay_core::model::{Network, Service, Vni, check_new_name, is_same_name};

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::routing::{delete, get, post};
use super::server::{Answer, Body};

pub(super) fn router() -> Router<Ctx> {
    Router::new()
        .route("/v1/services", get(services).merge(post(create)))
        .route("/v1/services/{name}", get(service).merge(delete(remove)))
        .route("/v1/services/{name}/update", post(update))
}

fn info(ctx: &Ctx, service: Service) -> ServiceInfo {
    let network = network_of(ctx, &service);
    let vips = network.as_ref().zip(service.vip);
    ServiceInfo {
        mode: service.mode(),
        vips: vips.map_or_else(Vec::new, |(network, offset)| network.address_at(offset)),
        network: network.map_or_else(|| service.vni.to_string(), |network| network.name),
        name: service.name,
        vni: service.vni,
        publish: service.publish,
        check: service.check,
    }
}

/// Finds a service by name, ignoring case. Asks a manager if it is not known here yet.
async fn find(ctx: &Ctx, name: &str) -> Result<Service> {
    let known = || ctx.cluster.state(|state| state.find_service(name).cloned());
    if known().is_none() {
        ctx.cluster.refresh().await?;
    }
    known().ok_or_else(|| anyhow!("no service '{name}': see 'overlay-dp service ls'"))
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
    let networks: BTreeMap<Vni, Network> = networks.map(|n| (n.vni, n)).collect();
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
            service: info(ctx, service),
        }
    };
    Ok(services.into_iter().map(detail).collect())
}

async fn services(State(ctx): State<Ctx>) -> Answer<Vec<ServiceDetail>> {
    let all: Vec<Service> = ctx
        .cluster
        .state(|state| state.services().cloned().collect());
    Ok(Json(details(&ctx, all).await?))
}

async fn create(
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
            "service '{name}' already exists, and DNS does not tell the two apart: choose another name"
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
            "container '{}' on host '{}' has that name, which would lead to the service then: choose another one",
            other.name,
            other.host_name
        );
    }
    ctx.create_service(spec).await
}

async fn service(State(ctx): State<Ctx>, Path(name): Path<String>) -> Answer<ServiceDetail> {
    let service = find(&ctx, &name).await?;
    let detail = details(&ctx, vec![service]).await?.pop();
    Ok(Json(detail.ok_or_else(|| anyhow!("no service '{name}'"))?))
}

async fn update(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
    Body(update): Body<ServiceUpdate>,
) -> Answer<ServiceInfo> {
    ctx.cluster.refresh().await?;
    let name = find(&ctx, &name).await?.name;
    ctx.check_service_ports(&name, &update.publish_add).await?;
    let service = ctx.cluster.service_update(&name, update).await?;
    ctx.sync().await?;
    Ok(Json(info(&ctx, service)))
}

async fn remove(State(ctx): State<Ctx>, Path(name): Path<String>) -> Answer<ServiceInfo> {
    let service = find(&ctx, &name).await?;
    ctx.cluster.service_remove(&service.name).await?;
    ctx.sync().await?;
    Ok(Json(info(&ctx, service)))
}
