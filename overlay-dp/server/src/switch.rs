//! Switches a live network to encryption. Each step begins when all of the network's hosts have
//! confirmed the one before.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use overlay_agent::peer;
use overlay_cluster::{Member, MemberState};
use overlay_core::model::{Encryption, HostId, Network, Vni};
use tokio::time::{Instant, sleep};

use super::ctx::Ctx;
use super::peers::Question;

/// How long hosts may take for one step.
const STEP_WAIT: Duration = Duration::from_secs(20);
/// The pause before a host is asked again. It also lets frames of the last step arrive.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs the remaining steps. If one fails, the network keeps working at that step.
pub(super) async fn encrypt(ctx: &Ctx, network: &Network) -> Result<()> {
    let (name, mut step) = (&network.name, network.encryption());
    if step == Encryption::On {
        return Ok(());
    }
    check_hosts(&ctx.cluster.members())?;
    loop {
        let confirmed = confirm(ctx, network.vni, step).await;
        confirmed.with_context(|| match step {
            Encryption::Off => format!("network '{name}' is unchanged"),
            Encryption::On => {
                format!("network '{name}' is encrypted, but a host has not confirmed it")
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

/// Waits until all hosts of the network have taken a step.
async fn confirm(ctx: &Ctx, vni: Vni, step: Encryption) -> Result<()> {
    let (names, deadline) = (ctx.host_names(), Instant::now() + STEP_WAIT);
    let hosts = ctx.cluster.state(|state| state.participants(vni));
    let confirm_host = async |host: HostId| loop {
        let answer = match host == ctx.cluster.me().id {
            true => has_reached(ctx, vni, step).await,
            false => {
                let question = Question::Switched(vni, step);
                peer::ask(&ctx.cluster, host, &question, peer::TIMEOUT).await
            }
        };
        sleep(PAUSE).await;
        match answer {
            Err(_) if Instant::now() < deadline => {}
            answer => {
                let name = names.get(&host).map_or("?", |host| &host.name);
                return answer.with_context(|| format!("host {name}"));
            }
        }
    };
    try_join_all(hosts.into_iter().map(confirm_host)).await?;
    Ok(())
}

/// Checks that this host has taken a step, and has the keys that the next one needs.
pub(super) async fn has_reached(ctx: &Ctx, vni: Vni, step: Encryption) -> Result<()> {
    let reached = ctx.encryption_of(vni).await?;
    ensure!(reached >= Some(step), "it has not heard of the change");
    let endpoints = ctx.cluster.endpoints(vni).into_iter();
    let mut hosts: BTreeSet<HostId> = endpoints.map(|(host, _)| host).collect();
    if step != Encryption::Accepting || !hosts.remove(&ctx.cluster.me().id) {
        return Ok(());
    }
    for row in ctx.keys.rows() {
        if row.outbound.is_some() {
            hosts.remove(&row.host);
        }
    }
    if let Some(host) = hosts.first().and_then(|id| ctx.host_names().remove(id)) {
        bail!(
            "it has no keys for host {}: see 'overlay-dp key ls'",
            host.name
        );
    }
    Ok(())
}
