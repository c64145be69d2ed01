//! The objects that a host has seen being removed. They show a recovering manager what it must not bring back.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::lineage::{Object, objects_of};
use super::{Change, ClusterState, StateUpdate, Version};
use crate::format::fingerprint;

/// The maximum number of removals that a host remembers.
const MAX_REMOVALS: usize = 1024;

/// The fingerprints of removed objects, oldest first. Each has the first version that the host has seen without it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removals(VecDeque<(u64, Version)>);

impl Removals {
    /// What an update removes from `state`. Call this before it is applied.
    pub fn of_update(state: &ClusterState, update: &StateUpdate) -> Removals {
        match update {
            StateUpdate::Nothing => Removals::default(),
            StateUpdate::Changes {
                version, changes, ..
            } => Removals::of_changes(state, *version, changes),
            StateUpdate::Snapshot(next) => Removals::between(state, next),
        }
    }

    /// What the changes that lead to `version` remove from `state`. Call this before they are applied.
    pub fn of_changes(state: &ClusterState, version: Version, changes: &[Change]) -> Removals {
        let removed = changes
            .iter()
            .filter_map(|change| removed_by(state, change));
        let entries = removed.map(|object| (fingerprint(&object), version));
        Removals(entries.collect())
    }

    /// What `before` has, and `after` lacks.
    pub fn between(before: &ClusterState, after: &ClusterState) -> Removals {
        let mut removed = objects_of(before);
        if !removed.is_empty() {
            removed = &removed - &objects_of(after);
        }
        let entries = removed.into_iter().map(|object| (object, after.version));
        Removals(entries.collect())
    }

    /// Adds later removals, and forgets the oldest ones if there are too many.
    pub fn extend(&mut self, later: Removals) {
        self.0.extend(later.0);
        self.0.drain(..self.0.len().saturating_sub(MAX_REMOVALS));
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The version of the latest removal of the object with this fingerprint.
    pub(super) fn version_of(&self, object: u64) -> Option<Version> {
        let mut latest = self.0.iter().rev().take(MAX_REMOVALS);
        latest.find_map(|(removed, version)| (*removed == object).then_some(*version))
    }
}

/// The object of `state` that a change removes. What goes with its network is left out.
fn removed_by<'a>(state: &'a ClusterState, change: &Change) -> Option<Object<'a>> {
    let id = |vni| Some(state.pools.get(vni)?.id);
    Some(match change {
        Change::NetworkGone(vni) => Object::Network(id(vni)?),
        Change::PolicyDefault { vni, deny: false } => Object::DefaultDeny(id(vni)?),
        Change::ServiceGone(name) => {
            let service = state.service(name)?;
            Object::Service(id(&service.vni)?, service)
        }
        Change::PolicyGone(name) => {
            let policy = state.policy(name)?;
            Object::Policy(id(&policy.vni)?, policy)
        }
        Change::Waiting(name, ..) => {
            let (name, waiting) = state.waiting.get_key_value(name)?;
            Object::Waiting(name, waiting)
        }
        _ => return None,
    })
}
