//! Resolves the names and addresses in a trace request.

use std::net::IpAddr;

use alphanumeric_sort::compare_str;
use anyhow::{Result, anyhow, bail};
use futures_util::future::join_all;
use overlay_agent::ContainerPort;
use overlay_api::FdbRow;
use overlay_api::trace::TraceRequest;
use overlay_cluster::MemberState;
use overlay_core::model::{Endpoint, HostId, Network, Service, fit_task_name, is_same_name};

use super::Origin;
use crate::ctx::Ctx;

/// An endpoint, and the host it is on.
#[derive(Clone, Debug)]
pub struct LocatedEndpoint {
    pub host: HostId,
    pub endpoint: Endpoint,
}

impl LocatedEndpoint {
    /// Its name, with its host's.
    pub fn describe(&self, ctx: &Ctx) -> String {
        format!("{} on {}", self.endpoint.name, ctx.host_label(self.host))
    }

    /// Whether its service gives it new connections.
    pub fn is_ready(&self, ctx: &Ctx) -> bool {
        !self.endpoint.unready && !ctx.reachability.is_silent(self.host)
    }
}

/// The endpoints of these networks, ordered by name.
pub async fn endpoints(ctx: &Ctx, networks: &[Network]) -> Vec<LocatedEndpoint> {
    let lists = join_all(
        networks
            .iter()
            .map(|network| ctx.cluster.look_up(network.vni)),
    )
    .await;
    let mut all = Vec::from_iter(
        lists
            .into_iter()
            .flatten()
            .map(|(host, endpoint)| LocatedEndpoint { host, endpoint }),
    );
    all.sort_by(|one, other| {
        compare_str(&one.endpoint.name, &other.endpoint.name).then(one.host.cmp(&other.host))
    });
    all
}

/// Finds the sending container. For a service, returns its first task, and the other ready ones.
pub async fn origins(ctx: &Ctx, ask: &TraceRequest) -> Result<(Origin, Vec<Origin>)> {
    let networks = networks(ctx, ask).await?;
    let mut found = endpoints(ctx, &networks).await;
    let advice = advise_on_sender(&found, &ask.from);
    if found
        .iter()
        .any(|sender| has_name(&sender.endpoint, &ask.from))
    {
        found.retain(|sender| has_name(&sender.endpoint, &ask.from));
        // Each network has names of its own.
        if found.iter().any(|sender| sender.host != found[0].host) {
            let with_sender = networks.iter().filter(|network| {
                found
                    .iter()
                    .any(|sender| sender.endpoint.vni == network.vni)
            });
            let vni = choose_network(ctx, ask, with_sender.collect()).await?.vni;
            found.retain(|sender| sender.endpoint.vni == vni);
        }
    } else {
        found.retain(|sender| sender.endpoint.is_task_of(&ask.from));
        if found.iter().any(|sender| sender.is_ready(ctx)) {
            found.retain(|sender| !sender.endpoint.unready);
            found.sort_by_key(|sender| !sender.is_ready(ctx));
        }
    }
    let containers = found.chunk_by(|one, other| {
        (one.host, &one.endpoint.name) == (other.host, &other.endpoint.name)
    });
    let mut origins = containers.map(|ports| Origin {
        name: format!("from {}", ports[0].describe(ctx)),
        host: ports[0].host,
        request: TraceRequest {
            from: ports[0].endpoint.name.clone(),
            network: (ports.len() == 1).then(|| ctx.network_name(ports[0].endpoint.vni)),
            ..ask.clone()
        },
    });
    let Some(first) = origins.next() else {
        bail!(
            "no container '{}', and no running task of such a service: {advice}{}",
            ask.from,
            withdrawn(ctx)
        );
    };
    Ok((first, origins.collect()))
}

/// What to do if the sender is unknown. Users often omit the name of its stack.
fn advise_on_sender(all: &[LocatedEndpoint], sender: &str) -> String {
    let suffix = format!("_{sender}");
    let mut services = all.iter().filter_map(|task| task.endpoint.service.as_ref());
    let guess = services
        .find(|service| service.ends_with(&suffix))
        .map(|service| format!("try '{service}', or "));
    guess.unwrap_or_default() + "see 'overlay-dp container ls'"
}

/// The ports of a sender on this host, each with its network. Only a container of Docker has several.
pub async fn sender_ports(ctx: &Ctx, ask: &TraceRequest) -> Result<Vec<(Network, ContainerPort)>> {
    let networks = networks(ctx, ask).await?;
    let named = ctx
        .ports()
        .await?
        .into_iter()
        .filter(|port| port.endpoint.name == ask.from);
    let mut ports = Vec::from_iter(named.filter_map(|port| {
        Some((
            networks
                .iter()
                .find(|network| network.vni == port.endpoint.vni)?
                .clone(),
            port,
        ))
    }));
    if ports.iter().any(|(_, port)| port.docker.is_none()) {
        let vni = choose_network(ctx, ask, ports.iter().map(|(network, _)| network).collect())
            .await?
            .vni;
        ports.retain(|(network, _)| network.vni == vni);
    }
    // The first one is taken for the outside.
    ports.sort_by_key(|(network, port)| (network.internal, port.bridge.is_none()));
    Ok(ports)
}

/// The containers with these addresses, and the tasks behind those that are VIPs.
pub async fn tasks_at(ctx: &Ctx, network: &Network, addresses: &[IpAddr]) -> Vec<LocatedEndpoint> {
    let mut all = endpoints(ctx, std::slice::from_ref(network)).await;
    let services = services_at(ctx, network, addresses);
    all.retain(|LocatedEndpoint { endpoint, .. }| {
        endpoint
            .ips
            .iter()
            .chain(&endpoint.swarm_vip)
            .any(|ip| addresses.contains(ip))
            || services.iter().any(|service| endpoint.is_task_of(service))
    });
    all
}

/// The names of the services with these VIPs.
pub fn services_at(ctx: &Ctx, network: &Network, addresses: &[IpAddr]) -> Vec<String> {
    let has_vip = |service: &&Service| {
        let own = service.vip.filter(|_| service.vni == network.vni);
        let swarms = service
            .swarm
            .as_ref()
            .and_then(|swarm| swarm.vips.get(&network.vni));
        addresses
            .iter()
            .any(|ip| swarms == Some(ip) || own.is_some() && network.offset_of(*ip) == own)
    };
    ctx.cluster.state(|state| {
        state
            .services()
            .filter(has_vip)
            .map(|service| service.name.clone())
            .collect()
    })
}

async fn networks(ctx: &Ctx, ask: &TraceRequest) -> Result<Vec<Network>> {
    Ok(match &ask.network {
        Some(name) => vec![ctx.network(name).await?],
        None => ctx.cluster.networks(),
    })
}

/// Of the networks that have a sender with the name, takes the one that the receiver is on too.
async fn choose_network<'a>(
    ctx: &Ctx,
    ask: &TraceRequest,
    networks: Vec<&'a Network>,
) -> Result<&'a Network> {
    let mut common = Vec::new();
    for network in &networks {
        let is_near = |(ip, _)| network.offset_of(ip).is_some();
        if networks.len() == 1 || receiver(ctx, network, &ask.to).await.is_ok_and(is_near) {
            common.push(*network);
        }
    }
    let [only] = common[..] else {
        let names = Vec::from_iter(networks.iter().map(|network| network.name.as_str()));
        bail!(
            "'{}' is on several networks ({}): choose one with --network",
            ask.from,
            names.join(", ")
        );
    };
    Ok(only)
}

/// Finds the destination in the cluster's tables: its address, and the endpoint that has it, if any.
pub async fn receiver(
    ctx: &Ctx,
    network: &Network,
    to: &str,
) -> Result<(IpAddr, Option<Endpoint>)> {
    let endpoints = ctx.cluster.look_up(network.vni).await;
    let all = || endpoints.iter().map(|(_, endpoint)| endpoint);
    if let Ok(ip) = to.parse::<IpAddr>() {
        let owner = all().find(|endpoint| endpoint.ips.contains(&ip));
        let offset = network.offset_of(ip).filter(|_| owner.is_none());
        let floats = |offset| ctx.cluster.state(|it| it.is_floating(network.vni, offset));
        if offset.is_some_and(floats) && !has_static_entry(ctx, network, ip).await? {
            bail!(
                "{ip} is a floating address, or reserved by 'fdb add' on another host: name the container that has it now"
            );
        }
        return Ok((ip, owner.cloned()));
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
    let tasks = || all().filter(|endpoint| endpoint.is_task_of(to));
    if let Some(vip) = tasks().find_map(|task| task.swarm_vip) {
        return Ok((vip, None));
    }
    let by_name = all().find(|endpoint| has_name(endpoint, to));
    let Some(owner) = by_name.or_else(|| tasks().min_by_key(|task| task.unready)) else {
        bail!(
            "no '{to}' on network '{}': see 'overlay-dp network inspect {0}', or give an address{}",
            network.name,
            withdrawn(ctx),
        );
    };
    let ip = owner.ips.first().copied();
    let ip = ip.ok_or_else(|| anyhow!("'{to}' has no address"))?;
    Ok((ip, Some(owner.clone())))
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

/// Whether the endpoint has this name, alias or address.
pub fn has_name(endpoint: &Endpoint, text: &str) -> bool {
    let ip = text.parse::<IpAddr>();
    let mut names = endpoint.aliases.iter().chain([&endpoint.name]);
    // Docker shows the full name of a task.
    let text = fit_task_name(text);
    names.any(|name| is_same_name(name, &text)) || ip.is_ok_and(|ip| endpoint.ips.contains(&ip))
}
