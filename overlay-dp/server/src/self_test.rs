//! Tests with real frames whether the uplink carries them while XDP is attached: a driver may
//! accept a program and still drop the frames it redirects, now or after an update.
//!
//! ```text
//!   received:  this host ── echo from the data port ──► another host's program ──► our program ──► slow path
//!   sent:      this host ── "do I answer you?" ──► another host's agent ── echo ──► our program ──► back
//! ```

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_agent::{UplinkHookRequest, XdpLoss, echo};
use overlay_api::datapath::HookKind;
use overlay_cluster::{Member, MemberState};
use overlay_core::model::{Host, HostId};

use super::ctx::Ctx;

/// Interval between tests.
const PACE: Duration = Duration::from_secs(10);
/// Interval after a failed test.
const AGAIN: Duration = Duration::from_secs(2);
/// Consecutive failures that count. A single one may be due to a host that just went away.
const FAILURES: u8 = 3;
/// Hosts asked per test. One that answers is enough.
const ASKED: usize = 3;

/// The result of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// Frames come in and go out.
    Carries,
    /// Frames are lost, although ordinary packets get through.
    Loses(XdpLoss),
    /// No other host answers at all.
    Nobody,
}

/// Counts failed tests.
#[derive(Debug, Default)]
pub(super) struct Doubts {
    failures: u8,
}

impl Doubts {
    /// Adds a result. Returns what is lost once that is certain.
    pub fn add(&mut self, seen: Seen) -> Option<XdpLoss> {
        match seen {
            Seen::Carries => self.failures = 0,
            Seen::Nobody => {}
            Seen::Loses(lost) => {
                self.failures += 1;
                if self.failures == FAILURES {
                    self.failures = 0;
                    return Some(lost);
                }
            }
        }
        None
    }

    /// When to test again.
    pub fn pause(&self) -> Duration {
        if self.failures > 0 { AGAIN } else { PACE }
    }
}

/// Tests until the agent stops, and replaces XDP with tcx if it loses frames.
pub(super) async fn watch(ctx: Ctx) {
    let mut doubts = Doubts::default();
    loop {
        tokio::time::sleep(doubts.pause()).await;
        match ctx.uplink_hook(UplinkHookRequest::Look).await {
            Ok(uplink) if uplink.hook == HookKind::Xdp => {}
            _ => {
                doubts = Doubts::default();
                continue;
            }
        }
        if let Some(lost) = doubts.add(test(&ctx).await) {
            let fall_back = UplinkHookRequest::FallBack(lost);
            if let Err(error) = ctx.uplink_hook(fall_back).await {
                tracing::error!(
                    "the uplink loses frames ({lost}), and can't be switched to tcx: \
                                 {error:#}"
                );
            }
        }
    }
}

/// Runs one test.
pub(super) async fn test(ctx: &Ctx) -> Seen {
    let me = SocketAddr::new(ctx.cluster.local_addr(), ctx.cluster.me().data_port);
    let others = some_others(ctx, |host| !host.is_behind_nat());
    let vteps: Vec<SocketAddr> = others.iter().map(data_port).collect();
    if vteps.is_empty() {
        return Seen::Nobody;
    }
    match echo::answers_to_data_port(me, &vteps, ctx.echoes.clone()).await {
        Ok(true) => {}
        Ok(false) => {
            return match echo::answers(me.ip(), &vteps).await {
                Ok(true) => Seen::Loses(XdpLoss::Received),
                _ => Seen::Nobody,
            };
        }
        Err(error) => {
            tracing::warn!(%error, "can't test whether the uplink's hook carries frames");
            return Seen::Nobody;
        }
    }
    let heard = others.iter().map(|host| reaches_me(ctx, host.id));
    let heard: Vec<bool> = join_all(heard).await.into_iter().flatten().collect();
    // Agents of older versions don't support this request: that says nothing about the uplink.
    match heard.is_empty() || heard.contains(&true) {
        true => Seen::Carries,
        false => Seen::Loses(XdpLoss::Sent),
    }
}

/// Whether this host's data path answers another host; `None` if that host can't tell.
pub(super) async fn reaches_me(ctx: &Ctx, host: HostId) -> Option<bool> {
    let asked = peer::request(
        &ctx.cluster,
        host,
        &peer::AgentRequest::Reach,
        peer::TIMEOUT,
    )
    .await;
    asked.ok()
}

/// Whether the requesting host's data path answers this one.
pub(super) async fn reach(ctx: &Ctx, host: HostId) -> Result<bool> {
    let mut members = ctx.cluster.members().into_iter();
    let asking = members.find(|member| member.host.id == host);
    let asking = asking.context("the requesting host is not known here yet")?;
    if asking.host.is_behind_nat() {
        let status = ctx.cluster.paths().status(host);
        return Ok(status.is_some_and(|status| status.way.is_some()));
    }
    let me = ctx.cluster.local_addr();
    Ok(echo::answers(me, &[data_port(&asking.host)]).await?)
}

/// Up to [`ASKED`] neighbours that are up and `wanted`, starting at a random one.
pub(super) fn some_others(ctx: &Ctx, wanted: impl Fn(&Host) -> bool) -> Vec<Host> {
    let up = |member: &Member| member.neighbour && member.state == MemberState::Alive;
    let mut hosts: Vec<Host> = ctx
        .cluster
        .members()
        .into_iter()
        .filter(up)
        .map(|member| member.host)
        .filter(wanted)
        .collect();
    if !hosts.is_empty() {
        let first = rand::random::<u32>() as usize % hosts.len();
        hosts.rotate_left(first);
    }
    hosts.truncate(ASKED);
    hosts
}

fn data_port(host: &Host) -> SocketAddr {
    SocketAddr::new(host.vtep, host.data_port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_failures_in_a_row_are_needed() {
        let loses = Seen::Loses(XdpLoss::Received);
        let mut doubts = Doubts::default();
        assert_eq!(doubts.pause(), PACE);
        assert_eq!(doubts.add(loses), None);
        assert_eq!(doubts.pause(), AGAIN);
        assert_eq!(doubts.add(loses), None);
        assert_eq!(doubts.add(Seen::Carries), None);
        assert_eq!(doubts.pause(), PACE);
        assert_eq!(doubts.add(loses), None);
        // No answer from anybody proves nothing.
        assert_eq!(doubts.add(Seen::Nobody), None);
        assert_eq!(doubts.add(loses), None);
        assert_eq!(doubts.add(Seen::Loses(XdpLoss::Sent)), Some(XdpLoss::Sent));
        assert_eq!(doubts.add(loses), None);
    }
}
