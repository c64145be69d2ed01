//! Keeps Raft's members equal to the managers that the cluster state names. Done by the leader.
//!
//! Changes go one step at a time. A new manager starts as a learner, and gets a vote once it has
//! caught up. A former manager first loses its vote, is told so, and is then removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;
use overlay_core::model::HostId;
use tokio::time::{Instant, sleep, timeout};

use crate::raft::Core;
use crate::types::{Metrics, StoreId};
use crate::wire::{Request, Response};

/// A follower that is at most this many entries behind has caught up.
const CAUGHT_UP: u64 = 64;

pub(crate) struct Members {
    core: Arc<Core>,
    /// Since when each former voter has been waiting to be removed.
    leaving: BTreeMap<u64, Instant>,
}

type Change = (ChangeMembers<u64, StoreId>, bool);

impl Members {
    pub fn new(core: Arc<Core>) -> Members {
        Members {
            core,
            leaving: BTreeMap::new(),
        }
    }

    pub async fn run(mut self) {
        let mut versions = self.core.versions.clone();
        loop {
            if self.core.leads()
                && let Some((change, retain)) = self.next().await
            {
                let limit = self.core.timings.call(*self.core.distance.lock());
                let changed = self.core.raft.change_membership(change, retain);
                match timeout(limit, changed).await {
                    Ok(Ok(_)) => continue,
                    Ok(Err(error)) => tracing::debug!(%error, "can't change the managers yet"),
                    Err(_) => tracing::warn!("a change of the managers waits for a majority"),
                }
            }
            let pause = self.core.timings.heartbeat;
            tokio::select! {
                changed = versions.changed() => {
                    if changed.is_err() {
                        // Raft has stopped.
                        return;
                    }
                }
                () = sleep(pause) => {}
            }
        }
    }

    /// The next step, if one is needed and possible.
    async fn next(&mut self) -> Option<Change> {
        let wanted = self.core.managers();
        let metrics = self.core.metrics();
        let config = metrics.membership_config.clone();
        let membership = config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let nodes: BTreeMap<u64, StoreId> = membership
            .nodes()
            .map(|(id, store)| (*id, *store))
            .collect();
        // A leader that was removed steps down in a moment, and the next one goes on.
        if wanted.is_empty() || !nodes.contains_key(&self.core.me.0) {
            return None;
        }
        if let [_, goal] = membership.get_joint_config().as_slice() {
            return Some((ChangeMembers::ReplaceAllVoters(goal.clone()), true));
        }
        if let Some(change) = self.forgetful(&voters, &nodes) {
            return Some(change);
        }
        let ready: BTreeSet<u64> = wanted
            .iter()
            .copied()
            .filter(|id| voters.contains(id) || self.caught_up(&metrics, *id))
            .collect();
        // The leader leaves last, and in one step: as a learner it would go on leading.
        let me = self.core.me.0;
        let last = ready.iter().all(|id| voters.contains(id)) && ready.len() + 1 == voters.len();
        if !ready.contains(&me) && last && self.majority_answers(&ready) {
            return Some((ChangeMembers::ReplaceAllVoters(ready), false));
        }
        let mut with_me = ready;
        with_me.insert(me);
        if with_me != voters && self.majority_answers(&with_me) {
            return Some((ChangeMembers::ReplaceAllVoters(with_me), true));
        }
        if let Some(change) = self.leaver(&metrics, &wanted, &voters, &nodes) {
            return Some(change);
        }
        let new = wanted.into_iter().filter(|id| !nodes.contains_key(id));
        self.newcomer(new).await
    }

    /// A manager that has lost its file isn't the member that it was, so that member must go.
    fn forgetful(&self, voters: &BTreeSet<u64>, nodes: &BTreeMap<u64, StoreId>) -> Option<Change> {
        let replaced = self.core.peers.replaced.lock().clone();
        let (id, _) = nodes
            .iter()
            .find(|(id, store)| replaced.get(id).is_some_and(|actual| actual != *store))?;
        tracing::warn!(
            host = format!("{id:016x}"),
            "a manager has lost its file: adding it anew"
        );
        if !voters.contains(id) {
            return Some((ChangeMembers::RemoveNodes(BTreeSet::from([*id])), true));
        }
        let mut rest = voters.clone();
        rest.remove(id);
        let possible = !rest.is_empty() && self.majority_answers(&rest);
        possible.then_some((ChangeMembers::ReplaceAllVoters(rest), false))
    }

    fn caught_up(&self, metrics: &Metrics, id: u64) -> bool {
        let last = metrics.last_log_index.unwrap_or_default();
        matched(metrics, id).is_some_and(|index| index + CAUGHT_UP >= last)
            && self.core.answers(HostId(id))
    }

    /// Whether a majority of `voters` can be reached. If not, a change to them could not be
    /// completed, and would block all others.
    fn majority_answers(&self, voters: &BTreeSet<u64>) -> bool {
        self.core.recent_quorum(voters).holds()
    }

    /// Removes a member that is no longer a manager, once it knows that it has lost its vote or
    /// can't be told.
    fn leaver(
        &mut self,
        metrics: &Metrics,
        wanted: &BTreeSet<u64>,
        voters: &BTreeSet<u64>,
        nodes: &BTreeMap<u64, StoreId>,
    ) -> Option<Change> {
        let changed = metrics.membership_config.log_id().map_or(0, |id| id.index);
        let limit = self.core.timings.call(*self.core.distance.lock());
        self.leaving
            .retain(|id, _| nodes.contains_key(id) && !wanted.contains(id));
        let leavers = nodes.keys().copied();
        let mut leavers = leavers.filter(|id| !wanted.contains(id) && !voters.contains(id));
        let id = leavers.find(|id| {
            let since = *self.leaving.entry(*id).or_insert_with(Instant::now);
            matched(metrics, *id).is_some_and(|index| index >= changed) || since.elapsed() > limit
        })?;
        self.leaving.remove(&id);
        Some((ChangeMembers::RemoveNodes(BTreeSet::from([id])), true))
    }

    /// Adds the first new manager that answers.
    async fn newcomer(&self, new: impl Iterator<Item = u64>) -> Option<Change> {
        for id in new {
            let hello = self.core.call.call(id, StoreId::default(), Request::Hello);
            let distance = self.core.call.round_trip(id);
            let limit = self.core.timings.quorum_window(distance);
            if let Ok(Ok(Response::Hello(store))) = timeout(limit, hello).await {
                self.core.peers.replaced.lock().remove(&id);
                return Some((ChangeMembers::AddNodes(BTreeMap::from([(id, store)])), true));
            }
        }
        None
    }
}

/// The index of the last entry that a member is known to have.
fn matched(metrics: &Metrics, id: u64) -> Option<u64> {
    let last = metrics.replication.as_ref()?.get(&id)?;
    last.map(|entry| entry.index)
}
