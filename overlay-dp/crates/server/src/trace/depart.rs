//! The sending host's part of a trace: from a name to the packets for each of its receivers.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use overlay_agent::ContainerPort;
use overlay_api::findings::{Code, Finding};
use overlay_api::trace::{NOTE, Protocol, Step, Trace, TraceRequest};
use overlay_core::model::{HostId, Network};

use super::connect::Attempt;
use super::name::{Query, Resolution};
use super::walk::Walk;
use super::{Receivers, onward, packet, paths, resolve};
use crate::ctx::Ctx;

/// Traces a packet from one of this host's containers, which has these ports.
pub async fn depart(
    ctx: &Ctx,
    ask: &TraceRequest,
    ports: &[(Network, ContainerPort)],
    receivers: Receivers,
    requester: HostId,
) -> Result<Trace> {
    let (TraceRequest { from, to, .. }, kind) = (ask, packet::describe(ask.protocol, ask.port));
    let Resolution {
        addresses,
        step,
        service,
    } = Query {
        ctx,
        ports,
        name: to,
        requester,
    }
    .resolve()
    .await?;
    let mut steps = Vec::from_iter(step);
    let Some(&dst) = addresses.first() else {
        return Ok(Trace {
            service,
            ..Trace::new(format!("{kind}, {from} to {to}"), steps, Vec::new())
        });
    };
    let near = ports
        .iter()
        .find(|(network, _)| network.offset_of(dst).is_some());
    let (network, port) = near.unwrap_or(&ports[0]);
    let src = of_family(&port.endpoint.ips, dst)
        .with_context(|| format!("'{from}' has no address of the family of {dst}"))?;
    steps.extend(Walk::new(ctx, ask, network, port, src, dst).send().await?);
    onward::follow(ctx, ask, dst, &mut steps).await;
    let (mut paths, mut connection) = (Vec::new(), None);
    if receivers == Receivers::All {
        let mut tasks = resolve::tasks_at(ctx, network, &addresses).await;
        // This comes before the paths, so that they find it waiting at a server that doesn't accept.
        let attempt = Attempt {
            ctx,
            ask,
            port,
            to: (dst, ask.port).into(),
            tasks: &tasks,
            requester,
        };
        connection = attempt.run(&mut steps).await;
        if ask.protocol == Protocol::Icmp {
            // A ping to a VIP reaches no task.
            tasks.retain(|task| task.endpoint.ips.iter().any(|ip| addresses.contains(ip)));
        }
        paths = paths::to_tasks(ctx, tasks, |task| async move {
            let dst =
                of_family(&task.endpoint.ips, dst).context("it has no address of that family")?;
            Walk::new(ctx, ask, network, port, src, dst).send().await
        })
        .await;
    }
    if steps.iter().all(|step| step.good) {
        steps.extend(stale_address(ctx, port).await?);
    }
    let packet = format!(
        "{kind}, {src} ({from}) to {dst} ({to}), network {}",
        network.name
    );
    let mut trace = Trace {
        service: resolve::services_at(ctx, network, &[dst]).pop(),
        connection,
        ..Trace::new(packet, steps, paths)
    };
    trace.conclude();
    Ok(trace)
}

/// The sender's program may not use the name that was traced at all.
async fn stale_address(ctx: &Ctx, port: &ContainerPort) -> Result<Option<Step>> {
    let mut findings = ctx.findings().await?.into_iter();
    let stale = findings.find(|finding| {
        finding.code == Code::StaleAddress && finding.subject == port.endpoint.name
    });
    Ok(stale.map(
        |Finding {
             subject, problem, ..
         }| {
            let cause = format!("{subject} {problem}");
            Step::new(&ctx.cluster.me().name, NOTE, true, &cause).cause(cause)
        },
    ))
}

/// The first of these addresses that has the family of `other`.
pub fn of_family(addresses: &[IpAddr], other: IpAddr) -> Option<IpAddr> {
    addresses
        .iter()
        .copied()
        .find(|ip| ip.is_ipv4() == other.is_ipv4())
}
