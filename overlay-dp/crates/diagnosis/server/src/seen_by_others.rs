//! Warns if this host's clock differs from the others', or if another host has the same name.

use std::time::Duration;

use futures_util::future::join_all;
use overlay_agent::peer;
use overlay_agent::self_test::sample_neighbours;
use overlay_cluster::wall_clock;
use overlay_core::model::{Host, is_same_name};
use tokio::time::sleep;

use super::ctx::Ctx;
use super::peers::Question;

/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The interval while no other host responds.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How much clocks may differ.
const APART: Duration = Duration::from_secs(60);

/// Checks until the agent stops, and warns once of each problem.
pub(super) async fn watch(ctx: Ctx) {
    let (mut clock_told, mut name_told) = (false, false);
    let mut interval = RETRY_INTERVAL;
    loop {
        sleep(interval).await;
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
        let others = sample_neighbours(&ctx.cluster, |_| true);
        let names: Vec<&str> = others.iter().map(|host| host.name.as_str()).collect();
        let names = names.join(", ");
        let offsets = clock_offsets(&ctx, &others).await;
        let apart = apart(&offsets);
        if let Some(apart) = apart.as_ref().filter(|_| !clock_told) {
            tracing::warn!("this host's clock is {apart} the clock of {names}: set the wrong one");
        }
        clock_told = apart.is_some();
        interval = match offsets.is_empty() {
            true => RETRY_INTERVAL,
            false => CHECK_INTERVAL,
        };
    }
}

/// Returns for each host that responds how far this one's clock is ahead of it, in seconds.
async fn clock_offsets(ctx: &Ctx, others: &[Host]) -> Vec<i64> {
    let asked = others.iter().map(|host| async {
        let question = Question::Clock;
        let theirs = peer::request::<u64>(&ctx.cluster, host.id, &question, peer::TIMEOUT).await;
        Some(wall_clock().cast_signed() - theirs.ok()?.cast_signed())
    });
    join_all(asked).await.into_iter().flatten().collect()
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
