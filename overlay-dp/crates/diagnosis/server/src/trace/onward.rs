//! Follows a container's packet to an address of another host of the cluster.

use std::net::IpAddr;

use overlay_api::trace::{Protocol, Step, TraceRequest};

use super::socket::SOCKET;
use super::{Origin, Receivers};
use crate::ctx::Ctx;

/// Adds that host's steps, if the packet has left this one for it.
pub async fn follow(ctx: &Ctx, ask: &TraceRequest, to: IpAddr, steps: &mut Vec<Step>) {
    let has_left =
        steps.iter().all(|step| step.good) && steps.last().is_some_and(|last| last.at == "host");
    let mut members = ctx.cluster.members().into_iter();
    let member = members.find(|member| !member.me && member.advertised == to);
    let Some(member) = member.filter(|_| has_left && ask.protocol != Protocol::Icmp) else {
        return;
    };
    // This host has masqueraded the packet, so the other one gets it as from outside.
    let origin = Origin {
        name: member.host.name,
        host: member.host.id,
        request: TraceRequest {
            from: ctx.cluster.local_addr().to_string(),
            to: to.to_string(),
            network: None,
            connect: None,
            ..ask.clone()
        },
    };
    match origin.trace_there(ctx, Receivers::Chosen).await {
        Ok(trace) => steps.extend(trace.steps.into_iter().map(excuse_missing_listener)),
        Err(error) => {
            if let Some(last) = steps.last_mut() {
                last.unchecked
                    .push(format!("what {} does with it ({error:#})", origin.name));
            }
        }
    }
}

/// For a client outside, a closed port is a fault. For a container, it is a missing listener like any other.
fn excuse_missing_listener(step: Step) -> Step {
    if step.good || step.at != SOCKET {
        return step;
    }
    let cause = format!(
        "no program of {} listens at that address and port",
        step.host
    );
    let step = step
        .cause(cause)
        .advice("bind the server to that address, and not only to 127.0.0.1");
    Step { good: true, ..step }
}
