//! Outcomes of the latest requests, so that a repeated one isn't carried out again.

use std::collections::{BTreeMap, VecDeque};

use overlay_core::cluster_state::{Refusal, Reply, Version};

/// How many outcomes are kept. Clients give up after a few seconds, in which far fewer requests are
/// agreed on.
const KEPT: usize = 4096;

/// The state machine's result, and the cluster state's version afterwards.
pub(crate) type Done = (Version, Result<Reply, Refusal>);

/// Only in memory: a manager that starts finds the latest outcomes in its log.
#[derive(Default)]
pub(crate) struct Outcomes {
    done: BTreeMap<u64, Done>,
    /// Request ids, oldest first.
    order: VecDeque<u64>,
    /// Outcomes up to this version of the cluster state may be missing.
    forgotten: Version,
}

impl Outcomes {
    /// For requests that are carried out after this version of the cluster state.
    pub fn after(version: Version) -> Outcomes {
        Outcomes {
            forgotten: version,
            ..Outcomes::default()
        }
    }

    pub fn add(&mut self, id: u64, done: Done) {
        if self.done.insert(id, done).is_none() {
            self.order.push_back(id);
        }
        if self.order.len() > KEPT
            && let Some(oldest) = self.order.pop_front()
            && let Some((version, _)) = self.done.remove(&oldest)
        {
            self.forgotten = version;
        }
    }

    pub fn get(&self, id: u64) -> Option<Done> {
        self.done.get(&id).cloned()
    }

    /// Whether the outcome of a request that was first made at this version would be here, if it
    /// had changed anything.
    pub fn reach_back_to(&self, version: Version) -> bool {
        version >= self.forgotten
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_forgotten_is_known_to_be() {
        let at = |index| Version { epoch: 1, index };
        let mut outcomes = Outcomes::after(at(5));
        assert!(outcomes.reach_back_to(at(5)) && !outcomes.reach_back_to(at(4)));
        for n in 0..KEPT as u64 {
            outcomes.add(n, (at(6 + n), Ok(Reply::Done)));
        }
        assert!(outcomes.get(0).is_some() && outcomes.reach_back_to(at(5)));
        outcomes.add(KEPT as u64, (at(6 + KEPT as u64), Ok(Reply::Done)));
        assert!(outcomes.get(0).is_none() && outcomes.get(1).is_some());
        assert!(outcomes.reach_back_to(at(6)) && !outcomes.reach_back_to(at(5)));
    }
}
