//! Merges the networks. Two of them conflict if they share a name, a VNI or addresses.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::{Merger, Rank, Source};
use crate::cluster_state::lineage::Object;
use crate::cluster_state::machine::networks;
use crate::cluster_state::pool::Pool;
use crate::cluster_state::{Change, ClusterState, FIRST_VNI, Refusal};
use crate::format::Only;
use crate::model::{Encryption, Network, Vni, overlap};

impl<'a> Merger<'a> {
    pub(super) fn merge_networks(&mut self) {
        for (rank, state, pool) in self.missing_networks() {
            self.add_network(rank, state, pool);
        }
        for vni in Vec::from_iter(self.state.pools.keys().copied()) {
            self.merge_settings(vni);
            self.merge_ingress(vni);
            self.merge_audit(vni);
        }
        for pool in self.machine.state.pools.values() {
            if has(&self.state, pool) && self.is_brought_back(|state| has(state, pool)) {
                self.report.brought_back.push(describe(&pool.network));
            }
        }
    }

    /// The networks that only copies have, the highest rank first.
    fn missing_networks(&self) -> Vec<(Rank, &'a ClusterState, &'a Pool)> {
        let mut seen: BTreeSet<_> = self.state.pools.values().map(|pool| pool.id).collect();
        let mut missing = Vec::new();
        for source in &self.sources {
            for pool in source.state.pools.values() {
                if !seen.contains(&pool.id) && !self.stays_deleted(source, pool) {
                    seen.insert(pool.id);
                    missing.push((self.rank_of_network(pool), source.state, pool));
                }
            }
        }
        missing.sort_by_key(|(rank, ..)| Reverse(*rank));
        missing
    }

    /// A network that was deleted after a recovery only comes back if containers run in it.
    fn stays_deleted(&self, source: &Source<'_>, pool: &Pool) -> bool {
        let (lineage, epoch) = (&self.machine.lineage, source.state.version.epoch);
        let object = Object::Network(pool.id);
        self.stays_removed(&object)
            || source.missed
                && lineage.has_seen(epoch, &object)
                && source.containers(pool.network.vni) == 0
    }

    pub(super) fn rank_of_network(&self, pool: &Pool) -> Rank {
        self.rank(pool.network.vni, |state| has(state, pool))
    }

    fn add_network(&mut self, rank: Rank, source: &ClusterState, pool: &Pool) {
        let (network, what) = (&pool.network, describe(&pool.network));
        let rivals = self.state.pools.values();
        let rivals: Vec<&Pool> = rivals.filter(|it| conflict(&it.network, network)).collect();
        if let Some(winner) = rivals.iter().find(|it| self.rank_of_network(it) >= rank) {
            let line = lost(network, rank, &winner.network);
            return self.report.dropped.push(line);
        }
        let (mut changes, mut lines) = (Vec::new(), Vec::new());
        for rival in rivals {
            changes.extend(removal(&self.state, rival.network.vni));
            lines.push(lost(&rival.network, self.rank_of_network(rival), network));
        }
        match self.plan_network(&changes, source, pool) {
            Ok(change) => changes.push(change),
            Err(refusal) => return self.report.dropped.push(format!("{what}: {refusal}")),
        }
        changes.into_iter().for_each(|change| self.apply(change));
        self.report.dropped.extend(lines);
        self.report.taken_in.push(what);
    }

    /// Checks a network as if it were created after `removals`.
    fn plan_network(
        &self,
        removals: &[Change],
        source: &ClusterState,
        pool: &Pool,
    ) -> Result<Change, Refusal> {
        let cleared = (!removals.is_empty()).then(|| {
            let mut state = self.state.clone();
            removals.iter().for_each(|change| state.change(change));
            state
        });
        let state = cleared.as_ref().unwrap_or(&self.state);
        let vni = pool.network.vni;
        let mut spec = source.spec_of(vni).ok_or(Refusal::NoVni(vni))?;
        // The default is merged with the policies.
        spec.policy_default = Default::default();
        // Its identity depends on how it was created. A switch follows with the settings.
        spec.encrypted = pool.network.original().encrypted;
        let (network, pool) = networks::plan(state, &spec, &[], [0; 6], FIRST_VNI)?;
        Ok(Change::NetworkSet { network, pool })
    }

    /// The latest trusted state that has switched a network's ingress counts.
    fn merge_ingress(&mut self, vni: Vni) {
        let trusted = self.sources.iter().filter(|source| source.is_trusted());
        let mut with_it = trusted.filter(|source| self.same_pool(source.state, vni).is_some());
        let latest = with_it.find_map(|source| source.state.ingress.get(&vni).copied());
        if let Some(ingress) = latest.filter(|it| self.state.ingress(vni) != Some(*it)) {
            self.apply(Change::NetworkIngress(vni, ingress, Only));
        }
    }

    /// A network's default is audit mode if the latest trusted state with the network says so.
    fn merge_audit(&mut self, vni: Vni) {
        let mut trusted = self.sources.iter().filter(|source| source.is_trusted());
        let latest = trusted.find(|source| self.same_pool(source.state, vni).is_some());
        let audit = latest.map(|source| source.state.auditing.contains(&vni));
        if let Some(audit) = audit.filter(|it| self.state.auditing.contains(&vni) != *it) {
            self.apply(Change::PolicyAudit(vni, audit, Only));
        }
    }

    /// A network denies by default, is encrypted, and is in every Docker, if any state says so.
    fn merge_settings(&mut self, vni: Vni) {
        let (mut everywhere, mut deny, mut to) = (false, false, Encryption::Off);
        for source in &self.sources {
            let Some(pool) = self.same_pool(source.state, vni) else {
                continue;
            };
            to = to.max(pool.network.encryption());
            everywhere |= source.state.is_everywhere(vni);
            deny |= source.state.denies(vni)
                && !self.was_deleted(source, vni, &Object::DefaultDeny(pool.id));
        }
        if let Some(network) = self.state.network(vni).filter(|it| it.encryption() < to) {
            let what = format!("encryption of network {}", network.name);
            self.report.taken_in.push(what);
            let since = Only;
            self.apply(Change::NetworkSwitched { vni, to, since });
        }
        if everywhere && !self.state.is_everywhere(vni) {
            self.apply(Change::NetworkEverywhere(vni));
        }
        let (true, Some(network)) = (deny, self.state.network(vni)) else {
            return;
        };
        let what = describe_default(network);
        if !self.state.denies(vni) {
            self.report.taken_in.push(what);
            self.apply(Change::PolicyDefault { vni, deny });
        } else if self.is_brought_back(|it| self.same_pool(it, vni).is_some() && it.denies(vni)) {
            self.report.brought_back.push(what);
        }
    }
}

/// The changes that remove a network with its services.
pub(super) fn removal(state: &ClusterState, vni: Vni) -> Vec<Change> {
    let services = state.services().filter(|service| service.vni == vni);
    let changes = services.map(|service| Change::ServiceGone(service.name.clone()));
    changes.chain([Change::NetworkGone(vni)]).collect()
}

pub(super) fn has(state: &ClusterState, pool: &Pool) -> bool {
    let own = state.pools.get(&pool.network.vni);
    own.is_some_and(|own| own.id == pool.id)
}

fn conflict(one: &Network, other: &Network) -> bool {
    let overlaps = |subnet| other.subnets().any(|it| overlap(it.subnet, subnet));
    one.vni == other.vni || one.name == other.name || one.subnets().any(|it| overlaps(it.subnet))
}

pub(super) fn describe_default(network: &Network) -> String {
    format!("default deny of network {}", network.name)
}

pub(super) fn describe(network: &Network) -> String {
    let name = network.name.escape_debug();
    format!("network {name} (VNI {}, {})", network.vni, network.subnet)
}

fn lost(loser: &Network, rank: Rank, winner: &Network) -> String {
    let containers = match rank.containers {
        0 => String::new(),
        count => format!("; containers that are detached from it: {count}"),
    };
    format!(
        "{}, with its services and policies: conflicts with {}{containers}",
        describe(loser),
        describe(winner)
    )
}
