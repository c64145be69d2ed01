//! What a host keeps beside its copy of the cluster state, so that managers can recover from it.

use overlay_core::cluster_state::{
    MAX_REMOVED, Removals, Signature, StateId, StateUpdate, Version, Witness,
};
use overlay_core::model::HostId;

use super::ClusterView;

impl ClusterView {
    /// Restores what was saved with the state that the view was created with.
    pub fn resume(&mut self, signature: Option<Signature>, removed: &[HostId]) {
        self.signature = signature;
        removed.iter().for_each(|host| self.note_removed(*host));
    }

    /// Restores what [`ClusterView::removals`] has returned in an earlier process.
    pub fn resume_removals(&mut self, removals: Removals) {
        self.removals.extend(removals);
    }

    /// The identity of [`ClusterView::state`].
    pub fn state_id(&self) -> StateId {
        StateId {
            version: self.state.version(),
            signature: self.signature,
        }
    }

    /// What a saved copy `have` of this view's state needs to become current.
    pub fn state_since(&self, have: StateId) -> StateUpdate {
        // A first signature comes with a snapshot, which may differ even if its version doesn't.
        let is_replaced = have.signature.is_none() && self.signature.is_some()
            || have.version == self.state.version() && have != self.state_id();
        match is_replaced {
            true => StateUpdate::Snapshot((*self.state).clone()),
            false => self.history.since(&self.state, have.version),
        }
    }

    /// How the state has changed since this view had version `have`.
    pub fn changes_since(&self, have: Version) -> StateUpdate {
        self.history.since(&self.state, have)
    }

    /// The latest hosts that this one has seen being removed, oldest first.
    pub fn removed(&self) -> impl Iterator<Item = HostId> {
        self.removed.iter().copied()
    }

    /// The latest networks, services and policies that this host has seen being removed.
    pub fn removals(&self) -> &Removals {
        &self.removals
    }

    /// What this host tells a manager that recovers the cluster.
    pub fn witness(&self) -> Witness {
        let mut witness = Witness {
            state: self.state_id(),
            removed: self.removed().collect(),
            removals: self.removals.clone(),
            ..Witness::default()
        };
        for endpoint in self.own.networks().flat_map(|vni| self.own.endpoints(vni)) {
            witness.add_endpoint(&self.state, endpoint);
        }
        witness
    }

    pub(super) fn note_removed(&mut self, host: HostId) {
        if self.removed.len() == MAX_REMOVED {
            self.removed.pop_front();
        }
        self.removed.push_back(host);
    }
}
