//! The part of the API that manages containers.

use anyhow::{Result, anyhow, bail};
use axum::Json;
use axum::extract::State;
use overlay_agent::{Attach, Placement, Steps};
use overlay_api::{ContainerAdd, ContainerInfo, ContainerRemove};
use overlay_core::model::{Network, Vni, is_same_name};

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::names;
use super::server::{Answer, Body};

pub(super) async fn containers(State(ctx): State<Ctx>) -> Answer<Vec<ContainerInfo>> {
    Ok(Json(ctx.containers_in(&ctx.cluster.networks()).await?))
}

pub(super) async fn add(
    State(ctx): State<Ctx>,
    repeat: IfNotExists,
    Body(ask): Body<ContainerAdd>,
) -> Answer<ContainerInfo> {
    // In a task of its own, so that it is completed even if the client disconnects.
    let added = tokio::spawn(async move {
        let find = || async {
            let port = existing::container(&ctx, &ask).await?;
            Ok(port.map(|port| ctx.info_of(port)))
        };
        repeat
            .or_create(find, add_container(&ctx, ask.clone()))
            .await
    });
    Ok(Json(added.await??))
}

async fn add_container(ctx: &Ctx, ask: ContainerAdd) -> Result<ContainerInfo> {
    let mut steps = Steps::begin();
    if ask
        .limit
        .iter()
        .chain(&ask.ingress_limit)
        .any(|limit| limit.rate == 0)
    {
        bail!("the limit has a rate of 0: give bytes per second, or omit the limit");
    }
    let network = ctx.network(&ask.network).await?;
    // Wait until the other hosts' endpoints are known, so that the container's first packet finds
    // them. `free_name` below does the same, without copying them all.
    let others = match ask.name.is_none() {
        true => ctx.cluster.look_up(network.vni).await,
        false => Vec::new(),
    };
    let name = names::of_container(&ask, &others)?;
    let name = free_name(ctx, &network, &ask, name).await?;
    let asked = ask.ip.as_slice();
    ctx.addresses.check_unused(network.vni, asked).await?;
    steps.done("names");
    let placement = Placement::Container {
        netns: ask.netns,
        ifname: Some(ask.ifname),
    };
    let mut spec = Attach {
        aliases: ask.aliases,
        service: ask.service,
        ip: ask.ip,
        mac: ask.mac,
        allow_ips: ask.allow_ips,
        allow_prefixes: ask.allow_prefixes,
        attachment: ask.attachment,
        pod: ask.pod,
        config_differences: ask.config_differences,
        runtime_binds_ports: ask.runtime_binds_ports,
        resolv_conf: ask.resolv_conf,
        publish: ask.publish,
        limit: ask.limit,
        ingress_limit: ask.ingress_limit,
        steps,
        ..Attach::new(network, name, placement)
    };
    // podman's options belong to one container, so the next container's don't replace them.
    if let Some(attachment) = spec.attachment.as_ref().filter(|it| it.is_netavarks()) {
        for difference in std::mem::take(&mut spec.config_differences) {
            let problem = format!("the configuration {} {difference}", attachment.owner);
            tracing::warn!("{problem}");
            spec.labels
                .ignored_options
                .push(format!("{problem}: remove that option"));
        }
    }
    let (port, warning) = ctx.attach(spec).await?;
    Ok(ContainerInfo {
        warning,
        ..ctx.info_of(port)
    })
}

/// Returns `name`, or a fallback if another container has it.
async fn free_name(
    ctx: &Ctx,
    network: &Network,
    ask: &ContainerAdd,
    name: String,
) -> Result<String> {
    let Some(host) = ctx.cluster.whose_name(network.vni, &name).await else {
        return Ok(name);
    };
    let host = ctx.cluster.state(|state| state.host(host).cloned());
    let taken = format!(
        "the name '{name}' is taken on '{}' by a container on host '{}'",
        network.name,
        host.as_ref().map_or("?", |host| host.name.as_str()),
    );
    for other in names::fallbacks(ask, &name) {
        if ctx.cluster.whose_name(network.vni, &other).await.is_none() {
            tracing::warn!("{taken}, so the new one is called '{other}'");
            return Ok(other.into());
        }
    }
    bail!("{taken}: choose another")
}

pub(super) async fn remove(
    State(ctx): State<Ctx>,
    Body(ask): Body<ContainerRemove>,
) -> Answer<Vec<ContainerInfo>> {
    let vni = match &ask.network {
        Some(name) => Some(ctx.network(name).await?.vni),
        None => None,
    };
    let mut removed = ctx.detach(ask.name.clone(), vni).await?;
    // Clusters of release 0.1.0 may have two names that differ only in case.
    if removed.is_empty() {
        let ports = ctx.ports().await?.into_iter();
        let ports = ports.filter(|port| vni.is_none_or(|vni| vni == port.endpoint.vni));
        let mut names = ports.map(|port| port.endpoint.name);
        if let Some(name) = names.find(|name| is_same_name(name, &ask.name)) {
            removed = ctx.detach(name, vni).await?;
        }
    }
    if removed.is_empty() {
        return Err(not_here(&ctx, &ask.name, vni).into());
    }
    Ok(Json(ctx.infos_of(removed)))
}

/// The error for a container that isn't on this host. Says where it is.
fn not_here(ctx: &Ctx, name: &str, vni: Option<Vni>) -> anyhow::Error {
    let me = ctx.cluster.me().id;
    let networks = ctx.cluster.networks();
    let wanted = networks.iter().filter(|n| vni.is_none_or(|v| v == n.vni));
    let elsewhere = wanted
        .flat_map(|n| ctx.cluster.endpoints(n.vni))
        .find(|(host, endpoint)| *host != me && is_same_name(&endpoint.name, name));
    match elsewhere {
        Some((host, _)) => {
            let host = ctx.host_label(host);
            anyhow!("container '{name}' is on host '{host}': remove it there")
        }
        None => anyhow!("no container '{name}' on this host: see 'overlay-dp container ls'"),
    }
}
