//! Which managers answer the leader, and whether they are a majority. The status, the check before a
//! change of membership and the change itself all count here.

use std::collections::BTreeSet;

use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::error::ProposeError;
use crate::raft::{Core, Raft};

/// A set of managers, divided by whether they answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    /// The managers that answer.
    pub answering: BTreeSet<HostId>,
    /// The managers that don't.
    pub silent: BTreeSet<HostId>,
}

impl Quorum {
    /// Divides `managers` by `answers`.
    pub fn of(
        managers: impl IntoIterator<Item = HostId>,
        answers: impl FnMut(&HostId) -> bool,
    ) -> Quorum {
        let (answering, silent) = managers.into_iter().partition(answers);
        Quorum { answering, silent }
    }

    /// The number of managers.
    pub fn size(&self) -> usize {
        self.answering.len() + self.silent.len()
    }

    /// How many more managers may fail. `None` if those that answer are no majority.
    pub fn spare(&self) -> Option<usize> {
        self.answering.len().checked_sub(self.size() / 2 + 1)
    }

    /// Whether the managers that answer are a majority.
    pub fn holds(&self) -> bool {
        self.spare().is_some()
    }

    /// The managers after `host` has stopped being one.
    #[must_use]
    pub fn without(mut self, host: HostId) -> Quorum {
        self.answering.remove(&host);
        self.silent.remove(&host);
        self
    }

    /// The managers with `host` among them.
    #[must_use]
    pub fn with(self, host: HostId, answers: bool) -> Quorum {
        let mut all = self.without(host);
        match answers {
            true => all.answering.insert(host),
            false => all.silent.insert(host),
        };
        all
    }
}

impl Raft {
    /// The voters, divided by their recent answers. `None` unless this manager leads.
    pub fn quorum(&self) -> Option<Quorum> {
        let core = &self.core;
        core.leads().then(|| core.recent_quorum(&core.voters()))
    }

    /// The managers that the cluster state names, divided by whether they answer after this call:
    /// one that has failed a moment ago must not count. A new manager that has no vote yet and is
    /// silent is left out, because it gets none until it answers.
    ///
    /// # Errors
    /// Fails unless this manager leads a majority during the whole call.
    pub async fn poll_managers(&self) -> Result<Quorum, ProposeError> {
        let core = &self.core;
        core.await_leadership(Instant::now() + core.timings.propose)
            .await?;
        let begun = Instant::now();
        loop {
            // Only a leader sends heartbeats, so all others seem silent to one that has stepped down.
            if !core.leads() {
                return Err(ProposeError::NotLeader(core.leader()));
            }
            let managers = core.managers().into_iter().map(HostId);
            let mut quorum = Quorum::of(managers, |host| {
                core.last_answer(*host).is_some_and(|when| when >= begun)
            });
            if quorum.silent.is_empty() || begun.elapsed() >= core.quorum_window() {
                let voters = core.voters();
                // Otherwise this manager may be the one that is cut off, and already replaced.
                if !core.recent_quorum(&voters).holds() {
                    return Err(ProposeError::NoQuorum);
                }
                quorum.silent.retain(|host| voters.contains(&host.0));
                return Ok(quorum);
            }
            sleep(core.timings.heartbeat / 4).await;
        }
    }
}

impl Core {
    /// Divides `managers` by whether they have answered within the quorum window.
    pub fn recent_quorum(&self, managers: &BTreeSet<u64>) -> Quorum {
        let managers = managers.iter().copied().map(HostId);
        Quorum::of(managers, |host| self.answers(*host))
    }

    /// Whether a manager has answered within the quorum window.
    pub fn answers(&self, host: HostId) -> bool {
        let last = self.last_answer(host);
        last.is_some_and(|when| when.elapsed() < self.quorum_window())
    }

    fn last_answer(&self, host: HostId) -> Option<Instant> {
        match host == self.me {
            true => Some(Instant::now()),
            false => self.peers.answered.lock().get(&host.0).copied(),
        }
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.metrics().membership_config.voter_ids().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Managers 1 to `size`, of which the first `answering` answer.
    fn quorum(answering: u64, size: u64) -> Quorum {
        Quorum::of((1..=size).map(HostId), |host| host.0 <= answering)
    }

    #[test]
    fn spare_managers_are_those_beyond_a_majority() {
        let sizes = [
            (1, 1),
            (2, 2),
            (1, 2),
            (3, 3),
            (2, 3),
            (3, 4),
            (2, 4),
            (5, 5),
        ];
        let spare = sizes.map(|(answering, size)| quorum(answering, size).spare());
        let (zero, one) = (Some(0), Some(1));
        assert_eq!(spare, [zero, zero, None, one, zero, zero, None, Some(2)]);
        assert!(!quorum(0, 0).holds());
    }

    #[test]
    fn removing_a_silent_manager_or_adding_a_live_one_keeps_a_majority() {
        for size in 1..=9 {
            for answering in size / 2 + 1..=size {
                let before = quorum(answering, size);
                assert!(before.clone().with(HostId(99), true).holds());
                assert!(answering == size || before.without(HostId(size)).holds());
            }
        }
        assert!(!quorum(2, 3).without(HostId(1)).holds());
        assert!(!quorum(2, 3).with(HostId(4), false).holds());
    }
}
