//! Switches a live network to encryption. Each step begins when all of the network's hosts have
//! confirmed the one before.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_cluster::{Member, MemberState};
use overlay_core::model::{Encryption, Host, HostId, Network, Vni};
use tokio::time::{Instant, sleep};

use super::ctx::Ctx;
use super::peers::Question;

/// How long hosts may take for one step.
const STEP_WAIT: Duration = Duration::from_secs(15);
/// The pause before a host is asked again. It also lets frames of the last step arrive.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs the remaining steps. If one fails, the network keeps working at that step.
pub(super) async fn encrypt(ctx: &Ctx, network: &Network) -> Result<()> {
    let (name, mut step) = (&network.name, network.encryption());
    if network.encrypted && network.switched == Encryption::Off {
        return Ok(());
    }
    check_hosts(&ctx.cluster.members())?;
    loop {
        let confirmed = confirm(ctx, network.vni, step).await;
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

/// A host that is down may go on forwarding with the old settings.
fn check_hosts(members: &[Member]) -> Result<()> {
    for member in members {
        let host = &member.host.name;
        ensure!(
            !member.outdated,
            "host {host} runs an older version of overlay-dp: upgrade all hosts first"
        );
        ensure!(
            member.state != MemberState::Down,
            "host {host} is down: start it, or remove it with 'overlay-dp host rm'"
        );
    }
    Ok(())
}

/// Waits until all hosts of the network have taken a step. All are asked in each round, because
/// that makes them send the probes that the others wait for.
async fn confirm(ctx: &Ctx, vni: Vni, step: Encryption) -> Result<()> {
    let (names, deadline) = (ctx.host_names(), Instant::now() + STEP_WAIT);
    let ask = async |host: HostId| {
        let answer = match host == ctx.cluster.me().id {
            true => has_reached(ctx, vni, step).await,
            false => {
                let question = Question::Switched(vni, step);
                peer::ask(&ctx.cluster, host, &question, peer::TIMEOUT).await
            }
        };
        let name = names.get(&host).map_or("?", |host| &host.name);
        answer.with_context(|| format!("host {name}"))
    };
    loop {
        let hosts = ctx.cluster.state(|state| state.participants(vni));
        let answers = join_all(hosts.into_iter().map(ask)).await;
        let confirmed: Result<()> = answers.into_iter().collect();
        sleep(PAUSE).await;
        if confirmed.is_ok() || Instant::now() >= deadline {
            return confirmed;
        }
    }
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
