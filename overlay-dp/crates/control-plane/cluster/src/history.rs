//! Detects that the managers' history lacks a state which another host has.
//!
//! Every host names its state when it contacts a manager (`claims.rs`). A manager sends no updates
//! to a host whose state its own doesn't include, and may refuse all changes (`conflicts.rs`) until
//! `recovery` has merged the two.

pub mod claims;
pub mod conflicts;
pub mod report;

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{MergeReport, Relation, StateId};
use overlay_core::model::HostId;
use overlay_raft::Raft;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::managers::RaftSlot;
use crate::managers::request_error::RequestError;
use crate::members::Members;
use crate::state::replica::Replica;
use crate::transport::Sender;
use claims::Claims;
use report::{Outcome, RecoveryReport};

/// How long hosts whose copies couldn't be merged have for reclaiming the addresses that they use.
const RECLAIM_TIME: Duration = Duration::from_secs(10);
/// How often waiting changes check whether a returning host's state has been merged.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a request does with the cluster state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// What this host's last recovery has left.
#[derive(Default)]
struct LastRecovery {
    report: Option<RecoveryReport>,
    /// Until then, hosts only get addresses that they request explicitly.
    reclaim_until: Option<Instant>,
}

/// Compares other hosts' states with the managers' history.
pub struct History {
    me: HostId,
    replica: Arc<Replica>,
    members: Arc<Members>,
    raft: Arc<RaftSlot>,
    /// The states that the managers' history doesn't include.
    pub claims: Claims,
    synced: watch::Sender<bool>,
    last: Mutex<LastRecovery>,
}

impl History {
    /// Starts without claims, and not yet [synced](History::synced).
    pub fn new(
        me: HostId,
        replica: &Arc<Replica>,
        members: &Arc<Members>,
        raft: &Arc<RaftSlot>,
    ) -> Arc<History> {
        Arc::new(History {
            me,
            replica: replica.clone(),
            members: members.clone(),
            raft: raft.clone(),
            claims: Claims::default(),
            synced: watch::Sender::new(false),
            last: Mutex::default(),
        })
    }

    /// Records that the state which this host has started with was compared with that of others.
    pub fn set_synced(&self) {
        self.synced.send_replace(true);
    }

    /// Waits for [`History::set_synced`], which takes two seconds at most.
    pub async fn synced(&self) {
        // The sender is in `self`, so this can't fail.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// After a recovery, how long it takes until new addresses are granted. `None` if they are.
    pub fn reclaim_time(&self) -> Option<Duration> {
        let left = self
            .last
            .lock()
            .reclaim_until?
            .checked_duration_since(Instant::now())?;
        (!left.is_zero()).then_some(left)
    }

    /// What the last restore or recovery on this host has done.
    pub fn last_report(&self) -> Option<RecoveryReport> {
        self.last.lock().report.clone()
    }

    /// Records that this host has taken over the cluster.
    pub fn finish(&self, outcome: Outcome) {
        if outcome.leases_unknown {
            self.last.lock().reclaim_until = Some(Instant::now() + RECLAIM_TIME);
        }
        tracing::warn!("this host has recovered the cluster");
        outcome.report.log();
        self.last.lock().report = Some(outcome.report);
    }

    /// Records the merge of a returning host's copy.
    pub fn add_merge(&self, merge: MergeReport) {
        let added = RecoveryReport::from(merge);
        added.log();
        let last = &mut self.last.lock().report;
        last.get_or_insert_default().extend(added);
    }

    /// Records the state that a host says it has. A worker does too, because it may be promoted.
    pub fn record_claim(&self, from: Sender, state: StateId) {
        if let Some(report) = self.last.lock().report.as_mut() {
            report.record_return(from.host);
        }
        self.claims.record(from, state, self.raft.get().as_ref());
    }

    /// Refuses a request if the sender knows more than this manager, and a change if anybody does.
    pub async fn check_request(
        &self,
        raft: &Raft,
        from: Sender,
        state: StateId,
        access: Access,
    ) -> Result<(), RequestError> {
        // It is told so, whatever it knows.
        if raft.read(|machine| machine.has_removed(from.host)) == Some(true) {
            return Ok(());
        }
        self.record_claim(from, state);
        if access == Access::Write {
            self.check_change(raft).await?;
        }
        let claims = &self.claims;
        let is_included = || {
            let relation = raft.read(|machine| machine.relation(state));
            relation == Some(Relation::Ancestor) && !claims.has_diverged(from.host)
        };
        if is_included() {
            return Ok(());
        }
        raft.ensure_linear().await?;
        claims.confirm(raft).await?;
        if is_included() {
            return Ok(());
        }
        if claims.has_mergeable(from.host, raft) {
            return Err(RequestError::NotYet("it is taking in this host's state"));
        }
        Err(RequestError::Conflict(format!(
            "this host has a cluster state ({}) that the managers don't have: see 'overlay-dp cluster \
             recover' on a manager",
            state.version
        )))
    }

    /// Refuses to change the cluster state if this manager is known to lack part of its history.
    pub async fn check_change(&self, raft: &Raft) -> Result<(), RequestError> {
        if raft.leader().is_some_and(|leader| leader != self.me) {
            return Ok(());
        }
        self.synced().await;
        let claims = &self.claims;
        claims.confirm(raft).await?;
        while claims.awaits_merge(raft) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match self.conflicts().into_iter().find(|it| it.blocks) {
            Some(conflict) => Err(RequestError::Conflict(conflict.to_string())),
            None => Ok(()),
        }
    }
}
