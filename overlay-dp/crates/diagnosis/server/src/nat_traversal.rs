//! Serves [`overlay_api::nat_traversal`].

use axum::Json;
use axum::extract::State;
use overlay_api::nat_traversal::{
    ListenRequest, NatTraversalInfo, NatTraversalRequest, RelayContact,
};
use overlay_cluster::PathCounter;
use overlay_path::{RelayStatus, Remote};

use super::ctx::Ctx;
use super::server::{Answer, Body};

pub(super) async fn set(
    State(ctx): State<Ctx>,
    Body(ask): Body<NatTraversalRequest>,
) -> Answer<Option<NatTraversalInfo>> {
    overlay_agent::configure_nat_traversal(&ctx.cluster, ask).await?;
    Ok(Json(info(&ctx).await))
}

pub(super) async fn listen(
    State(ctx): State<Ctx>,
    Body(request): Body<ListenRequest>,
) -> Answer<Option<NatTraversalInfo>> {
    ctx.set_relay_port(request.port).await?;
    Ok(Json(info(&ctx).await))
}

/// `None` if NAT traversal is off.
pub(super) async fn info(ctx: &Ctx) -> Option<NatTraversalInfo> {
    let (listener, problem) = ctx.relay_port().await.unwrap_or_default();
    let settings = ctx.cluster.state(|state| state.nat_traversal().cloned())?;
    let (paths, counters) = (ctx.cluster.paths(), ctx.cluster.paths().counters());
    let name_of = |id| {
        ctx.cluster
            .state(|state| Some(state.host(id)?.name.clone()))
    };
    let contact = |relay: RelayStatus| RelayContact {
        address: relay.addr.udp.ip(),
        host_name: relay.host.and_then(name_of),
        transport: relay.remote.map(|remote| match remote {
            Remote::Udp(_) => "udp".to_owned(),
            Remote::Stream(_) => "tcp".to_owned(),
        }),
    };
    let drops = PathCounter::DROPS.map(|(it, name)| (name.to_owned(), counters.get(it)));
    Some(NatTraversalInfo {
        settings,
        behind_nat: ctx.cluster.me().is_behind_nat(),
        local_port: paths.port(),
        contacts: paths.relays().into_iter().map(contact).collect(),
        problems: paths.problems().into_iter().chain(problem).collect(),
        listener,
        relayed_packets: counters.get(PathCounter::Relayed),
        relayed_bytes: counters.get(PathCounter::RelayedBytes),
        drops: drops.into(),
    })
}
