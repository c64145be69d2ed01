//! The step of a trace between two hosts, from what the probes of that path have shown.

use std::net::IpAddr;

use anyhow::Result;
use overlay_agent::Encapsulation;
use overlay_api::trace::Step;
use overlay_api::{DataPath, PathKind, VtepInfo};

use crate::ctx::Ctx;

/// The probes that measure the current loss. The regular ones take minutes to show it.
const PROBES: usize = 30;

/// Crosses the underlay from the host `here`, on the port that the frame takes.
pub async fn cross(
    ctx: &Ctx,
    here: &str,
    to: &Encapsulation,
    vtep: Option<&VtepInfo>,
) -> Result<Step> {
    let Some(vtep) = vtep else {
        let says = format!("{} is no longer a known VTEP", to.vtep);
        return Ok(Step::new(here, "underlay", false, says).advice("'overlay-dp verify --repair'"));
    };
    let (name, as_esp) = (&vtep.host_name, to.sealed && vtep.path.is_none());
    let fault = ctx.path_fault(vtep.address, as_esp).await?;
    let is_silent = vtep.data_path == DataPath::Silent;
    if let Some(path) = &vtep.path {
        let works = fault.is_none() && !is_silent && path.kind != PathKind::None;
        let step = Step::new(here, "path", works, format!("to {name}: {}", path.way()));
        let step = step.detail(measurements(vtep));
        return Ok(match (fault, &path.explanation) {
            (Some(fault), _) => step.advice(fault),
            (None, Some(why)) if works => step.detail(format!("not direct UDP: {why}")),
            (None, Some(why)) => step.advice(why),
            (None, None) => step,
        });
    }
    let step = |good, says| Step::new(here, "underlay", good, says).detail(measurements(vtep));
    let no_answer = format!("{name} ({}) does not answer probes", vtep.address);
    match fault {
        Some(fault) if as_esp => return Ok(step(false, fault)),
        Some(fault) => {
            return Ok(step(false, no_answer)
                .cause(format!("{name} does not answer the probes of {here}"))
                .advice(fault.replace("this host", here)));
        }
        // ESP doesn't need the data port.
        None if is_silent && !(as_esp && vtep.state == "alive") => {
            return Ok(step(false, no_answer).advice(format!(
                "is that host down, or does a firewall between the two drop the data port ({}/udp)?",
                ctx.cluster.me().data_port
            )));
        }
        None => {}
    }
    let interface = vtep.interface.clone();
    let interface = interface.unwrap_or_else(|| format!("ifindex {}", to.ifindex));
    let step = match to.next_hop.0 == [0; 6] {
        true => step(true, format!("by {interface}")),
        false => step(true, format!("by {interface}, next hop {}", to.next_hop)),
    };
    Ok(match vtep.host {
        None => step.unchecked(format!(
            "VTEP {}, which is no host of the cluster",
            vtep.address
        )),
        Some(host) if as_esp && ctx.reachability.esp(host).outbound.is_none() => {
            step.unchecked(format!(
                "port {}/udp of {name}, which has not confirmed a probe yet",
                ctx.cluster.me().esp_port
            ))
        }
        Some(_) if !as_esp && vtep.data_path == DataPath::Unknown => step.unchecked(format!(
            "the path to {name}, which has not answered a probe yet"
        )),
        Some(_) if vtep.data_path == DataPath::Answers => {
            check_loss(ctx, step, name, vtep.address, as_esp).await?
        }
        Some(_) => step,
    })
}

/// Probes the host `peer`, and adds a cause to the step if packets are lost. Both hosts do this, because only the
/// requests go to the data port.
pub async fn check_loss(
    ctx: &Ctx,
    step: Step,
    peer: &str,
    vtep: IpAddr,
    is_encrypted: bool,
) -> Result<Step> {
    Ok(match ctx.count_lost_probes(vtep, PROBES).await? {
        0 | 1 => step,
        // An encrypted network doesn't need that port.
        PROBES if is_encrypted => step,
        lost => {
            let cause = format!(
                "{lost} of {PROBES} probes from {} to {peer} were lost just now",
                step.host
            );
            step.cause(cause).advice(format!("check the links between them, the firewalls for {}/udp, and that no other machine has their addresses", ctx.cluster.me().data_port))
        }
    })
}

/// The host's state, and what the probes of its data port or its path through NAT have measured.
fn measurements(vtep: &VtepInfo) -> String {
    let latency = vtep
        .latency
        .map_or("no round trip yet".to_owned(), |latency| {
            format!("round trip {:.2} ms", latency.average_us as f64 / 1000.0)
        });
    let loss = vtep
        .loss_percent
        .map_or(String::new(), |loss| format!(", {loss:.0}% lost"));
    let mtu = vtep
        .path_mtu
        .map_or(String::new(), |mtu| format!(", path MTU {mtu}"));
    format!("{}, {}: {latency}{loss}{mtu}", vtep.host_name, vtep.state)
}
