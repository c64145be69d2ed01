//! Switches a live network to encryption. Each step begins when all of the network's hosts have
//! confirmed the one before.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use overlay_agent::peer;
use overlay_core::model::{Encryption, Host, HostId, Network, Vni};

use super::ctx::Ctx;

/// Runs the remaining steps. If one fails, the network keeps working at that step.
pub(super) async fn encrypt(ctx: &Ctx, network: &Network) -> Result<()> {
    let (name, mut step) = (&network.name, network.encryption());
    if network.encrypted && network.switched == Encryption::Off {
        return Ok(());
    }
    ctx.cluster.check_hosts_ready()?;
    loop {
        let confirmed = confirm_step(ctx, network.vni, step).await;
        confirmed.with_context(|| match step {
            Encryption::Off => format!("network '{name}' is unchanged"),
            Encryption::On => {
                format!("network '{name}' is encrypted, but a host may still accept frames in the clear: run this command again")
            }
            _ => format!("network '{name}' is switched halfway: run this command again"),
        })?;
        let Some(next) = step.next() else {
            return Ok(());
        };
        ctx.cluster.network_switch(name, next).await?;
        step = next;
    }
}

/// Waits until all hosts of the network have taken a step. All are asked in each round, because
/// that makes them send the probes that the others wait for.
async fn confirm_step(ctx: &Ctx, vni: Vni, step: Encryption) -> Result<()> {
    let ask = async |host: HostId| match host == ctx.cluster.me().id {
        true => has_reached(ctx, vni, step).await,
        false => {
            let question = peer::AgentRequest::Switched(vni, step);
            peer::request(&ctx.cluster, host, &question, peer::TIMEOUT).await
        }
    };
    let hosts = || ctx.cluster.state(|state| state.participants(vni));
    Ok(ctx.cluster.confirm_step(hosts, ask).await?)
}

/// Checks that this host has taken a step, and is ready for the next one.
pub(super) async fn has_reached(ctx: &Ctx, vni: Vni, step: Encryption) -> Result<()> {
    let reached = ctx.encryption_of(vni).await?;
    ensure!(reached >= Some(step), "it has not heard of the change");
    let endpoints = ctx.cluster.endpoints(vni).into_iter();
    let mut hosts: BTreeSet<HostId> = endpoints.map(|(host, _)| host).collect();
    if step != Encryption::Accepting || !hosts.remove(&ctx.cluster.me().id) {
        return Ok(());
    }
    let mut peers: Vec<Host> = ctx.host_names().into_values().collect();
    peers.retain(|host| hosts.contains(&host.id));
    check_paths(ctx, &peers)
}

/// Sends a probe to each peer, and checks that one has come from each.
fn check_paths(ctx: &Ctx, peers: &[Host]) -> Result<()> {
    let probe = |peer: &Host| {
        let sent = ctx.keys.probe(ctx.cluster.local_addr(), peer.vtep);
        sent.with_context(|| format!("can't send encrypted packets to host {}", peer.name))
    };
    let sent: Vec<Result<()>> = peers.iter().map(probe).collect();
    sent.into_iter().collect::<Result<()>>()?;
    let mut heard = ctx.keys.rows();
    heard.retain(|row| row.inbound.iter().any(|sa| sa.packets > 0));
    for peer in peers {
        ensure!(
            heard.iter().any(|row| row.host == peer.id),
            "encrypted packets from host {} don't arrive: open UDP port {} between them",
            peer.name,
            ctx.cluster.me().esp_port
        );
    }
    Ok(())
}
