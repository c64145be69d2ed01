//! Warns if other hosts can't reach this one, if clocks differ, or if two hosts have the same name.
//! Nothing else reports these: a host behind NAT or a firewall joins like any other.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_core::model::{Host, is_same_name};
use tokio::time::timeout;

use super::ctx::Ctx;
use super::peers::Question;
use super::self_test::{reaches_me, some_others};

/// Interval while all is well.
const SELDOM: Duration = Duration::from_secs(600);
/// Interval while no other host reaches this one; ten times as long after the warning.
const SOON: Duration = Duration::from_secs(2);
/// Consecutive failures before the warning.
const FAILURES: u8 = 2;
/// How long a worker must be unreachable to count as behind NAT, which is for good. That is longer
/// than a reload of a firewall takes, or the self-test's return from XDP.
const UNREACHABLE: Duration = Duration::from_secs(40);
/// How much clocks may differ.
const APART: Duration = Duration::from_secs(60);

/// Checks until the agent stops, and warns once of each problem.
pub(super) async fn watch(ctx: Ctx) {
    let mut failures = 0_u8;
    let (mut clock_told, mut name_told) = (false, false);
    let (mut pause, mut first_failure) = (SOON, Instant::now());
    loop {
        let has_begun = timeout(pause, nat_traversal_begins(&ctx)).await.is_ok();
        // A host on a path says nothing about this one's address, unless there is no other.
        let mut others = some_others(&ctx, |host| !host.is_behind_nat());
        let is_callable = !others.is_empty() && !ctx.cluster.me().is_behind_nat();
        if others.is_empty() {
            others = some_others(&ctx, |_| true);
        }
        let me = ctx.cluster.me();
        let twin = ctx
            .cluster
            .members()
            .into_iter()
            .find(|other| !other.me && is_same_name(&other.host.name, &me.name));
        if let Some(twin) = twin.filter(|_| !name_told) {
            tracing::warn!(
                "the host at {} is called '{}' as well: give one of them another --host-name",
                twin.host.vtep,
                me.name
            );
            name_told = true;
        }
        let asked = others.iter().map(|host| reaches_me(&ctx, host.id));
        let asked: Vec<bool> = join_all(asked).await.into_iter().flatten().collect();
        let names: Vec<&str> = others.iter().map(|host| host.name.as_str()).collect();
        let names = names.join(", ");
        let reached = asked.contains(&true);
        if reached && failures >= FAILURES {
            tracing::info!("other hosts reach this one now");
        }
        failures = match (asked.is_empty(), reached) {
            (true, _) => failures,
            (_, true) => 0,
            (_, false) => failures.saturating_add(1),
        };
        if failures <= 1 {
            first_failure = Instant::now();
        }
        let is_lasting = has_begun || first_failure.elapsed() >= UNREACHABLE;
        if failures >= FAILURES && is_lasting && is_callable && use_paths(&ctx).await {
            failures = 0;
        }
        if failures == FAILURES && is_callable {
            tracing::warn!(
                "other hosts ({names}) can't reach this one at {} (port {}/udp), so its containers don't reach \
                 theirs: open the port in firewalls between them; behind a 1:1 NAT, give the public address to \
                 --advertise-addr; behind other NAT, run 'overlay-dp cluster nat-traversal on' on a manager",
                me.vtep,
                me.data_port
            );
        }
        let apart = match others.is_empty() {
            true => None,
            false => clocks_apart(&ctx, &others).await,
        };
        if let Some(apart) = apart.as_ref().filter(|_| !clock_told) {
            tracing::warn!("this host's clock is {apart} the clock of {names}: set the wrong one");
        }
        clock_told = apart.is_some();
        pause = match reached && failures == 0 {
            true => SELDOM,
            false if failures > FAILURES => 10 * SOON,
            false => SOON,
        };
    }
}

/// Has a worker reached by paths, if the cluster has them and a manager can't reach it either.
/// Returns whether it is now. A manager stays as it is, because others may need it as their relay.
async fn use_paths(ctx: &Ctx) -> bool {
    if ctx.cluster.me().manager || !has_nat_traversal(ctx) {
        return false;
    }
    let managers = some_others(ctx, |host| host.manager && !host.is_behind_nat());
    let answers = join_all(managers.iter().map(|host| reaches_me(ctx, host.id))).await;
    if answers.contains(&Some(true)) || !answers.contains(&Some(false)) {
        return false;
    }
    let moved = ctx.cluster.move_behind_nat().await;
    match &moved {
        Ok(()) => {
            tracing::warn!("other hosts can't reach this one, so it counts as behind NAT now")
        }
        Err(error) => tracing::debug!(%error, "can't switch to NAT traversal"),
    }
    moved.is_ok()
}

fn has_nat_traversal(ctx: &Ctx) -> bool {
    ctx.cluster.state(|state| state.nat_traversal().is_some())
}

/// Returns when NAT traversal has been turned on.
async fn nat_traversal_begins(ctx: &Ctx) {
    let mut was_on = has_nat_traversal(ctx);
    loop {
        ctx.cluster.state_changed().await;
        if !std::mem::replace(&mut was_on, has_nat_traversal(ctx)) && was_on {
            return;
        }
    }
}

/// How far this host's clock is off, if it differs from those of all hosts that answer.
async fn clocks_apart(ctx: &Ctx, others: &[Host]) -> Option<String> {
    let asked = others.iter().map(|host| async {
        let question = Question::Clock;
        let theirs = peer::ask::<u64>(&ctx.cluster, host.id, &question, peer::TIMEOUT).await;
        Some(seconds().cast_signed() - theirs.ok()?.cast_signed())
    });
    let differences: Vec<i64> = join_all(asked).await.into_iter().flatten().collect();
    apart(&differences)
}

/// Describes the smallest of the differences, in seconds, if it is more than [`APART`].
fn apart(differences: &[i64]) -> Option<String> {
    let smallest = differences.iter().copied().min_by_key(|it| it.abs())?;
    let by = Duration::from_secs(smallest.unsigned_abs());
    let direction = if smallest < 0 { "behind" } else { "ahead of" };
    (by > APART).then(|| match by.as_secs() {
        seconds @ 0..7200 => format!("{} minutes {direction}", seconds / 60),
        seconds @ 7200..172_800 => format!("{} hours {direction}", seconds / 3600),
        seconds => format!("{} days {direction}", seconds / 86_400),
    })
}

/// This host's clock, in seconds since 1970.
pub(super) fn seconds() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clock_that_differs_from_all_is_reported() {
        assert_eq!(apart(&[]), None);
        assert_eq!(apart(&[30, -5]), None);
        assert_eq!(apart(&[-90_000, 2]), None, "the other host's is wrong");
        assert_eq!(
            apart(&[-90_000, -89_990]).as_deref(),
            Some("24 hours behind")
        );
        assert_eq!(apart(&[600]).as_deref(), Some("10 minutes ahead of"));
    }
}
