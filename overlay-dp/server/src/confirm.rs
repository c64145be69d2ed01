//! For changes that take several steps: waits until hosts have taken one.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use overlay_cluster::{Member, MemberState};
use overlay_core::format::Format;
use overlay_core::model::HostId;
use tokio::time::{Instant, sleep};

use super::ctx::Ctx;

/// How long hosts may take for one step.
const STEP_WAIT: Duration = Duration::from_secs(15);
/// The pause before a host is asked again. It also lets frames of the last step arrive.
const PAUSE: Duration = Duration::from_millis(200);

/// A host that is down would go on with the old settings.
pub(super) fn check_hosts(members: &[Member]) -> Result<()> {
    for member in members {
        let host = &member.host.name;
        ensure!(
            member.format.is_none_or(|known| known >= Format::SIGNED),
            "host {host} runs an older version of overlay-dp: upgrade all hosts first"
        );
        ensure!(
            member.state != MemberState::Down,
            "host {host} is down: start it, or remove it with 'overlay-dp host rm'"
        );
    }
    Ok(())
}

/// Asks all `hosts` in rounds, until all confirm in the same one.
pub(super) async fn confirm<F: Future<Output = Result<()>>>(
    ctx: &Ctx,
    hosts: impl Fn() -> BTreeSet<HostId>,
    ask: impl Fn(HostId) -> F,
) -> Result<()> {
    let (names, deadline) = (ctx.host_names(), Instant::now() + STEP_WAIT);
    loop {
        let hosts = hosts();
        let answers = join_all(hosts.iter().copied().map(&ask)).await;
        let confirmed = hosts.iter().zip(answers).try_for_each(|(host, answer)| {
            let name = names.get(host).map_or("?", |host| &host.name);
            answer.with_context(|| format!("host {name}"))
        });
        sleep(PAUSE).await;
        if confirmed.is_ok() || Instant::now() >= deadline {
            return confirmed;
        }
    }
}
