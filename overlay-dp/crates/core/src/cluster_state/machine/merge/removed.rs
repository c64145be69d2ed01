//! What a later state of the same history has removed stays removed.
//!
//! A state that lacks an object may also be of another history, which has never had it. So it only counts if it
//! must descend from the state with the object, or if one of its hosts has seen the removal. Only the latter
//! counts where a removal would open a network.

use std::collections::BTreeSet;

use super::{Merger, Source, networks, waiting};
use crate::cluster_state::lineage::{Object, objects, objects_of};
use crate::cluster_state::{Change, ClusterState, Relation, Version};
use crate::format::{Only, fingerprint};
use crate::model::NetworkId;
use crate::policy::{DefaultAction, Policy, PolicyAction, Selector};

/// A source, with the fingerprints of its objects.
type Contents<'s, 'a> = (&'s Source<'a>, BTreeSet<u64>);

impl Merger<'_> {
    /// Finds the objects that stay removed, and takes them out of the manager's own state.
    pub(super) fn drop_removed(&mut self) {
        self.removed = self.find_removed();
        // A network's other objects go with it.
        let (networks, others): (Vec<_>, Vec<_>) = objects(&self.machine.state)
            .filter(|object| self.removed.contains(&fingerprint(object)))
            .partition(|object| matches!(object, Object::Network(_)));
        for object in others.into_iter().chain(networks) {
            if let Some((what, changes)) = self.removal(&object) {
                self.report.dropped.push(format!("{what}: it was removed"));
                changes.into_iter().for_each(|change| self.apply(change));
            }
        }
    }

    /// The fingerprints of the objects for which each state that has them is superseded by one without.
    fn find_removed(&self) -> BTreeSet<u64> {
        let sources = self.sources.iter();
        let all = Vec::from_iter(sources.map(|source| (source, objects_of(source.state))));
        let (mut removed, mut kept) = (BTreeSet::new(), BTreeSet::new());
        for (holder, _) in &all {
            for object in objects(holder.state) {
                let key = fingerprint(&object);
                let has_removed = |later: &Contents<'_, '_>| {
                    !later.1.contains(&key) && self.has_removed(later, holder, &object)
                };
                if all.iter().any(has_removed) && !self.is_used(holder.state, &object) {
                    removed.insert(key);
                } else {
                    kept.insert(key);
                }
            }
        }
        &removed - &kept
    }

    /// Whether a state that lacks an object of `holder` has removed it.
    fn has_removed(
        &self,
        (later, contents): &Contents<'_, '_>,
        holder: &Source<'_>,
        object: &Object<'_>,
    ) -> bool {
        let has_network = |id: &NetworkId| contents.contains(&fingerprint(&Object::Network(*id)));
        let is_gone = match object {
            Object::Network(_) | Object::Waiting(..) => true,
            Object::DefaultDeny(id) | Object::Policy(id, _) => has_network(id),
            // Otherwise it was updated or replaced, which the merge of services decides.
            Object::Service(id, service) => {
                has_network(id) && later.state.service(&service.name).is_none()
            }
        };
        if !is_gone || later.trust.is_none() || !later.is_trusted() {
            return false;
        }
        let was_seen = self.has_seen_removal(later, holder, object);
        if would_open(later.state, object) {
            // This takes proof. And a host may return long after the recovery, when nobody expects a network to open.
            return was_seen && !later.missed;
        }
        was_seen || self.must_descend(later, holder)
    }

    /// The manager may have been put back to a snapshot, and have made the changes on its trail after that.
    fn must_descend(&self, later: &Source<'_>, earlier: &Source<'_>) -> bool {
        let (after, before) = (later.state.version, earlier.state.version);
        let may_have_forked = earlier.trust.is_none() && self.machine.trail.start() != before;
        after.epoch == before.epoch && after.index > before.index && !may_have_forked
    }

    /// Whether a host with the state `later` has seen a removal that `holder` doesn't include.
    fn has_seen_removal(
        &self,
        later: &Source<'_>,
        holder: &Source<'_>,
        object: &Object<'_>,
    ) -> bool {
        let is_unknown = |version: Version| match holder.trust {
            Some(_) => version > holder.state.version,
            None => match self.machine.relation(version.into()) {
                Relation::Ancestor => false,
                Relation::Missed => self.machine.lineage.has_seen(version.epoch, object),
                Relation::Diverged => true,
            },
        };
        let (key, witnesses) = (fingerprint(object), later.witnesses.iter());
        witnesses
            .filter_map(|(_, witness)| witness.removals.version_of(key))
            .any(|version| version <= later.state.version && is_unknown(version))
    }

    /// Whether an object is a network in which containers run. Without a takeover, its leases are current, and count
    /// for hosts that haven't answered.
    fn is_used(&self, state: &ClusterState, object: &Object<'_>) -> bool {
        let Object::Network(id) = object else {
            return false;
        };
        let mut pools = state.pools.values().filter(|pool| pool.id == *id);
        pools.any(|pool| {
            let (own, vni) = (&self.machine.state, pool.network.vni);
            let is_leased = networks::has(own, pool) && own.is_in_use(vni);
            self.rank_of_network(pool).has_containers || (self.leader.is_none() && is_leased)
        })
    }

    /// Describes an object of the merged state, and returns the changes that remove it.
    fn removal(&self, object: &Object<'_>) -> Option<(String, Vec<Change>)> {
        let network = |id: &NetworkId| {
            let pool = self.state.pools.values().find(|pool| pool.id == *id);
            pool.map(|pool| &pool.network)
        };
        Some(match object {
            Object::Network(id) => {
                let network = network(id)?;
                let changes = networks::removal(&self.state, network.vni);
                (networks::describe(network), changes)
            }
            Object::DefaultDeny(id) => {
                let network = network(id)?;
                let (vni, deny) = (network.vni, false);
                let change = Change::PolicyDefault { vni, deny };
                (networks::describe_default(network), vec![change])
            }
            Object::Service(_, service) => {
                let change = Change::ServiceGone(service.name.clone());
                (self.describe_service(service), vec![change])
            }
            Object::Policy(_, policy) => {
                let change = Change::PolicyGone(policy.name.clone());
                (self.describe_policy(policy), vec![change])
            }
            Object::Waiting(name, _) => {
                let change = Change::Waiting((*name).to_owned(), None, Only);
                (waiting::describe(name), vec![change])
            }
        })
    }
}

/// Whether `state`, which lacks an object, may admit traffic that the object has kept out.
fn would_open(state: &ClusterState, object: &Object<'_>) -> bool {
    match object {
        Object::Network(_) | Object::Service(..) => false,
        Object::DefaultDeny(_) => true,
        Object::Policy(_, policy) if policy.rule.audit => false,
        Object::Policy(_, Policy { vni, rule, .. }) => {
            // Without its last allow policy, a container is no longer isolated.
            let others = state.policies().filter(|other| {
                other.vni == *vni
                    && [rule.subject(), &Selector::Any].contains(&other.rule.subject())
            });
            let default = state.default_action(*vni);
            rule.action == PolicyAction::Deny
                || default.with_rules(rule.direction, others.map(|other| &other.rule))
                    != DefaultAction::Deny
        }
        // If the state has a network of that name or other policies for it, these take their place.
        Object::Waiting(name, _) => {
            state.find_network(name).is_none() && state.waiting_for(name).is_none()
        }
    }
}
