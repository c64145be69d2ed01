//! Traces a packet from outside to a published port.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_agent::misrouted_reply;
use overlay_api::PortProtocol;
use overlay_api::trace::{Path, Protocol, Step, Trace, TraceRequest};
use overlay_cluster::Member;
use overlay_core::model::{Endpoint, Host, Ingress, Service, ServicePort, is_same_name};
use overlay_host::{Netlink, Routed};

use super::depart::of_family;
use super::{Origin, Receivers, packet, paths, resolve, walk};
use crate::ctx::Ctx;

/// The sender's address, if the sender is outside the cluster's networks.
///
/// A machine outside may have an address of a network, even a container's. Such an address stands for
/// that machine if the packet is sent to a host, or if no container has it, unless a network is named.
pub async fn client(ctx: &Ctx, ask: &TraceRequest) -> Option<IpAddr> {
    let ip: IpAddr = ask.from.parse().ok()?;
    if matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
        return None;
    }
    let mut networks = ctx.cluster.networks().into_iter();
    let Some(network) = networks.find(|network| network.offset_of(ip).is_some()) else {
        return Some(ip);
    };
    if ask.network.is_some() || ask.protocol == Protocol::Icmp {
        return None;
    }
    let endpoints = ctx.cluster.look_up(network.vni).await;
    let has_container = endpoints
        .iter()
        .any(|(_, endpoint)| endpoint.ips.contains(&ip));
    let is_to_host = ctx.cluster.state(|state| {
        let is_published = |service| has_port(service, ask);
        state.hosts().any(|host| {
            is_same_name(&host.name, &ask.to)
                || network.is_swarm()
                    && ask.to.parse() == Ok(host.vtep)
                    && state.services().any(is_published)
        })
    });
    (is_to_host || !has_container).then_some(ip)
}

/// The host that the packet is sent to. A service's name stands for this host, and then for all others.
pub fn origins(ctx: &Ctx, ask: &TraceRequest) -> (Origin, Vec<Origin>) {
    let at = |host: &Host| Origin {
        name: format!("through {}", host.name),
        host: host.id,
        request: ask.clone(),
    };
    let members = ctx.cluster.members();
    let is_named = |member: &&Member| {
        is_same_name(&member.host.name, &ask.to) || ask.to.parse() == Ok(member.advertised)
    };
    if let Some(member) = members
        .iter()
        .filter(is_named)
        .min_by_key(|member| member.me)
    {
        return (at(&member.host), Vec::new());
    }
    let is_everywhere = ctx.cluster.state(|state| {
        let service = state.find_service(&ask.to);
        service.is_some_and(|service| service.swarm.iter().all(|swarm| swarm.bind.is_empty()))
    });
    let others = members.iter().filter(|member| is_everywhere && !member.me);
    (
        at(&ctx.cluster.me()),
        others.map(|member| at(&member.host)).collect(),
    )
}

/// Traces a packet that is sent to this host.
pub async fn enter_here(
    ctx: &Ctx,
    ask: &TraceRequest,
    client: IpAddr,
    receivers: Receivers,
) -> Result<Trace> {
    let Some(protocol) = ask.protocol.port_protocol() else {
        bail!(
            "no container has {client}, and from outside only published ports are reached: add --proto tcp \
             or udp, and --port"
        );
    };
    let (here, to) = (
        ctx.cluster.me().name,
        destination(ctx, ask, client, protocol).await?,
    );
    let service = ctx.cluster.state(|state| {
        state
            .services()
            .find(|service| has_port(service, ask))
            .cloned()
    });
    let has_dockers_ingress = |service: &&Service| {
        ctx.cluster.state(|state| state.ingress(service.vni)) == Some(Ingress::Docker)
    };
    let (mut steps, paths) = match service.as_ref().filter(has_dockers_ingress) {
        Some(Service { name, .. }) => {
            let step = Step::new(
                &here,
                "host",
                true,
                format!("Docker's ingress serves this port of '{name}'"),
            );
            (vec![step.unchecked("Docker's ingress network")], Vec::new())
        }
        None => {
            steps(
                ctx,
                ask,
                (client, to, protocol),
                service.as_ref(),
                receivers,
            )
            .await?
        }
    };
    if steps.iter().all(|step| step.good)
        && let Some(reply) = misrouted_reply(&here, client).await?
    {
        steps.push(reply);
    }
    let kind = packet::describe(ask.protocol, ask.port);
    let packet = format!("{kind}, {client} (outside) to {} ({here})", to.ip());
    Ok(Trace {
        service: service.map(|service| service.name),
        ..Trace::new(packet, steps, paths)
    })
}

fn has_port(service: &Service, ask: &TraceRequest) -> bool {
    service
        .publish
        .iter()
        .any(|range| target_of(range, ask).is_some())
}

/// The task's port that a published range leads the packet to.
fn target_of(range: &ServicePort, ask: &TraceRequest) -> Option<u16> {
    let protocol = ask.protocol.port_protocol().unwrap_or(PortProtocol::Tcp);
    let asked = ServicePort {
        host_port: ask.port,
        ..*range
    };
    range
        .target_of(&asked)
        .filter(|_| PortProtocol::from(range.protocol) == protocol)
}

/// The address and port at which the packet reaches this host.
async fn destination(
    ctx: &Ctx,
    ask: &TraceRequest,
    client: IpAddr,
    protocol: PortProtocol,
) -> Result<SocketAddr> {
    let (me, to) = (ctx.cluster.me(), &ask.to);
    let ip = match to.parse::<IpAddr>() {
        Ok(ip) if ip != me.vtep => {
            let route = Netlink::new()?.look_up_route(ip, None).await?;
            ensure!(
                route == Routed::Local,
                "{ip} is not an address of {}: name a host, or run this there",
                me.name
            );
            ip
        }
        Ok(_) => ctx.cluster.local_addr(),
        Err(_) if is_same_name(to, &me.name) => ctx.cluster.local_addr(),
        Err(_) => {
            let service = ctx.cluster.state(|state| state.find_service(to).cloned());
            let service = service.with_context(|| {
                format!("no host or service '{to}': name one, or give a host's address")
            })?;
            ensure!(
                has_port(&service, ask),
                "service '{to}' doesn't publish port {}/{}: see 'overlay-dp service ls'",
                ask.port,
                protocol.name()
            );
            ctx.cluster.local_addr()
        }
    };
    ensure!(
        ip.is_ipv4() == client.is_ipv4(),
        "{client} and {ip} are of different families: give an address of the host that the client can reach"
    );
    Ok(SocketAddr::new(ip, ask.port))
}

async fn steps(
    ctx: &Ctx,
    ask: &TraceRequest,
    packet: (IpAddr, SocketAddr, PortProtocol),
    service: Option<&Service>,
    receivers: Receivers,
) -> Result<(Vec<Step>, Vec<Path>)> {
    let entry = ctx.trace_entry(packet).await?;
    if service.is_some() && entry.step.good && entry.backend.is_none() {
        let says = "a service publishes this port, but here another program gets its packets";
        let step = Step::new(&entry.step.host, "host", false, says);
        return Ok((
            vec![step.advice("'overlay-dp verify' on this host says why")],
            Vec::new(),
        ));
    }
    let mut steps = vec![entry.step];
    let Some(backend) = entry.backend else {
        return Ok((steps, Vec::new()));
    };
    let mut networks = ctx.cluster.networks().into_iter();
    let network = networks.find(|it| it.offset_of(backend.ip()).is_some());
    let network = network.context("the network has just gone")?;
    let router = ctx.router(network.vni).await?;
    let router = router.context("this host's port in the network has just gone: try again")?;
    let forward = |target| walk::forward(ctx, ask, (&network, &router), (entry.source, target));
    steps.extend(forward(backend).await?);
    let Some(service) = service.filter(|_| receivers == Receivers::All) else {
        return Ok((steps, Vec::new()));
    };
    let mut tasks = resolve::endpoints(ctx, std::slice::from_ref(&network)).await;
    let port_of = |task: &Endpoint| match &task.task_spec {
        Some(spec) => spec.ports.iter().find_map(|own| target_of(own, ask)),
        None => Some(backend.port()),
    };
    tasks.retain(|task| {
        task.endpoint.is_task_of(&service.name) && port_of(&task.endpoint).is_some()
    });
    let paths = paths::to_tasks(ctx, tasks, |task| async move {
        let target = of_family(&task.endpoint.ips, backend.ip()).zip(port_of(&task.endpoint));
        forward(target.context("it has no address of that family")?.into()).await
    });
    Ok((steps, paths.await))
}
