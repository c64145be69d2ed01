//! Detects and repairs what Raft doesn't cover: lost majorities, old backups, and machines that were
//! put back to a snapshot.
//!
//! Every host names its state when it contacts a manager (`claims.rs`). A manager sends no updates
//! to a host whose state its own doesn't include. A restore or `cluster recover` asks all hosts for
//! their copies (`survey.rs`), merges them (`plan.rs`), and
//! starts a new epoch (`takeover.rs`). Hosts that were missed are merged when they return
//! (`watch.rs`). All decisions are overlay-core's.

pub mod backup_check;
pub mod claims;
pub mod conflicts;
pub mod contact;
pub mod plan;
pub mod report;
pub mod survey;
pub mod takeover;
pub mod watch;

use std::time::{Duration, Instant};

use overlay_core::cluster_state::MergeReport;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

pub use claims::{Access, check_change, check_request, note_claim};
pub use conflicts::{Conflict, conflicts};
pub use contact::{ask_new_manager, find_managers, first_sync};
pub use plan::Outcome;
pub use report::RecoveryReport;
pub use survey::accepted;
pub use takeover::{RecoverOptions, recover, restore};
pub use watch::watch;

/// How long hosts whose copies couldn't be merged have for reclaiming the addresses that they use.
const RECLAIM_TIME: Duration = Duration::from_secs(10);
/// Maximum number of surveys that are answered at a time.
const SURVEYS: usize = 4;

/// A host's state for all of this.
pub struct Recovery {
    pub claims: claims::Claims,
    /// Whether the state that this host started with has been compared with that of others.
    synced: tokio::sync::watch::Sender<bool>,
    /// Until then, hosts only get addresses that they ask for explicitly.
    reclaim_until: Mutex<Option<Instant>>,
    last_report: Mutex<Option<RecoveryReport>>,
    surveys: Semaphore,
}

impl Default for Recovery {
    fn default() -> Recovery {
        Recovery {
            claims: claims::Claims::default(),
            synced: tokio::sync::watch::Sender::new(false),
            reclaim_until: Mutex::default(),
            last_report: Mutex::default(),
            surveys: Semaphore::new(SURVEYS),
        }
    }
}

impl Recovery {
    pub fn set_synced(&self) {
        self.synced.send_replace(true);
    }

    /// Waits for [`first_sync`], which takes two seconds at most.
    pub async fn synced(&self) {
        // The sender is in `self`, so this can't fail.
        let _ = self.synced.subscribe().wait_for(|synced| *synced).await;
    }

    /// After a recovery, how long it takes until new addresses are granted. `None` if they are.
    pub fn reclaim_time(&self) -> Option<Duration> {
        let left = (*self.reclaim_until.lock())?.checked_duration_since(Instant::now())?;
        (!left.is_zero()).then_some(left)
    }

    pub fn last_report(&self) -> Option<RecoveryReport> {
        self.last_report.lock().clone()
    }

    /// Records that this host has taken over the cluster.
    pub fn finish(&self, outcome: Outcome) {
        if outcome.leases_unknown {
            *self.reclaim_until.lock() = Some(Instant::now() + RECLAIM_TIME);
        }
        tracing::warn!("this host has recovered the cluster");
        outcome.report.log();
        *self.last_report.lock() = Some(outcome.report);
    }

    /// Records the merge of a returning host's copy.
    fn add_merge(&self, merge: MergeReport) {
        let added = RecoveryReport::from(merge);
        added.log();
        let mut last = self.last_report.lock();
        last.get_or_insert_default().extend(added);
    }
}
