//! The types that openraft is instantiated with.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::type_config::alias::{
    EntryOf, LeaderIdOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use overlay_core::cluster_state::{Command, Refusal, Reply, Version};
use overlay_core::format::Hint;
use serde::{Deserialize, Serialize};

use crate::audit::AuditRecord;

openraft::declare_raft_types!(
    /// All of openraft's types, as this crate uses them.
    pub(crate) Types:
        D = Proposal,
        R = Outcome,
        NodeId = u64,
        Node = StoreId,
);

pub(crate) type LogId = LogIdOf<Types>;
pub(crate) type Vote = VoteOf<Types>;
pub(crate) type Entry = EntryOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, StoreId>;
pub(crate) type StoredMembership = StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<Types>;
pub(crate) type Snapshot = SnapshotOf<Types, Vec<u8>>;
pub(crate) type Metrics = openraft::RaftMetrics<Types>;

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

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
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
    LogId::new(
        LeaderIdOf::<Types> {
            term,
            node_id: leader,
        },
        index,
    )
}
