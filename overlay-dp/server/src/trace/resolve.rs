//! Resolves the names and addresses in a trace request.

use std::net::IpAddr;

use anyhow::{Result, anyhow, bail};
use futures_util::future::join_all;
use overlay_api::FdbRow;
use overlay_api::trace::TraceRequest;
use overlay_cluster::MemberState;
use overlay_core::model::{Endpoint, HostId, Network, Service, fit_task_name, is_same_name};

use crate::ctx::Ctx;

/// An endpoint, and the host it is on.
#[derive(Clone, Debug)]
pub struct LocatedEndpoint {
    pub host: HostId,
    pub endpoint: Endpoint,
}

/// Finds the sending endpoint and its network. A service stands for its first task.
pub async fn sender(ctx: &Ctx, ask: &TraceRequest) -> Result<(Network, LocatedEndpoint)> {
    let networks: Vec<Network> = match &ask.network {
        Some(name) => vec![ctx.network(name).await?],
        None => ctx.cluster.networks(),
    };
    let lists = join_all(
        networks
            .iter()
            .map(|network| ctx.cluster.look_up(network.vni)),
    )
    .await;
    let mut found = Vec::new();
    let is_container = lists
        .iter()
        .flatten()
        .any(|(_, endpoint)| is(endpoint, &ask.from));
    for (network, mut list) in networks.iter().zip(lists) {
        if is_container {
            list.retain(|(_, endpoint)| is(endpoint, &ask.from));
        } else {
            // The sender's host resolves the name again, and must choose the same task.
            list.retain(|(_, endpoint)| endpoint.is_task_of(&ask.from));
            list.sort_by(|(_, one), (_, other)| one.name.cmp(&other.name));
            list.truncate(1);
        }
        found.extend(
            list.into_iter()
                .map(|(host, endpoint)| (network, LocatedEndpoint { host, endpoint })),
        );
    }
    // If the sender is on several networks, take the one that the receiver is on, too.
    if found.len() > 1 {
        let mut common = Vec::new();
        for (network, place) in &found {
            if receiver(ctx, network, &ask.to)
                .await
                .is_ok_and(|(ip, _)| network.offset_of(ip).is_some())
            {
                common.push((*network, place.clone()));
            }
        }
        if common.len() == 1 {
            found = common;
        }
    }
    let names = |found: &[(&Network, LocatedEndpoint)]| {
        let names = found.iter().map(|(network, _)| network.name.as_str());
        names.collect::<Vec<_>>().join(", ")
    };
    match found.as_slice() {
        [(network, place)] => Ok(((*network).clone(), place.clone())),
        [] => Err(anyhow!(
            "no container '{}', and no running task of such a service: see 'overlay-dp container ls'{}",
            ask.from,
            withdrawn(ctx)
        )),
        several => bail!(
            "'{}' is on several networks ({}): choose one with --network",
            ask.from,
            names(several)
        ),
    }
}

/// Finds the destination: its address, and the endpoint that has it, if any.
pub async fn receiver(
    ctx: &Ctx,
    network: &Network,
    to: &str,
) -> Result<(IpAddr, Option<LocatedEndpoint>)> {
    let endpoints = ctx.cluster.look_up(network.vni).await;
    let places = || {
        let all = endpoints.iter();
        all.map(|(host, endpoint)| (*host, endpoint))
    };
    if let Ok(ip) = to.parse::<IpAddr>() {
        let place = places().find(|(_, endpoint)| endpoint.ips.contains(&ip));
        let offset = network.offset_of(ip).filter(|_| place.is_none());
        let floats = |offset| ctx.cluster.state(|it| it.is_floating(network.vni, offset));
        if offset.is_some_and(floats) && !has_static_entry(ctx, network, ip).await? {
            bail!(
                "{ip} is a floating address, or reserved by 'fdb add' on another host: name the container that has it now"
            );
        }
        return Ok((ip, place.map(owned)));
    }
    if is_same_name(to, "gateway") {
        return Ok((network.gateway, None));
    }
    let has_alias = |service: &&Service| {
        let mut aliases = service.swarm.iter().flat_map(|swarm| &swarm.aliases);
        aliases.any(|(vni, alias)| *vni == network.vni && is_same_name(alias, to))
    };
    let service = ctx.cluster.state(|state| {
        state
            .find_service(to)
            .or_else(|| state.services().find(has_alias))
            .cloned()
    });
    if let Some(offset) = service
        .as_ref()
        .filter(|s| s.vni == network.vni)
        .and_then(|s| s.vip)
        && let Some(ip) = network.address_at(offset).first()
    {
        return Ok((*ip, None));
    }
    if let Some(vip) = service
        .as_ref()
        .and_then(|it| it.swarm.as_ref()?.vips.get(&network.vni))
    {
        return Ok((*vip, None));
    }
    let mut tasks = places().filter(|(_, endpoint)| endpoint.is_task_of(to));
    if let Some(vip) = tasks.find_map(|(_, task)| task.swarm_vip) {
        return Ok((vip, None));
    }
    let by_name = places().find(|(_, endpoint)| is(endpoint, to));
    let by_service = || places().find(|(_, e)| e.is_task_of(to));
    let Some(place) = by_name.or_else(by_service) else {
        bail!(
            "no '{to}' on network '{}': see 'overlay-dp network inspect {0}', or give an address{}",
            network.name,
            withdrawn(ctx),
        );
    };
    let ip = place.1.ips.first().copied();
    let ip = ip.ok_or_else(|| anyhow!("'{to}' has no address"))?;
    Ok((ip, Some(owned(place))))
}

async fn has_static_entry(ctx: &Ctx, network: &Network, ip: IpAddr) -> Result<bool> {
    let rows = ctx.fdb().await?;
    let its = |row: &FdbRow| row.origin == "static" && row.vni == network.vni;
    Ok(rows.iter().any(|row| its(row) && row.ips.contains(&ip)))
}

/// A note for error messages: the hosts that are down, as their containers may be missing.
pub fn withdrawn(ctx: &Ctx) -> String {
    let members = ctx.cluster.members().into_iter();
    let down = members.filter(|member| member.state == MemberState::Down);
    let down: Vec<String> = down.map(|member| member.host.name).collect();
    match down.is_empty() {
        true => String::new(),
        false => format!(
            " (down, so their containers may be missing: {})",
            down.join(", ")
        ),
    }
}

fn owned((host, endpoint): (HostId, &Endpoint)) -> LocatedEndpoint {
    LocatedEndpoint {
        host,
        endpoint: endpoint.clone(),
    }
}

/// Whether the endpoint has this name, alias or address.
fn is(endpoint: &Endpoint, text: &str) -> bool {
    let ip = text.parse::<IpAddr>();
    let mut names = endpoint.aliases.iter().chain([&endpoint.name]);
    // Docker shows the full name of a task.
    let text = fit_task_name(text);
    names.any(|name| is_same_name(name, &text)) || ip.is_ok_and(|ip| endpoint.ips.contains(&ip))
}
