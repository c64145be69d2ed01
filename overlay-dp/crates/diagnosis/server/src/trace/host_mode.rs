//! Ports that Swarm publishes with `mode=host`. Docker serves them, and only its managers know where.

use std::net::IpAddr;

use anyhow::bail;
use futures_util::future::join_all;
use ipnetwork::IpNetwork;
use overlay_api::trace::{Path, Step, Trace, TraceRequest};
use overlay_core::model::is_same_name;
use overlay_docker::HostModeTask;

use super::name::list;
use super::packet;
use super::resolve::{self, LocatedEndpoint};
use super::socket::{SOCKET, Sockets};
use crate::ctx::Ctx;

/// The most tasks whose sockets are read.
const MAX_TASKS: usize = 32;

/// Returns `None` unless a running task publishes the packet's port that way. `passes` says whether the trace
/// through our own ports has succeeded.
pub async fn trace(ctx: &Ctx, ask: &TraceRequest, client: IpAddr, passes: bool) -> Option<Trace> {
    let protocol = ask.protocol.port_protocol()?.name();
    let tasks = ctx
        .docker
        .as_ref()?
        .host_mode_tasks(protocol, ask.port)
        .await?;
    let is_named = |task: &&HostModeTask| {
        [&task.service, &task.node.name]
            .iter()
            .any(|name| is_same_name(name, &ask.to))
            || ask.to.parse().is_ok_and(|ip| task.node.address == Some(ip))
    };
    let named = tasks.iter().find(is_named);
    let task = named.or(tasks.first().filter(|_| !passes))?;
    let HostModeTask {
        service,
        node,
        addresses,
        ..
    } = task;
    let nodes = list(
        tasks
            .iter()
            .filter(|task| task.service == *service)
            .map(|task| &task.node.name),
    );
    let says = format!(
        "{service} publishes port {}/{protocol} with mode=host, and so only on {nodes}",
        ask.port
    );
    let step = Step::new(&node.name, "host", named.is_some(), &says)
        .unchecked("the rest of Docker's path to the task");
    let (mut steps, mut paths) = (Vec::new(), Vec::new());
    match addresses.iter().find(|address| address.contains(client)) {
        Some(own) => steps.push(
            step.cause(format!("{client} is in the subnet of the task's address {own}, so the replies of a port with mode=host stay there"))
                .advice("publish the port in ingress mode, or give that network another subnet"),
        ),
        None if named.is_none() => {
            steps.push(step.cause(says).advice("connect there, or publish the port in ingress mode"));
        }
        None => {
            let ends = tasks.iter().filter(is_named).take(MAX_TASKS).map(|task| async move {
                (format!("through {}", task.node.name), sockets(ctx, ask, client, task).await)
            });
            let ends = join_all(ends).await;
            steps.push(step);
            steps.extend(ends.first().map(|(_, end)| end.clone()));
            if ends.len() > 1 {
                paths.extend(ends.into_iter().map(|(name, end)| Path::traced(name, &[end])));
            }
        }
    }
    let packet = format!(
        "{}, {client} (outside) to {}",
        packet::describe(ask.protocol, ask.port),
        ask.to
    );
    Some(Trace::new(packet, steps, paths))
}

/// The step at a task's sockets. The agents can only enter the tasks on our networks.
async fn sockets(ctx: &Ctx, ask: &TraceRequest, client: IpAddr, task: &HostModeTask) -> Step {
    let read = async {
        let mut networks = ctx.cluster.networks();
        let ips = || task.addresses.iter().map(IpNetwork::ip);
        networks.retain(|network| ips().any(|ip| network.offset_of(ip).is_some()));
        for LocatedEndpoint { host, endpoint } in resolve::endpoints(ctx, &networks).await {
            if let Some(container) =
                ips().find(|ip| endpoint.is_task_of(&task.service) && endpoint.ips.contains(ip))
            {
                let sockets = Sockets {
                    container,
                    client: Some(client),
                    published: Some(ask.port),
                    protocol: ask.protocol,
                    port: task.target,
                };
                return sockets.read(ctx, host).await;
            }
        }
        bail!("it is on none of our networks")
    };
    read.await.unwrap_or_else(|error| {
        Step::new(
            &task.node.name,
            SOCKET,
            true,
            format!("Docker forwards it to port {} of the task", task.target),
        )
        .unchecked(format!("the task's sockets ({error:#})"))
    })
}
