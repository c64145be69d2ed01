//! The types that openraft is instantiated with.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::CommittedLeaderId;
use overlay_core::cluster_state::{Command, Refusal, Reply, Version};
use overlay_core::format::Hint;
use serde::{Deserialize, Serialize};

use crate::audit::AuditRecord;
use crate::runtime::Runtime;

openraft::declare_raft_types!(
    /// All of openraft's types, as this crate uses them.
    pub(crate) Types:
        D = Proposal,
        R = Outcome,
        NodeId = u64,
        Node = StoreId,
        Entry = openraft::Entry<Types>,
        SnapshotData = Vec<u8>,
        AsyncRuntime = Runtime,
);

pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type Entry = openraft::Entry<Types>;
pub(crate) type Membership = openraft::Membership<u64, StoreId>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, StoreId>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, StoreId>;
pub(crate) type Snapshot = openraft::Snapshot<Types>;
pub(crate) type StorageError = openraft::StorageError<u64>;
pub(crate) type Metrics = openraft::RaftMetrics<u64, StoreId>;

/// Identifies a member's store: a random number, made with its file. A manager that lost its file
/// has forgotten its votes, so it must not be taken for the member that it was. It refuses what is
/// addressed to another store, and the leader then makes it a new member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreId(pub u64);

/// A command to be added to the log.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub command: Command,
    /// The request that it belongs to, see [`RequestId`](crate::RequestId).
    #[serde(default, with = "Hint::<7>")]
    pub id: Option<u64>,
    /// What the managers log when they apply it.
    #[serde(default, with = "Hint::<9>")]
    pub audit: Option<AuditRecord>,
    /// Whether it has reached this manager's log. From then on it may take effect.
    #[serde(skip)]
    pub logged: Logged,
}

/// Shared by a proposal and whoever waits for it.
#[derive(Clone, Default)]
pub(crate) struct Logged(Arc<AtomicBool>);

impl Logged {
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub fn get(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// openraft prints entries, and commands may contain secrets.
impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proposal(..)")
    }
}

/// The result of applying an entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "nearly all entries are commands")]
pub(crate) enum Outcome {
    /// The entry wasn't a command.
    Internal,
    /// The state machine's result, and the cluster state's version afterwards.
    Command(Version, Result<Reply, Refusal>),
}

/// The log's first index is never used, because a log begins with a snapshot of the first state.
pub(crate) fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term, leader), index)
}
