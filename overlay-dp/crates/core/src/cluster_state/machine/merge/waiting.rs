//! Merges the policies that wait for a network. For each name, the latest trusted state that has some counts.

use std::collections::BTreeMap;

use super::Merger;
use crate::cluster_state::lineage::Object;
use crate::cluster_state::machine::policies::change_default;
use crate::cluster_state::{Change, MAX_POLICIES, WaitingPolicies};
use crate::format::Only;

impl<'a> Merger<'a> {
    /// Runs last, because the networks' own policies take precedence for names and room.
    pub(super) fn merge_waiting(&mut self) {
        for (name, waiting) in self.waiting_candidates() {
            let is_own = self.machine.state.waiting.get(name) == Some(waiting);
            let has_network = self.state.find_network(name).is_some();
            let is_free = |policy: &String| self.state.policy(policy).is_none();
            let is_in_place = self.state.waiting.get(name) == Some(waiting);
            if is_in_place && !has_network && waiting.policies.keys().all(is_free) {
                continue;
            }
            if self.state.waiting.contains_key(name) {
                self.apply(Change::Waiting(name.clone(), None, Only));
            }
            if !is_own {
                self.report.taken_in.push(describe(name));
            }
            let kept = self.without_conflicts(name, waiting);
            let mut changes = Vec::new();
            if let Some(network) = self.state.find_network(name) {
                let default = kept.default.max(self.state.default_action(network.vni));
                change_default(&self.state, network.vni, default, &mut changes);
                changes.extend(kept.for_network(network).map(Change::PolicySet));
            } else if !kept.is_empty() {
                changes.push(Change::Waiting(name.clone(), Some(kept), Only));
            }
            changes.into_iter().for_each(|change| self.apply(change));
        }
    }

    fn waiting_candidates(&self) -> BTreeMap<&'a String, &'a WaitingPolicies> {
        let mut latest = BTreeMap::new();
        for source in self.sources.iter().filter(|source| source.is_trusted()) {
            let (lineage, epoch) = (&self.machine.lineage, source.state.version.epoch);
            for (name, waiting) in source.state.waiting() {
                let object = Object::Waiting(name, waiting);
                let was_deleted = source.missed && lineage.has_seen(epoch, &object);
                if !was_deleted && !self.stays_removed(&object) {
                    latest.entry(name).or_insert(waiting);
                }
            }
        }
        latest
    }

    /// Leaves out the policies whose name is taken, or for which there is no room.
    fn without_conflicts(&mut self, network: &str, waiting: &WaitingPolicies) -> WaitingPolicies {
        let (state, mut kept) = (&self.state, waiting.clone());
        let vni = state.find_network(network).map(|network| network.vni);
        let mut room = MAX_POLICIES.saturating_sub(state.policy_count());
        kept.policies.retain(|name, rule| {
            let reason = match state.policy(name) {
                Some(active) if Some(active.vni) == vni && active.rule == *rule => return false,
                None if state.waiting_with(name).is_none() => {
                    if let Some(left) = room.checked_sub(1) {
                        room = left;
                        return true;
                    }
                    "the policy limit is reached"
                }
                _ => "another policy has its name",
            };
            let line = format!("policy {name} on {network}: {reason}");
            self.report.dropped.push(line);
            false
        });
        kept
    }
}

/// Names the policies that wait for a network, in a report.
pub(super) fn describe(network: &str) -> String {
    format!("policies that wait for network {}", network.escape_debug())
}
