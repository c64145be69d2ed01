//! Compares the hosts' states with the managers', and starts a new epoch after a disaster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::merge::{MergeReport, Merger};
use super::{StateMachine, vni_after};
use crate::cluster_state::lineage::Trail;
use crate::cluster_state::{
    Command, Grant, History, MAX_REMOVED, Proof, Relation, SignedUpdate, StateCopy, StateId,
    StateUpdate, Survey, Trust, Version, Witness,
};
use crate::format::Only;
use crate::model::{Host, HostId};

/// A host only follows a later epoch than its own. But an unsigned claim must not use up the epochs,
/// which are seconds since 1970.
const MAX_CLAIMED_EPOCH: u64 = 1 << 40;

/// How a manager takes over the cluster.
#[derive(Clone, Debug)]
pub struct Takeover {
    /// The manager. It replaces any other host with the same VTEP.
    pub host: Host,
    /// The lowest epoch to use. If it comes from the clock, two recoveries have different epochs.
    pub epoch: u64,
    /// Whether other managers that have answered keep their role.
    pub keep_managers: bool,
    /// Unsigned states that the operator has chosen to discard.
    pub discard: BTreeSet<Version>,
    /// The epochs of signed states whose hosts haven't answered. They are merged when they do.
    pub awaited: BTreeSet<u64>,
    /// Replaces all join tokens. Workers don't know the tokens, so no host can tell whether one was revoked since the
    /// manager's state.
    pub tokens: Option<NewTokens>,
}

/// The secrets of the two permanent join tokens.
#[derive(Clone)]
pub struct NewTokens {
    /// See [`Secrets::worker_token`](super::Secrets::worker_token).
    pub worker: [u8; 16],
    /// See [`Secrets::manager_token`](super::Secrets::manager_token).
    pub manager: [u8; 16],
}

impl fmt::Debug for NewTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NewTokens(..)")
    }
}

impl Takeover {
    /// Makes `host` the only manager, in the next epoch.
    pub fn by(host: Host) -> Takeover {
        Takeover {
            host,
            epoch: 0,
            keep_managers: false,
            discard: BTreeSet::new(),
            awaited: BTreeSet::new(),
            tokens: None,
        }
    }
}

impl StateMachine {
    /// The identity of the current state.
    pub fn id(&self) -> StateId {
        self.trail.current
    }

    /// Whether managers of this cluster have signed `id`. A worker can't make that up.
    pub fn has_signed(&self, id: StateId) -> bool {
        self.trail.signer.is_authentic(id)
    }

    /// Whether a copy may be merged.
    pub fn believes(&self, copy: &StateCopy) -> bool {
        match copy.trust {
            Trust::Signature => self.trail.signer.verifies(&copy.state, copy.id),
            _ if copy.state.version != copy.id.version => false,
            Trust::Operator => true,
            // A worker must not choose the next epoch.
            Trust::Member(_) => copy.id.version.epoch <= self.state.version.epoch,
        }
    }

    /// How a host's state relates to this one. Without a valid signature, only its version counts.
    pub fn relation(&self, id: StateId) -> Relation {
        if self.trail.contains(id) {
            return Relation::Ancestor;
        }
        let id = match self.has_signed(id) {
            true => id,
            false => StateId::from(id.version),
        };
        if id.version.epoch < self.state.version.epoch {
            self.lineage.relation(id)
        } else if id.version < self.trail.start() || self.trail.contains(id) {
            Relation::Ancestor
        } else {
            Relation::Diverged
        }
    }

    /// What a host with the state `have` needs to become current. Nothing if that would lose
    /// something that the host knows.
    pub fn signed_update_for(&self, have: StateId) -> SignedUpdate {
        if have == self.id() || self.relation(have) != Relation::Ancestor {
            return StateUpdate::Nothing.into();
        }
        let Some(signature) = self.id().signature else {
            return self.since(have.version).into();
        };
        let (update, bases) = match have.signature.is_some() && self.trail.contains(have) {
            true => (
                self.since(have.version),
                self.trail.since(have.version).collect(),
            ),
            // The host's contents are unknown, so no changes can be made for them.
            false => (StateUpdate::Snapshot(self.state.clone()), vec![have]),
        };
        let proof = Some(Proof { bases, signature });
        SignedUpdate { update, proof }
    }

    /// Starts a new epoch with `host` as the only manager, without asking any other host.
    #[must_use]
    pub fn restored(self, host: Host) -> StateMachine {
        self.recovered(Takeover::by(host), &Survey::default()).0
    }

    /// The first state of a new epoch: this one, merged with what the hosts know.
    pub fn recovered(&self, takeover: Takeover, survey: &Survey) -> (StateMachine, MergeReport) {
        let mut merger = Merger::new(self, survey, |relation| relation != Relation::Ancestor);
        let epoch = self.state.version.epoch;
        let mut managers = BTreeSet::from([takeover.host.id]);
        if takeover.keep_managers {
            let named = merger.latest_in(epoch).managers().map(|host| host.id);
            managers.extend(named.filter(|id| survey.witnesses.contains_key(id)));
        }
        let me = takeover.host.id;
        merger.take_over(takeover.host, managers);
        let mut merged = merger.run();

        let mut next = self.clone();
        if let Some(NewTokens { worker, manager }) = takeover.tokens {
            next.secrets.worker_token = worker.to_vec();
            next.secrets.manager_token = manager.to_vec();
            next.secrets.tokens.clear();
            let line = "the join tokens: no host knows whether they were revoked, so 'overlay-dp token \
                        show' has new ones";
            merged.report.dropped.push(line.to_owned());
        }
        next.lineage.end_own_epoch(&self.state, &self.trail);
        // No merged state may name these hosts, but that of a returning host can.
        let is_signed = |id| self.has_signed(id) && self.relation(id) != Relation::Ancestor;
        for (host, witness) in &survey.witnesses {
            if *host == me || is_signed(witness.state) {
                let removed = witness.removed.iter().take(MAX_REMOVED);
                let removed = removed.filter(|id| merged.state.host(**id).is_none());
                next.lineage.hosts.extend(removed);
            }
        }
        let mut latest = epoch;
        for (copy, is_trusted) in merged.copies {
            next.lineage.absorb(&next.lineage.summary(copy, is_trusted));
            next.next_vni = vni_after(next.next_vni, copy);
            latest = latest.max(copy.version.epoch);
        }
        for awaited in takeover.awaited {
            next.lineage.await_epoch(awaited);
            latest = latest.max(awaited);
        }
        let discarded = takeover.discard.iter().map(|version| version.epoch);
        latest = discarded
            .filter(|it| *it <= MAX_CLAIMED_EPOCH)
            .fold(latest, u64::max);
        next.lineage.discarded.extend(takeover.discard);
        next.state = merged.state;
        next.state.version = Version {
            epoch: latest.saturating_add(1).max(takeover.epoch),
            index: 0,
        };
        next.recent = History::default();
        next.trail = Trail::new(&next.secrets, &next.state);
        (next, merged.report)
    }

    /// The command that takes in the copies that an earlier recovery has [missed](Relation::Missed).
    /// `None` if the survey has no such copy.
    pub fn merge_command(&self, survey: &Survey) -> Option<(Command, MergeReport)> {
        let mut survey = survey.clone();
        for (host, witness) in self.presumed_witnesses() {
            survey.witnesses.entry(host).or_insert(witness);
        }
        let merged = Merger::new(self, &survey, |relation| relation == Relation::Missed).run();
        if merged.copies.is_empty() {
            return None;
        }
        let copies = merged.copies.iter();
        let absorbed = copies.map(|(copy, is_trusted)| self.lineage.summary(copy, *is_trusted));
        let command = Command::Merge {
            base: self.state.version,
            absorbed: absorbed.collect(),
            changes: merged.changes,
            since: Only,
        };
        Some((command, merged.report))
    }

    /// Stands in for hosts that don't answer, or can't: they are presumed to use the addresses that
    /// they have asked for since the recovery.
    fn presumed_witnesses(&self) -> BTreeMap<HostId, Witness> {
        let mut witnesses: BTreeMap<HostId, Witness> = BTreeMap::new();
        for (vni, pool) in &self.state.pools {
            let is_new = |grant: &&Grant| grant.since.epoch == self.state.version.epoch;
            for grant in pool.grants().filter(is_new).filter(|grant| !grant.spare) {
                let witness = witnesses.entry(grant.host).or_default();
                witness.state = self.id();
                let usage = witness.usage.entry(*vni).or_default();
                usage.containers.insert(grant.range);
            }
        }
        witnesses
    }

    /// Whether a recovery has seen this host, and it is no member now.
    pub fn has_removed(&self, host: HostId) -> bool {
        self.state.host(host).is_none() && self.lineage.hosts.contains(&host)
    }
}
