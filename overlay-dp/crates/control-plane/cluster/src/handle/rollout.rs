//! Changes that take several steps, each of which all affected hosts must confirm.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use futures_util::future::join_all;
use overlay_core::model::HostId;
use tokio::time::{Instant, sleep};

use super::Cluster;
use crate::api::MemberState;
use crate::error::Error;

/// How long hosts may take for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause after each round of requests. It also lets frames of the previous step arrive.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Cluster {
    /// Checks that all hosts can follow a change in steps.
    ///
    /// # Errors
    /// Names a host that is too old or down, and so would keep the old settings.
    pub fn check_hosts_ready(&self) -> Result<(), Error> {
        if let Some(outdated) = self.parts.members.outdated().into_values().next() {
            return Err(Error::Rollout(outdated));
        }
        let mut members = self.members().into_iter();
        match members.find(|member| member.state == MemberState::Down) {
            Some(down) => Err(Error::Rollout(format!(
                "host {} is down: start it, or remove it with 'overlay-dp host rm'",
                down.host.name
            ))),
            None => Ok(()),
        }
    }

    /// Runs `check` for all `hosts` in rounds, until it succeeds for all in the same round.
    ///
    /// # Errors
    /// Returns the first failure of the last round, after 15 seconds.
    pub async fn confirm_step<E: Display, F: Future<Output = Result<(), E>>>(
        &self,
        hosts: impl Fn() -> BTreeSet<HostId>,
        check: impl Fn(HostId) -> F,
    ) -> Result<(), Error> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let hosts = hosts();
            let results = join_all(hosts.iter().copied().map(&check)).await;
            let confirmed = hosts.iter().zip(results).try_for_each(|(host, result)| {
                let name = || self.state(|state| state.host_label(*host));
                result.map_err(|error| Error::Rollout(format!("host {}: {error:#}", name())))
            });
            sleep(POLL_INTERVAL).await;
            if confirmed.is_ok() || Instant::now() >= deadline {
                return confirmed;
            }
        }
    }
}
