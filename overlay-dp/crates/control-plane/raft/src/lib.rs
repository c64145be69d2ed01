//! Consensus among the managers on the cluster state: Raft around [`overlay_core::cluster_state`],
//! with its log on disk.
//!
//! Each manager has one [`Raft`]. Commands go to the leader's [`Raft::propose`]: when that returns,
//! a majority of the managers has the command on disk, and no crash can undo it. Reading doesn't
//! involve other managers. The cluster state also says who the managers are, and the leader adapts
//! Raft's members to it.
#![forbid(unsafe_code)]

mod audit;
mod backup;
#[cfg(test)]
mod crashes;
mod election;
mod error;
mod file;
mod format;
#[doc(hidden)]
pub mod fuzzing;
mod history;
mod lag;
mod log;
mod machine;
mod members;
mod network;
mod outcomes;
mod pre_vote;
mod propose;
mod quorum;
mod raft;
mod seal;
mod serve;
mod timings;
mod types;
mod wire;

pub use audit::{AuditRecord, Caller};
pub use backup::{MAGIC as BACKUP_MAGIC, read_backup, takeover_now};
pub use error::{BackupError, OpenError, ProposeError, Unreachable};
pub use network::Transport;
pub use propose::RequestId;
pub use quorum::Quorum;
pub use raft::{Raft, RaftStatus};
pub use timings::Timings;
pub use wire::{MAX_COMMAND, MAX_MESSAGE};

/// Whether a manager has stored anything in `dir`.
pub fn has_file(dir: &std::path::Path) -> bool {
    file::path(dir).exists()
}
