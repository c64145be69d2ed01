//! The history of the managers' state: which other states it includes.
//!
//! The [`Trail`] covers the current epoch and is only in memory, so that the managers' store stays
//! readable for release 0.2.0. The [`Lineage`] covers the epochs that a recovery has ended, and is
//! stored.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::signer::Signer;
use super::{Change, ClusterState, Secrets, StateId, Version, WaitingPolicies};
use crate::format::fingerprint;
use crate::model::{HostId, NetworkId, Service};
use crate::policy::Policy;

/// The maximum number of states in the trail. Older versions are assumed to be ancestors.
const MAX_TRAIL: usize = 16_384;
/// The maximum number of ended epochs. Older ones are assumed to be ancestors.
const MAX_EPOCHS: usize = 16;

/// How a host's state relates to the managers'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The managers' state is the same, or includes it.
    Ancestor,
    /// It is of an epoch that a recovery has ended, and later than all that the recovery took in.
    Missed,
    /// It is later than the managers' state, or of another history.
    Diverged,
}

/// The latest states of the current epoch.
#[derive(Clone, Debug)]
pub(super) struct Trail {
    pub signer: Signer,
    pub current: StateId,
    /// The states before the current one, oldest first.
    earlier: VecDeque<StateId>,
    /// The members that have joined since the trail began.
    pub joined: BTreeSet<HostId>,
}

impl Trail {
    /// A trail that begins at `state`.
    pub fn new(secrets: &Secrets, state: &ClusterState) -> Trail {
        let signer = Signer::new(secrets, state);
        Trail {
            current: signer.sign(state.version),
            signer,
            earlier: VecDeque::new(),
            joined: BTreeSet::new(),
        }
    }

    /// Applies changes to the current state, and signs the result as `version`.
    pub fn apply(&mut self, state: &mut ClusterState, version: Version, changes: &[Change]) {
        for change in changes {
            match change {
                Change::HostSet(host) if state.host(host.id).is_none() => {
                    self.joined.insert(host.id);
                }
                Change::HostGone(id) => _ = self.joined.remove(id),
                _ => {}
            }
            self.signer.apply(state, change);
        }
        state.version = version;
        if self.earlier.len() == MAX_TRAIL {
            self.earlier.pop_front();
        }
        self.earlier.push_back(self.current);
        self.current = self.signer.sign(version);
    }

    /// The earlier states from `version` on.
    pub fn since(&self, version: Version) -> impl Iterator<Item = StateId> {
        let start = self.earlier.partition_point(|id| id.version < version);
        self.earlier.range(start..).copied()
    }

    /// Whether `id` is on the trail. Without a signature, only its version counts.
    pub fn contains(&self, id: StateId) -> bool {
        matches(self.since(id.version).next().unwrap_or(self.current), id)
    }

    /// The version at which the trail begins.
    pub fn start(&self) -> Version {
        self.earlier.front().unwrap_or(&self.current).version
    }
}

/// What earlier recoveries have taken in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lineage {
    epochs: BTreeMap<u64, EndedEpoch>,
    /// All hosts of those states, and those that the recovering managers had seen being removed. One
    /// that is no member now was removed.
    pub hosts: BTreeSet<HostId>,
    /// Unsigned states that the operator has chosen to discard.
    pub discarded: BTreeSet<Version>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct EndedEpoch {
    /// Versions below this index are ancestors.
    known_below: u64,
    /// So are these later states: above all, those through which the recovering manager had passed.
    trail: BTreeSet<StateId>,
    /// The fingerprints of the [`Object`]s that were seen. One that is missing now was deleted on
    /// purpose, so a returning host must not bring it back.
    objects: BTreeSet<u64>,
}

/// What the managers remember of a copy that they have merged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absorbed {
    version: Version,
    /// Whether lower versions of its epoch count as its ancestors.
    covers_earlier: bool,
    objects: BTreeSet<u64>,
    hosts: BTreeSet<HostId>,
}

/// Something that users create and delete. Its fingerprint is stored, so variants may only be
/// appended.
#[derive(Serialize)]
pub(super) enum Object<'a> {
    Network(NetworkId),
    DefaultDeny(NetworkId),
    Service(NetworkId, &'a Service),
    Policy(NetworkId, &'a Policy),
    Waiting(&'a str, &'a WaitingPolicies),
}

impl Lineage {
    /// How a state of an earlier epoch relates to the current one.
    pub fn relation(&self, id: StateId) -> Relation {
        let version = id.version;
        let Some(epoch) = self.epochs.get(&version.epoch) else {
            let is_older = self.epochs.range(..version.epoch).next().is_none();
            return match is_older || self.is_discarded(id) {
                true => Relation::Ancestor,
                false => Relation::Diverged,
            };
        };
        let own = epoch.trail.range(StateId::from(version)..);
        let mut own = own.take_while(|own| own.version == version);
        let is_known = version.index < epoch.known_below || own.any(|own| matches(*own, id));
        match is_known || self.is_discarded(id) {
            true => Relation::Ancestor,
            false => Relation::Missed,
        }
    }

    /// Whether a recovery has seen `object` in a state of `epoch`.
    pub fn has_seen(&self, epoch: u64, object: &Object<'_>) -> bool {
        let epoch = self.epochs.get(&epoch);
        epoch.is_some_and(|epoch| epoch.objects.contains(&fingerprint(object)))
    }

    /// What [`Lineage::absorb`] needs to record a copy. One that isn't trusted says nothing about
    /// other hosts or their states.
    pub fn summary(&self, state: &ClusterState, is_trusted: bool) -> Absorbed {
        let hosts = state.hosts.keys();
        let hosts = hosts.filter(|id| is_trusted && !self.hosts.contains(id));
        let mut objects = objects_of(state);
        if let Some(epoch) = self.epochs.get(&state.version.epoch) {
            objects.retain(|object| !epoch.objects.contains(object));
        }
        Absorbed {
            version: state.version,
            covers_earlier: is_trusted,
            objects,
            hosts: hosts.copied().collect(),
        }
    }

    /// Records that a copy was merged.
    pub fn absorb(&mut self, copy: &Absorbed) {
        let version = copy.version;
        if copy.covers_earlier {
            self.record(copy, version.index.saturating_add(1));
        } else {
            self.end_epoch(version.epoch).trail.insert(version.into());
            self.record(copy, 0);
        }
    }

    /// Ends the epoch of the manager's own state. Another history may have used the versions on the
    /// trail as well, so these are recorded one by one.
    pub fn end_own_epoch(&mut self, state: &ClusterState, trail: &Trail) {
        let start = trail.start();
        let epoch = self.end_epoch(start.epoch);
        epoch.trail.extend(trail.since(start));
        epoch.trail.insert(trail.current);
        self.record(&self.summary(state, true), start.index);
    }

    /// Ends an epoch of which no copy is at hand. Copies are merged when they turn up.
    pub fn await_epoch(&mut self, epoch: u64) {
        self.end_epoch(epoch);
    }

    fn record(&mut self, copy: &Absorbed, known_below: u64) {
        self.hosts.extend(&copy.hosts);
        let epoch = self.end_epoch(copy.version.epoch);
        epoch.objects.extend(&copy.objects);
        epoch.known_below = epoch.known_below.max(known_below);
        epoch.trail.retain(|id| id.version.index >= known_below);
    }

    fn end_epoch(&mut self, epoch: u64) -> &mut EndedEpoch {
        if self.epochs.len() >= MAX_EPOCHS && !self.epochs.contains_key(&epoch) {
            self.epochs.pop_first();
        }
        self.epochs.entry(epoch).or_default()
    }

    fn is_discarded(&self, id: StateId) -> bool {
        id.signature.is_none() && self.discarded.contains(&id.version)
    }
}

/// Whether `other` is the signed state `own`, as far as `other` can show.
fn matches(own: StateId, other: StateId) -> bool {
    own == other || other == StateId::from(own.version)
}

/// The fingerprints of a state's objects.
pub(super) fn objects_of(state: &ClusterState) -> BTreeSet<u64> {
    objects(state).map(|object| fingerprint(&object)).collect()
}

/// A state's objects.
pub(super) fn objects(state: &ClusterState) -> impl Iterator<Item = Object<'_>> {
    let id = |vni| state.pools.get(vni).map(|pool| pool.id);
    let networks = state.pools.values().map(|pool| Object::Network(pool.id));
    let denying = state.denying.iter().filter_map(id).map(Object::DefaultDeny);
    let services = state.services();
    let services = services.filter_map(move |it| Some(Object::Service(id(&it.vni)?, it)));
    let policies = state.policies();
    let policies = policies.filter_map(move |it| Some(Object::Policy(id(&it.vni)?, it)));
    let waiting = state.waiting().map(|(name, it)| Object::Waiting(name, it));
    let all = networks.chain(denying).chain(services).chain(policies);
    all.chain(waiting)
}
