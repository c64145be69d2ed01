//! The merge rule of all recoveries: a pure function of the manager's state and a [`Survey`].
//!
//! - Networks, services, policies and leases are kept if any state has them. The exceptions are what a later
//!   state of the same history has [removed], and what was deleted after an earlier recovery had seen it.
//! - Hosts are kept too, unless they were removed.
//! - Of two things that exclude each other, the one with the higher [`Rank`] stays: first of all,
//!   the one with running containers.

mod hosts;
mod leases;
mod networks;
mod policies;
mod removed;
mod services;
mod waiting;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::StateMachine;
use crate::cluster_state::lineage::Object;
use crate::cluster_state::pool::Pool;
use crate::cluster_state::{
    Change, ClusterState, OffsetRange, OffsetSet, Relation, StateCopy, Survey, Trust, Witness,
};
use crate::format::fingerprint;
use crate::model::{HostId, Vni};

/// What a merge has done, one line for each thing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MergeReport {
    /// What only other hosts knew.
    pub taken_in: Vec<String>,
    /// What the manager has and the hosts' later state lacks, if that state may be of another history.
    pub brought_back: Vec<String>,
    /// What was dropped or altered, and why.
    pub dropped: Vec<String>,
}

/// The result of a merge.
pub(super) struct Merged<'a> {
    pub state: ClusterState,
    /// The changes from the manager's state to `state`.
    pub changes: Vec<Change>,
    /// The copies that were merged, each with whether it was fully trusted.
    pub copies: Vec<(&'a ClusterState, bool)>,
    pub report: MergeReport,
}

/// One of the states to merge.
struct Source<'a> {
    state: &'a ClusterState,
    /// `None` for the manager's own state.
    trust: Option<Trust>,
    /// Whether it is of an epoch that an earlier recovery has ended.
    missed: bool,
    /// The hosts that run with this state.
    witnesses: Vec<(HostId, &'a Witness)>,
}

/// Decides between two things that exclude each other. Fields compare in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_containers: bool,
    /// False if only [`Trust::Member`] speaks for it.
    trusted: bool,
    epoch: u64,
    containers: u64,
    index: u64,
}

/// A merge in progress.
pub(super) struct Merger<'a> {
    machine: &'a StateMachine,
    survey: &'a Survey,
    /// The latest first. Includes the manager's own state.
    sources: Vec<Source<'a>>,
    /// The manager that takes over.
    leader: Option<HostId>,
    /// The managers after a takeover.
    managers: BTreeSet<HostId>,
    /// The fingerprints of the objects that stay removed.
    removed: BTreeSet<u64>,
    state: ClusterState,
    changes: Vec<Change>,
    report: MergeReport,
}

impl<'a> Merger<'a> {
    /// Prepares to merge the credible copies whose relation to `machine` is `wanted`.
    pub fn new(
        machine: &'a StateMachine,
        survey: &'a Survey,
        wanted: impl Fn(Relation) -> bool,
    ) -> Merger<'a> {
        let witnesses = |is_of: &dyn Fn(&Witness) -> bool| {
            let all = survey.witnesses.iter().map(|(id, witness)| (*id, witness));
            all.filter(|(_, witness)| is_of(witness)).collect()
        };
        let mut copies: Vec<&StateCopy> = survey.copies.iter().collect();
        copies.retain(|copy| wanted(relation(machine, copy)) && machine.believes(copy));
        copies.sort_by_key(|copy| copy.id);
        copies.dedup_by_key(|copy| copy.id);
        let is_own = |id| {
            machine.relation(id) == Relation::Ancestor && copies.iter().all(|copy| copy.id != id)
        };
        let mut sources = vec![Source {
            state: &machine.state,
            trust: None,
            missed: false,
            witnesses: witnesses(&|witness| is_own(witness.state)),
        }];
        sources.extend(copies.into_iter().map(|copy| Source {
            state: &copy.state,
            trust: Some(copy.trust),
            missed: machine.relation(copy.id) == Relation::Missed,
            witnesses: witnesses(&|witness| witness.state == copy.id),
        }));
        sources.sort_by_key(|source| Reverse((source.is_trusted(), source.state.version)));
        Merger {
            machine,
            survey,
            sources,
            leader: None,
            managers: BTreeSet::new(),
            removed: BTreeSet::new(),
            state: machine.state.clone(),
            changes: Vec::new(),
            report: MergeReport::default(),
        }
    }

    /// The latest state of `epoch`, or else the manager's own.
    pub fn latest_in(&self, epoch: u64) -> &'a ClusterState {
        let mut states = self.sources.iter().map(|source| source.state);
        let latest = states.find(|state| state.version.epoch == epoch);
        latest.unwrap_or(&self.machine.state)
    }

    /// Merges all sources. Each step depends on the results of the earlier ones.
    pub fn run(mut self) -> Merged<'a> {
        self.merge_nat_traversal();
        self.merge_hosts();
        self.drop_removed();
        self.merge_networks();
        self.merge_encryption();
        let services = self.choose_services();
        let services = self.merge_leases(services);
        self.add_services(services);
        self.merge_policies();
        self.merge_waiting();
        let copies = self.sources.iter().filter(|source| source.trust.is_some());
        Merged {
            copies: copies.map(|it| (it.state, it.is_trusted())).collect(),
            state: self.state,
            changes: self.changes,
            report: self.report,
        }
    }

    fn apply(&mut self, change: Change) {
        self.state.change(&change);
        self.changes.push(change);
    }

    /// The pool that `state` has for `vni`, if the merged state has the same network there.
    fn same_pool<'s>(&self, state: &'s ClusterState, vni: Vni) -> Option<&'s Pool> {
        let (merged, pool) = (self.state.pools.get(&vni)?, state.pools.get(&vni)?);
        (merged.id == pool.id).then_some(pool)
    }

    /// The rank of something in the network `vni`. `has` says whether a state includes it.
    fn rank(&self, vni: Vni, has: impl Fn(&ClusterState) -> bool) -> Rank {
        let mut rank = Rank::default();
        for source in self.sources.iter().filter(|source| has(source.state)) {
            let containers = source.containers(vni);
            rank.has_containers |= containers > 0;
            if source.is_trusted() || !rank.trusted {
                let version = source.state.version;
                (rank.epoch, rank.index) =
                    (rank.epoch, rank.index).max((version.epoch, version.index));
                rank.containers += containers;
            }
            rank.trusted |= source.is_trusted();
        }
        rank
    }

    /// Whether `object` stays removed, or was deleted after a recovery had seen it, unknown to `source`. In the latter
    /// case, it comes back with its network all the same.
    fn was_deleted(&self, source: &Source<'_>, vni: Vni, object: &Object<'_>) -> bool {
        let lineage = &self.machine.lineage;
        self.stays_removed(object)
            || source.missed
                && self.same_pool(&self.machine.state, vni).is_some()
                && lineage.has_seen(source.state.version.epoch, object)
    }

    fn stays_removed(&self, object: &Object<'_>) -> bool {
        self.removed.contains(&fingerprint(object))
    }

    /// Whether there is a later state than the manager's own, and none of them `has` something.
    fn is_brought_back(&self, has: impl Fn(&ClusterState) -> bool) -> bool {
        let later = || self.sources.iter().take_while(|it| it.trust.is_some());
        later().next().is_some() && !later().any(|source| has(source.state))
    }
}

/// The version of an unsigned copy may have been used again, so the operator's word overrides it.
fn relation(machine: &StateMachine, copy: &StateCopy) -> Relation {
    let is_vouched_for = copy.trust == Trust::Operator && !machine.has_signed(copy.id);
    match machine.relation(copy.id) {
        Relation::Ancestor if is_vouched_for => Relation::Diverged,
        relation => relation,
    }
}

impl Source<'_> {
    fn is_trusted(&self) -> bool {
        !matches!(self.trust, Some(Trust::Member(_)))
    }

    /// The number of containers that run with this state in the network `vni`.
    fn containers(&self, vni: Vni) -> u64 {
        let of_host = |(host, witness): &(HostId, &Witness)| {
            let usage = witness.usage.get(&vni);
            let leased = usage.map(|usage| self.leased(*host, vni, &usage.containers));
            leased.into_iter().flatten().map(OffsetRange::count).sum()
        };
        self.witnesses
            .iter()
            .map(of_host)
            .fold(0, u64::saturating_add)
    }

    /// The part of `offsets` that this state grants to `host`.
    fn leased(&self, host: HostId, vni: Vni, offsets: &OffsetSet) -> Vec<OffsetRange> {
        let granted = self.state.granted(host, vni).into_iter();
        granted.flat_map(|range| offsets.within(range)).collect()
    }
}
