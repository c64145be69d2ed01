//! Prometheus metrics of this host, as OpenMetrics text: `GET /v1/metrics`, and `/metrics` where
//! `attach --metrics` listens.
//!
//! Each scrape reads the counters of the agent and the kernel; nothing is counted here. Labels are
//! names of this host's containers and networks, names of the cluster's hosts and services, and fixed words.

mod families;
#[cfg(test)]
mod page_tests;
mod process;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use anyhow::Result;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use overlay_api::admin::{ClusterInfo, HostInfo};
use overlay_api::findings::Finding;
use overlay_api::mdb::MdbRow;
use overlay_api::overview::PortTraffic;
use overlay_api::services::{Outcomes, ServiceInfo};
use overlay_api::{NetworkInfo, Status, VtepInfo};
use overlay_docker::TaskCounts;

use super::ctx::Ctx;
use super::findings::{self, Depth};
use super::overview;
use super::server::ApiError;
use super::{admin, services};

/// Content type of OpenMetrics.
pub(super) const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// How often scrapes repeat the comparisons of `verify`.
const VERIFY_INTERVAL: Duration = Duration::from_secs(300);

/// The data that the metrics are made from.
#[derive(Debug)]
pub(super) struct Sources {
    pub status: Status,
    pub vteps: Vec<VtepInfo>,
    pub traffic: Vec<PortTraffic>,
    pub cluster: ClusterInfo,
    pub hosts: Vec<HostInfo>,
    pub networks: Vec<NetworkInfo>,
    /// Each with its ready and its other tasks, unless this is a worker that doesn't follow its network.
    pub services: Vec<(ServiceInfo, Option<[usize; 2]>)>,
    /// Those of the same services, in their order.
    pub outcomes: Vec<Outcomes>,
    pub groups: Vec<MdbRow>,
    pub refused: overlay_cluster::Counters,
    /// Expiry of this host's certificate, in seconds since 1970.
    pub certificate_end: Option<u64>,
    /// The number of faults that `verify` has last found.
    pub differences: Option<usize>,
    pub findings: Vec<Finding>,
    /// On a manager of Swarm, the replicas of its services, by name.
    pub task_counts: BTreeMap<String, TaskCounts>,
}

pub(super) async fn answer(State(ctx): State<Ctx>) -> Result<Response, ApiError> {
    Ok(([(CONTENT_TYPE, OPEN_METRICS)], text(&ctx).await?).into_response())
}

/// The current metrics.
pub(super) async fn text(ctx: &Ctx) -> Result<String> {
    families::text(sources(ctx).await?)
}

async fn sources(ctx: &Ctx) -> Result<Sources> {
    let (cluster, services, findings, task_counts) = tokio::join!(
        admin::cluster_info(ctx),
        services_with_tasks(ctx),
        findings::collect(ctx, Depth::Recent(VERIFY_INTERVAL)),
        ctx.task_counts(),
    );
    let names = Vec::from_iter(services.iter().map(|(service, _)| service.name.as_str()));
    Ok(Sources {
        status: ctx.status().await?,
        vteps: ctx.vteps().await?,
        traffic: overview::traffic(ctx).await?,
        hosts: admin::host_infos(ctx, cluster.leader),
        cluster,
        networks: ctx
            .cluster
            .networks()
            .into_iter()
            .map(|network| ctx.network_info(network))
            .collect(),
        outcomes: ctx.outcomes(&names).await?,
        services,
        groups: ctx.mdb().await?,
        refused: ctx.cluster.counters(),
        differences: ctx.last_verify.faults(),
        findings: findings?,
        task_counts,
        certificate_end: ctx.cluster.certificate_end(ctx.cluster.me().id).await,
    })
}

/// Managers count the tasks of all networks, because no host follows one whose last task has ended.
async fn services_with_tasks(ctx: &Ctx) -> Vec<(ServiceInfo, Option<[usize; 2]>)> {
    let (all, me) = (services::known(ctx), &ctx.cluster.me());
    let (mut followed, mut tasks) = (HashSet::new(), HashMap::<_, [usize; 2]>::new());
    let networks = HashSet::<_>::from_iter(all.iter().map(|service| service.vni));
    let lists = networks.into_iter().map(|vni| async move {
        let own = ctx.cluster.endpoints(vni);
        if own.iter().any(|(host, _)| *host == me.id) {
            Some((vni, own))
        } else if me.manager {
            Some((vni, ctx.cluster.look_up(vni).await))
        } else {
            None
        }
    });
    for (vni, endpoints) in join_all(lists).await.into_iter().flatten() {
        followed.insert(vni);
        for (_, endpoint) in endpoints {
            if let Some(service) = endpoint.service {
                let counts = tasks
                    .entry((vni, service.to_ascii_lowercase()))
                    .or_default();
                counts[usize::from(endpoint.unready)] += 1;
            }
        }
    }
    let with_tasks = |service| {
        let info = services::info(ctx, service);
        let counts = tasks.get(&(info.vni, info.name.to_ascii_lowercase()));
        let counts = followed
            .contains(&info.vni)
            .then(|| counts.copied().unwrap_or_default());
        (info, counts)
    };
    all.into_iter().map(with_tasks).collect()
}
