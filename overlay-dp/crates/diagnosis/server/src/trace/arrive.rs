//! The receiving host's part of a trace.

use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use etherparse::{Ipv4Header, Ipv6Header};
use overlay_agent::{
    ContainerPort, ProgramOutcome, TableOutcome, TestRun, check_container_firewall,
};
use overlay_api::trace::{Protocol, Step};
use overlay_common::wire::{ETH_LEN, PROTO_TCP, PROTO_UDP};
use overlay_core::model::{Endpoint, HostId, is_path_addr, is_public};

use super::{Arrival, Flow, advice, drop_reason, program_step, socket, underlay};
use crate::ctx::Ctx;

/// Traces a frame that the host `from` would send to this one.
pub async fn arrive(ctx: &Ctx, from: HostId, mut arrival: Arrival) -> Result<Vec<Step>> {
    let sender = ctx
        .cluster
        .members()
        .into_iter()
        .find(|member| member.host.id == from);
    let sender = sender
        .context("the requesting host is not known here yet")?
        .host;
    translate(ctx, sender.vtep, &mut arrival.frame)?;
    let run = TestRun {
        port: None,
        sealed: arrival.sealed,
        frame: arrival.frame,
    };
    let result = ctx.test_run(run).await?;
    let mut step = program_step(&ctx.cluster.me().name, "uplink", &result);
    if let Some(reason) = drop_reason(&result) {
        let step = advice::dropped(step, reason, &result);
        return Ok(vec![step.advice(advice::about(reason))]);
    }
    Ok(match (&result.programs, &result.tables) {
        (Ok(ProgramOutcome::Passed), _) => {
            let step = step.fails("not an overlay frame: passed to the host's own stack");
            vec![step.advice(advice::about("unknown"))]
        }
        (_, TableOutcome::Decapsulated(ifindex)) => {
            let ifindex = *ifindex;
            if let Ok(ProgramOutcome::ToAgent(reason)) = &result.programs {
                step.details.push(format!(
                    "passed to the agent ({reason}), which decides and fills the maps"
                ));
            }
            step.says = match arrival.sealed {
                true => "decrypted by a crypt worker, decapsulated".to_owned(),
                false => "decapsulated".to_owned(),
            };
            if !is_path_addr(sender.vtep) {
                step = underlay::check_loss(ctx, step, &sender.name, sender.vtep, arrival.sealed)
                    .await?;
            }
            let rest = deliver(ctx, ifindex, Some(arrival.to), arrival.flow).await?;
            [vec![step], rest].concat()
        }
        outcomes => {
            let reason = match outcomes {
                (Ok(ProgramOutcome::ToAgent(reason)), _) | (_, TableOutcome::ToAgent(reason)) => {
                    *reason
                }
                _ => "unknown",
            };
            let step = step.fails(format!("the agent can't deliver it: {reason}"));
            vec![step.advice(advice::about(reason))]
        }
    })
}

/// The last steps: delivery to a port, and for TCP and UDP to a socket.
pub async fn deliver(ctx: &Ctx, ifindex: u32, to: Option<IpAddr>, flow: Flow) -> Result<Vec<Step>> {
    let port = ctx.port_at(ifindex).await?;
    let mut steps = vec![delivered(&ctx.cluster.me().name, ifindex, port.as_ref(), to).await?];
    if let Some(port) = port.filter(|port| steps[0].good && !port.endpoint.router)
        && let Some(ip) = to
        && flow.protocol != Protocol::Icmp
    {
        let (server, number) = (
            (ip, flow.port).into(),
            if flow.protocol == Protocol::Tcp {
                PROTO_TCP
            } else {
                PROTO_UDP
            },
        );
        match check_container_firewall(steps[0].clone(), &port, number, flow.source, server).await {
            Ok(step) => steps[0] = step,
            Err(error) => steps[0]
                .unchecked
                .push(format!("the firewall inside the container ({error:#})")),
        }
        steps[0] = check_reply(ctx, steps[0].clone(), &port, flow.source).await;
        steps.push(socket::step(ctx, &port, flow.protocol, server).await);
    }
    Ok(steps)
}

/// Adds a cause if the container doesn't route its replies to a neighbour back into their network.
async fn check_reply(ctx: &Ctx, step: Step, port: &ContainerPort, client: IpAddr) -> Step {
    let Endpoint { vni, name, ips, .. } = &port.endpoint;
    let offset = ctx
        .cluster
        .state(|state| state.network(*vni)?.offset_of(client));
    if offset.is_none() || step.cause.is_some() {
        return step;
    }
    let cause = match port.source_for(client).await {
        Ok(None) => format!("{name} has no route back to {client}"),
        Ok(Some(source)) if !ips.contains(&source) && port.local.allow_ips.is_empty() => {
            format!("{name} routes its replies for {client} through its interface with {source}")
        }
        _ => return step,
    };
    step.cause(cause)
        .advice("correct the routes inside that container, or give its networks different subnets")
}

async fn delivered(
    here: &str,
    ifindex: u32,
    port: Option<&ContainerPort>,
    to: Option<IpAddr>,
) -> Result<Step> {
    let Some(port) = port else {
        return Ok(Step::new(
            here,
            format!("ifindex {ifindex}"),
            false,
            "no container has this port",
        )
        .advice("'overlay-dp verify --repair' on this host"));
    };
    let (endpoint, local) = (&port.endpoint, &port.local);
    if endpoint.router {
        let step = Step::new(here, "host", true, "this is the host's own address");
        return Ok(step.unchecked(format!("the firewall of {here}")));
    }
    let link = overlay_host::Netlink::new()?.link(&local.port).await?;
    let up = link.as_ref().is_some_and(|link| link.up && link.carrier);
    let is_meant = to.is_none_or(|to| endpoint.ips.contains(&to));
    let at = format!("container {}", endpoint.name);
    let step = Step::new(here, at, true, "").detail(format!(
        "port {}, interface {} in {}, addresses {}",
        local.port,
        local.ifname,
        local.netns,
        endpoint
            .ips
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" "),
    ));
    Ok(match (up, is_meant) {
        (true, true) => step.says("reaches its interface"),
        (false, _) => step
            .fails("its interface is down")
            .cause(format!(
                "the interface of {} on {here} is down",
                endpoint.name
            ))
            .advice(format!(
                "set {} up in the container, or add the container again",
                local.ifname
            )),
        (true, false) => step
            .fails("it is for another address: the container drops it")
            .advice(
                "the sender's neighbour entry is out of date: run 'ip neigh flush dev eth0' in \
                     the sending container",
            ),
    })
}

/// Gives a frame the outer addresses that it arrives with, behind the 1:1 NATs of both hosts. A host
/// may trace only its own frames, so the source must then be its VTEP.
fn translate(ctx: &Ctx, vtep: IpAddr, frame: &mut [u8]) -> Result<()> {
    let (advertised, local) = (ctx.cluster.me().vtep, ctx.cluster.local_addr());
    let arriving = |src: IpAddr, dst: IpAddr| {
        if is_path_addr(vtep) {
            return Ok((vtep, vtep));
        }
        ensure!(
            src == vtep || is_public(vtep),
            "{src} is not the requesting host's VTEP"
        );
        Ok((vtep, if dst == advertised { local } else { dst }))
    };
    let mut packet = frame.get_mut(ETH_LEN..).context("that is not a frame")?;
    if let Ok((mut ip, _)) = Ipv4Header::from_slice(packet)
        && let (IpAddr::V4(src), IpAddr::V4(dst)) =
            arriving(ip.source.into(), ip.destination.into())?
    {
        (ip.source, ip.destination) = (src.octets(), dst.octets());
        // This computes the checksum.
        return Ok(ip.write(&mut packet)?);
    }
    if let Ok((mut ip, _)) = Ipv6Header::from_slice(packet)
        && let (IpAddr::V6(src), IpAddr::V6(dst)) =
            arriving(ip.source.into(), ip.destination.into())?
    {
        (ip.source, ip.destination) = (src.octets(), dst.octets());
        return Ok(ip.write(&mut packet)?);
    }
    bail!("that is not an IP packet of this cluster's family")
}
