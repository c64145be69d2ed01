//! Serves [`overlay_api::monitor`].

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use overlay_api::monitor::{DroppedFlows, FlowEnd, MonitorRequest};
use overlay_core::model::{Endpoint, HostId};

use super::ctx::Ctx;
use super::server::{Answer, Body};

pub(super) async fn monitor(
    State(ctx): State<Ctx>,
    Body(ask): Body<MonitorRequest>,
) -> Answer<DroppedFlows> {
    Ok(Json(dropped_flows(&ctx, ask).await?))
}

/// This host's latest drops, with the names of their ends.
pub(super) async fn dropped_flows(ctx: &Ctx, ask: MonitorRequest) -> anyhow::Result<DroppedFlows> {
    let mut dropped = ctx.dropped_flows(ask.after).await?;
    let mut endpoints = BTreeMap::new();
    for flow in &mut dropped.flows {
        let Some(vni) = flow.vni else { continue };
        flow.network = ctx.cluster.state(|it| Some(it.network(vni)?.name.clone()));
        let all = endpoints
            .entry(vni)
            .or_insert_with(|| ctx.cluster.endpoints(vni));
        for end in [&mut flow.from, &mut flow.to] {
            if let Some(endpoint) = find(end, all) {
                (end.name, end.service) = (Some(endpoint.name.clone()), endpoint.service.clone());
            }
        }
    }
    Ok(dropped)
}

/// A container is known by its MAC, which it can't forge. Behind a router, only the address tells.
fn find<'a>(end: &FlowEnd, endpoints: &'a [(HostId, Endpoint)]) -> Option<&'a Endpoint> {
    let all = || endpoints.iter().map(|(_, endpoint)| endpoint);
    let by_mac = all().find(|it| !it.router && Some(it.mac) == end.mac);
    let by_ip = || all().find(|it| end.ip.is_some_and(|ip| it.ips.contains(&ip)));
    by_mac.or_else(by_ip)
}
