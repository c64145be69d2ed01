//! The states that hosts say they have, as far as this manager's state doesn't include them.
//!
//! A claim with the managers' signature proves that this manager lacks part of the history, so it
//! refuses all changes. An unsigned claim may be a lie. It is reported, and only the host that makes
//! it is refused, unless a manager or most hosts make one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{MAX_HOSTS, Relation, StateId, StateMachine, Trust};
use overlay_core::model::HostId;
use overlay_raft::{ProposeError, Raft};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::transport::Sender;

/// How long changes wait for a returning host's state to be merged. It may never deliver it.
const MERGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The latest claim of each host. The lock is never held while another one is taken.
#[derive(Default)]
pub struct Claims {
    tables: Mutex<Tables>,
    /// Signals a new claim.
    pub recorded: Notify,
}

#[derive(Default)]
struct Tables {
    claims: BTreeMap<HostId, Claim>,
    /// The hosts that have joined with a certificate of the former CA.
    vouched: BTreeSet<HostId>,
    /// The epoch in which changes have waited for a host's state to be merged, and until when.
    awaited: BTreeMap<HostId, (u64, Instant)>,
}

/// The state that a host says it has.
#[derive(Clone, Copy)]
pub struct Claim {
    pub from: Sender,
    pub state: StateId,
    /// The epoch in which this manager has found the claim to be diverged while its own state was
    /// current. That holds for the whole epoch, even if the versions come to match.
    pub diverged_in: Option<u64>,
    /// The host's state can't be merged without a recovery.
    unmergeable: bool,
}

impl Claims {
    /// Records a claim, unless `raft` includes the state.
    pub(super) fn record(&self, from: Sender, state: StateId, raft: Option<&Raft>) {
        let claim = Claim {
            from,
            state,
            diverged_in: None,
            unmergeable: false,
        };
        let is_open = raft.and_then(|raft| raft.read(|it| claim.is_open(it)));
        let claims = &mut self.tables.lock().claims;
        if let Some(known) = claims.get_mut(&from.host).filter(|it| it.state == state) {
            // The host may have moved.
            known.from = from;
            return;
        }
        claims.remove(&from.host);
        if is_open != Some(false) && claims.len() < 2 * MAX_HOSTS {
            claims.insert(from.host, claim);
            self.recorded.notify_one();
        }
    }

    fn get(&self, host: HostId) -> Option<Claim> {
        self.tables.lock().claims.get(&host).copied()
    }

    /// The claims of all hosts.
    pub fn all(&self) -> Vec<Claim> {
        self.tables.lock().claims.values().copied().collect()
    }

    /// Whether a host has a state that is about to be merged.
    pub fn has_mergeable(&self, host: HostId, raft: &Raft) -> bool {
        let claim = self.get(host);
        let is_mergeable = |machine: &StateMachine| {
            claim.is_some_and(|it| it.is_open(machine) && self.is_mergeable(&it, machine))
        };
        raft.read(is_mergeable) == Some(true)
    }

    /// Whether a host must get no updates, whatever its version suggests.
    pub fn has_diverged(&self, host: HostId) -> bool {
        self.get(host).is_some_and(|it| it.diverged_in.is_some())
    }

    /// Lets a host's unsigned state be merged, as far as [`Trust::Member`] allows.
    pub fn vouch_for(&self, host: HostId) {
        self.tables.lock().vouched.insert(host);
    }

    /// Whether [`Claims::vouch_for`] was called for a host whose state hasn't been merged yet.
    pub fn is_vouched_for(&self, host: HostId) -> bool {
        self.tables.lock().vouched.contains(&host)
    }

    /// Why a host's copy may be believed.
    pub fn trust_in(&self, host: HostId) -> Trust {
        match self.is_vouched_for(host) {
            true => Trust::Member(host),
            false => Trust::Signature,
        }
    }

    /// Whether a claim is taken in without the operator.
    pub fn is_mergeable(&self, claim: &Claim, machine: &StateMachine) -> bool {
        let is_vouched = self.is_vouched_for(claim.from.host);
        machine.relation(claim.state) == Relation::Missed
            && (is_vouched || machine.has_signed(claim.state))
            && !claim.unmergeable
    }

    /// Whether changes must wait, because they might take what a returning host has. Each host can
    /// make them wait only once in an epoch.
    pub(super) fn awaits_merge(&self, raft: &Raft) -> bool {
        let now = Instant::now();
        self.prune(raft).iter().any(|claim| {
            let Some((true, epoch)) = raft.read(|machine| {
                let epoch = machine.state().version().epoch;
                (self.is_mergeable(claim, machine), epoch)
            }) else {
                return false;
            };
            let awaited = &mut self.tables.lock().awaited;
            awaited.retain(|_, (of, _)| *of == epoch);
            let entry = awaited.entry(claim.from.host);
            entry.or_insert((epoch, now + MERGE_TIMEOUT)).1 > now
        })
    }

    /// Changes or removes a claim, unless its host has made another one since.
    pub fn update(&self, claim: &Claim, new: Option<Claim>) {
        let (claims, host) = (&mut self.tables.lock().claims, claim.from.host);
        if claims.get(&host).is_some_and(|it| it.state == claim.state) {
            match new {
                Some(new) => claims.insert(host, new),
                None => claims.remove(&host),
            };
        }
    }

    /// Leaves a claim to the operator.
    pub fn give_up(&self, claim: &Claim) {
        let mut claim = *claim;
        claim.unmergeable = true;
        self.update(&claim, Some(claim));
    }

    /// Removes the claims that `raft` has come to include. Returns the others.
    pub fn prune(&self, raft: &Raft) -> Vec<Claim> {
        let mut open = self.all();
        open.retain(|claim| {
            let is_open = raft.read(|machine| claim.is_open(machine)) != Some(false);
            if !is_open {
                self.update(claim, None);
                self.tables.lock().vouched.remove(&claim.from.host);
            }
            is_open
        });
        open
    }

    /// Finds out which claims have diverged, as opposed to being ahead of a manager that lags.
    pub async fn confirm(&self, raft: &Raft) -> Result<(), ProposeError> {
        let epoch = raft.read(|machine| machine.state().version().epoch);
        let mut doubtful = self.prune(raft);
        doubtful.retain(|claim| claim.diverged_in != epoch);
        if doubtful.is_empty() {
            return Ok(());
        }
        raft.ensure_linear().await?;
        for claim in doubtful {
            let relation = raft.read(|machine| machine.relation(claim.state));
            let diverged_in = epoch.filter(|_| relation == Some(Relation::Diverged));
            self.update(
                &claim,
                Some(Claim {
                    diverged_in,
                    ..claim
                }),
            );
        }
        self.prune(raft);
        Ok(())
    }
}

impl Claim {
    /// Whether `machine` lacks this state, and the host may be a member.
    pub fn is_open(&self, machine: &StateMachine) -> bool {
        let state = machine.state();
        let is_unknown = self.diverged_in == Some(state.version().epoch)
            || machine.relation(self.state) != Relation::Ancestor;
        // A removed host can't keep the operator busy with claims that it makes up.
        let host = self.from.host;
        let may_be_member = machine.has_signed(self.state) && !machine.has_removed(host);
        is_unknown && (state.host(host).is_some() || may_be_member)
    }
}
