//! Serves [`overlay_api::overview`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use alphanumeric_sort::compare_str;
use anyhow::Result;
use axum::Json;
use axum::extract::{Query, State};
use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_api::overview::{LatencyRow, Overview, OverviewQuery, PortTraffic};
use overlay_api::{ContainerInfo, NetworkInfo};

use super::admin::{cluster_info, host_infos};
use super::ctx::Ctx;
use super::server::Answer;
use super::{peers, services};

/// Maximum number of hosts asked for their row of the latency matrix.
const MAX_ROWS: usize = 64;
/// Timeout for a row.
const ROW_WAIT: Duration = Duration::from_millis(800);

pub(super) async fn overview(
    State(ctx): State<Ctx>,
    Query(ask): Query<OverviewQuery>,
) -> Answer<Overview> {
    Ok(Json(gather(&ctx, ask.cluster).await?))
}

/// Collects the overview; with `all`, of the whole cluster.
pub(super) async fn gather(ctx: &Ctx, all: bool) -> Result<Overview> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let status = ctx.status().await?;
    let own = LatencyRow {
        host: status.host,
        host_name: status.host_name.clone(),
        vteps: super::server::shown_vteps(ctx).await?,
        problem: None,
    };
    let (others, networks, cluster) = futures_util::join!(
        async {
            match all {
                true => rows_of_others(ctx).await,
                false => Vec::new(),
            }
        },
        networks(ctx, all),
        cluster_info(ctx),
    );
    let (networks, containers) = networks?;
    let services = services::known(ctx)
        .into_iter()
        .map(|service| services::with_task_networks(services::info(ctx, service), &containers))
        .collect();
    let mut latency = vec![own];
    latency.extend(others);
    latency.sort_by(|a, b| compare_str(&a.host_name, &b.host_name).then(a.host.cmp(&b.host)));
    Ok(Overview {
        at_ms: now.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0)),
        hosts: host_infos(ctx, cluster.leader),
        cluster,
        networks,
        containers,
        services,
        traffic: traffic(ctx).await?,
        latency,
        status,
    })
}

/// Returns all networks, and the containers of the attached ones, or with `all` of every network.
async fn networks(ctx: &Ctx, all: bool) -> Result<(Vec<NetworkInfo>, Vec<ContainerInfo>)> {
    let known = ctx.cluster.networks();
    let (mut infos, mut asked) = (Vec::new(), Vec::new());
    for network in known {
        let info = ctx.network_info(network.clone());
        if all || info.attached {
            asked.push(network);
        }
        infos.push(info);
    }
    let containers = ctx.containers_in(&asked).await?;
    infos.sort_by(|a, b| compare_str(&a.name, &b.name));
    Ok((infos, containers))
}

/// Traffic of this host's containers, sorted by network and name.
pub(super) async fn traffic(ctx: &Ctx) -> Result<Vec<PortTraffic>> {
    let ports = ctx.ports().await?;
    let names: std::collections::HashMap<u32, &str> = ports
        .iter()
        .map(|port| (port.local.port_ifindex, port.local.port.as_str()))
        .collect();
    let host = overlay_host::Netlink::new()?;
    let counters = host
        .peer_traffic(|link| names.get(&link.index) == Some(&link.name.as_str()))
        .await?;
    let mut list: Vec<PortTraffic> = ports
        .iter()
        .filter_map(|port| {
            let stats = counters.get(&port.local.port_ifindex)?;
            Some(PortTraffic {
                container: port.endpoint.name.clone(),
                network: ctx.network_name(port.endpoint.vni),
                port: port.local.port.clone(),
                rx_bytes: stats.rx_bytes,
                rx_packets: stats.rx_packets,
                rx_dropped: stats.rx_dropped,
                tx_bytes: stats.tx_bytes,
                tx_packets: stats.tx_packets,
                tx_dropped: stats.tx_dropped,
            })
        })
        .collect();
    list.sort_by(|a, b| {
        let networks = compare_str(&a.network, &b.network);
        networks.then_with(|| compare_str(&a.container, &b.container))
    });
    Ok(list)
}

/// The other hosts' rows. A host that can't be asked has one with the reason.
async fn rows_of_others(ctx: &Ctx) -> Vec<LatencyRow> {
    let members = ctx.cluster.members().into_iter();
    let others = members.filter(|member| !member.me).take(MAX_ROWS);
    let rows = others.map(|member| async move {
        let question = peers::Question::Vteps;
        let asked = peer::request(&ctx.cluster, member.host.id, &question, ROW_WAIT).await;
        let (vteps, problem) = match asked {
            Ok(vteps) => (vteps, None),
            Err(error) => (Vec::new(), Some(format!("{error:#}"))),
        };
        LatencyRow {
            host: member.host.id,
            host_name: member.host.name,
            vteps,
            problem,
        }
    });
    join_all(rows).await
}
