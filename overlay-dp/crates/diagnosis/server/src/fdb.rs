//! The part of the API that shows the forwarding table and manages its static entries.

use std::net::IpAddr;

use anyhow::{Result, bail};
use axum::Json;
use axum::extract::State;
use overlay_api::{FdbAdd, FdbRemove, FdbRow};
use overlay_core::model::Network;
use overlay_dataplane::tables::StaticEntry;

use super::ctx::Ctx;
use super::existing::{self, IfNotExists};
use super::server::{Answer, Body};

pub(super) async fn fdb(State(ctx): State<Ctx>) -> Answer<Vec<FdbRow>> {
    let mut rows = ctx.fdb().await?;
    for row in &mut rows {
        row.vtep = row.vtep.map(|it| ctx.cluster.display_addr(it));
    }
    Ok(Json(rows))
}

pub(super) async fn add(
    State(ctx): State<Ctx>,
    repeat: IfNotExists,
    Body(ask): Body<FdbAdd>,
) -> Answer<FdbRow> {
    let find = || existing::static_entry(&ctx, &ask);
    Ok(Json(
        repeat.or_create(find, replace(&ctx, ask.clone())).await?,
    ))
}

async fn replace(ctx: &Ctx, ask: FdbAdd) -> Result<FdbRow> {
    let network = ctx.network(&ask.network).await?;
    if !ask.mac.is_unicast() {
        bail!("{} is not a unicast MAC address", ask.mac);
    }
    check_static_ips(&network, &ask)?;
    let entry = StaticEntry {
        vni: network.vni,
        mac: ask.mac,
        vtep: ask.vtep,
        ips: ask.ips,
    };
    ctx.add_static(&network, entry).await
}

fn check_static_ips(network: &Network, ask: &FdbAdd) -> Result<()> {
    for ip in &ask.ips {
        let link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let inside = network.subnets().any(|family| family.subnet.contains(*ip));
        if !inside && !link_local {
            bail!("{ip} is not in a subnet of '{}'", network.name);
        }
    }
    Ok(())
}

pub(super) async fn remove(State(ctx): State<Ctx>, Body(ask): Body<FdbRemove>) -> Answer<FdbRow> {
    let vni = ctx.network(&ask.network).await?.vni;
    Ok(Json(ctx.remove_static(vni, ask.mac).await?))
}
