//! The part of the API that manages networks.

use std::time::Duration;

use alphanumeric_sort::compare_str;
use anyhow::{Result, anyhow, bail};
use axum::Json;
use axum::extract::{Path, State};
use overlay_api::{InUse, NetworkDetail, NetworkInfo, NetworkUpdate};
use overlay_core::cluster_state::{NetworkSpec, Refusal};
use overlay_core::model::{Network, SWARM_LABEL, check_new_name};

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::server::{ANSWER_WAIT, Answer, Body};

/// How long the removal of a network waits for other hosts to return their addresses.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn networks(State(ctx): State<Ctx>) -> Answer<Vec<NetworkInfo>> {
    let mut list = Vec::new();
    for network in ctx.cluster.networks() {
        list.push(ctx.network_info(network));
    }
    list.sort_by(|a, b| compare_str(&a.name, &b.name));
    Ok(Json(list))
}

pub(super) async fn network(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
) -> Answer<NetworkDetail> {
    let network = ctx.network(&name).await?;
    let containers = ctx.containers_of(&network).await?;
    let mut network = ctx.network_info(network);
    network.endpoints = Some(containers.len());
    Ok(Json(NetworkDetail {
        network,
        containers,
    }))
}

pub(super) async fn create(
    State(ctx): State<Ctx>,
    repeat: IfNotExists,
    Body(spec): Body<NetworkSpec>,
) -> Answer<NetworkInfo> {
    let find = || existing::network(&ctx, &spec);
    let network = repeat
        .or_create(find, create_new(&ctx, spec.clone()))
        .await?;
    Ok(Json(ctx.network_info(network)))
}

async fn create_new(ctx: &Ctx, spec: NetworkSpec) -> Result<Network> {
    check_new_name(&spec.name)?;
    if spec.labels.contains_key(SWARM_LABEL) {
        let remedy = "use 'docker network create -d overlay-dp:swarm'";
        bail!("the label {SWARM_LABEL} marks Docker Swarm's networks: {remedy}");
    }
    ctx.cluster.refresh().await?;
    let other = ctx.cluster.state(|it| it.find_network(&spec.name).cloned());
    if let Some(other) = other.filter(|it| it.name != spec.name) {
        bail!(
            "network '{}' already exists, and DNS does not tell the two apart: choose another name",
            other.name
        );
    }
    ctx.create_network(spec).await
}

pub(super) async fn update(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
    Body(update): Body<NetworkUpdate>,
) -> Answer<NetworkInfo> {
    ctx.cluster.refresh().await?;
    let network = ctx.network(&name).await?;
    let mut warnings = Vec::new();
    if let Some(ingress) = update.ingress {
        warnings = super::ingress::check_switch(&ctx, &network, ingress, update.force).await?;
        ctx.cluster.network_ingress(&network.name, ingress).await?;
    }
    if update.encrypted {
        ctx.encrypt_network(network).await?;
    } else if network.encryption().is_prepared() && update.ingress.is_none() {
        return Err(anyhow!("encryption can't be turned off: create another network").into());
    }
    Ok(Json(NetworkInfo {
        warnings,
        ..ctx.network_info(ctx.network(&name).await?)
    }))
}

pub(super) async fn remove(
    State(ctx): State<Ctx>,
    Path(name): Path<String>,
) -> Answer<NetworkInfo> {
    let network = ctx.network(&name).await?;
    let name = network.name.clone();
    let info = ctx.network_info(network);
    ctx.addresses.settle(ANSWER_WAIT).await;
    match ctx.remove_network(&name, RELEASE_TIMEOUT).await {
        Ok(()) => Ok(Json(info)),
        Err(error @ overlay_cluster::Error::Refused(Refusal::InUse { .. })) => {
            Err(InUse(error.to_string()).into())
        }
        Err(error) => Err(error.into()),
    }
}
