//! The sending host's part of a trace: from a name to the packets for each of its receivers.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use overlay_agent::{ContainerExit, ContainerPort, check_container_exit};
use overlay_api::findings::{Code, Finding};
use overlay_api::trace::{Connection, NOTE, Protocol, Step, Trace, TraceRequest};
use overlay_core::model::{HostId, Network};
use overlay_host::Netlink;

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
        is_unready,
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
    let mut walked = Walk::new(ctx, ask, network, port, src, dst).send().await?;
    let router = other_gateway(ctx, ports, port, (src, dst)).await;
    if let Some((via, owner)) = router.as_ref().filter(|_| walked[0].good) {
        let step = Step::new(&walked[0].host, "route", true, "");
        let step = match owner {
            Some(owner) => step
                .says(format!("{from} routes it through the container {owner}"))
                .unchecked(format!(
                    "whether {owner} forwards it, and has the option allow-ip for {dst}"
                )),
            None => step
                .fails(format!(
                    "{from} routes it through {via}, which no container has"
                ))
                .advice("correct the routes inside that container"),
        };
        walked.splice(1.., [step]);
    }
    // With --network, `ports` lacks the container's other networks.
    let mut siblings = ctx.ports().await?;
    siblings.retain(|other| other.netns == port.netns || other.endpoint.name == port.endpoint.name);
    steps.extend(check_sender(walked, ask, &siblings, (port, dst)).await);
    onward::follow(ctx, ask, dst, &mut steps).await;
    let (mut paths, mut connection, mut hosts) = (Vec::new(), None, Vec::new());
    if receivers == Receivers::All {
        let mut tasks = resolve::tasks_at(ctx, network, &addresses).await;
        hosts.extend(tasks.iter().map(|task| task.host));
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
    // Only that container's host knows its options, so they are suspected if a real connection gets no response.
    if let Some(((_, Some(owner)), last)) = router.zip(steps.last_mut())
        && last.at == "route"
        && let Some(Connection::Failed { refused: false, .. }) = connection
    {
        let cause = format!("{from} routes it through {owner}, and no reply comes back");
        *last = last.clone().cause(cause).advice(format!(
            "{owner} must forward it, and needs --allow-ip or Docker's driver-opt overlay-dp.allow-ip for \
             {dst}, or else the replies are dropped as spoofed"
        ));
    }
    if is_unready && Step::worst(&steps).is_none() {
        let cause = format!("{from} can't resolve {to}, because none of its tasks is ready");
        steps[0] = steps[0].clone().cause(cause).advice(
            "see 'overlay-dp service ps', and 'overlay-dp verify --all-hosts' for the tasks' hosts",
        );
    }
    if steps.iter().all(|step| step.good) {
        steps.extend(notes(ctx, port, &hosts).await?);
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

/// The next hop of the sender's route, if that is in one of its networks but not their gateway, with the name of
/// the container that has it. A floating address stands for its holder.
async fn other_gateway(
    ctx: &Ctx,
    ports: &[(Network, ContainerPort)],
    port: &ContainerPort,
    (src, dst): (IpAddr, IpAddr),
) -> Option<(IpAddr, Option<String>)> {
    // `check_sender` reports a container whose routes can't be read.
    let netns = port.open_container(&Netlink::new().ok()?).await.ok()?;
    let via = Netlink::gateway_inside(&netns, dst, src).await.ok()??;
    let mut networks = ports.iter().map(|(network, _)| network);
    let network = networks.find(|network| network.offset_of(via).is_some())?;
    if network.gateways().any(|gateway| gateway == via) {
        return None;
    }
    match resolve::tasks_at(ctx, network, &[via]).await.pop() {
        Some(found) => (!found.endpoint.router).then_some((via, Some(found.endpoint.name))),
        None => {
            let offset = network.offset_of(via)?;
            let floats = ctx
                .cluster
                .state(|state| state.is_floating(network.vni, offset));
            Some((via, floats.then(|| via.to_string())))
        }
    }
}

/// Adds the sender's own routes and rules to the first of the steps.
async fn check_sender(
    mut steps: Vec<Step>,
    ask: &TraceRequest,
    siblings: &[ContainerPort],
    (port, to): (&ContainerPort, IpAddr),
) -> Vec<Step> {
    let is_stopped = steps.iter().any(|step| !step.good);
    let Some(first) = steps
        .first_mut()
        .filter(|first| first.good && !port.endpoint.router)
    else {
        return steps;
    };
    let own = Vec::from_iter(siblings.iter().flat_map(|port| {
        let ips = port.endpoint.ips.iter().copied();
        ips.chain(port.other_ips()).chain(port.mesh_ip)
    }));
    match check_container_exit(first.clone(), (port, &own), ask, to).await {
        Ok(ContainerExit::Known(step)) if step.cause.is_none() => *first = step,
        // A later step may know why, as that the network is internal.
        Ok(ContainerExit::Known(_)) if is_stopped => {}
        Ok(ContainerExit::Known(step)) => {
            let says = step.explanation();
            return vec![step.fails(says)];
        }
        Ok(ContainerExit::Foreign(step)) => return vec![step],
        Err(error) => first.unchecked.push(format!(
            "the routes and the firewall inside the sender ({error:#})"
        )),
    }
    steps
}

/// The findings that can make the sender fail although this packet arrives: its program may not use the
/// name that was traced, and larger packets may not fit on the path to one of the receivers' hosts.
async fn notes(ctx: &Ctx, port: &ContainerPort, hosts: &[HostId]) -> Result<Vec<Step>> {
    let note = |finding: Finding| {
        let cause = match finding.code {
            Code::StaleAddress if finding.subject == port.endpoint.name => {
                format!("{} {}", finding.subject, finding.problem)
            }
            Code::SmallMtu if hosts.contains(&finding.host?) => finding.problem,
            _ => return None,
        };
        Some(Step::new(&ctx.cluster.me().name, NOTE, true, &cause).cause(cause))
    };
    Ok(ctx.findings().await?.into_iter().filter_map(note).collect())
}

/// The first of these addresses that has the family of `other`.
pub fn of_family(addresses: &[IpAddr], other: IpAddr) -> Option<IpAddr> {
    addresses
        .iter()
        .copied()
        .find(|ip| ip.is_ipv4() == other.is_ipv4())
}
