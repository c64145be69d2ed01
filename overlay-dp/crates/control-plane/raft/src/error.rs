//! Errors, and what to do about them.

use std::path::{Path, PathBuf};

use overlay_core::cluster_state::Refusal;
use overlay_core::format::EncodeError;
use overlay_core::model::HostId;

/// Why the store can't be used. The file is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory or the file can't be created, read or written.
    #[error("can't use {path}: {source}; check the disk and the directory's permissions")]
    Io {
        /// The directory or file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// Another process has the file open.
    #[error("{0} is in use: another agent runs on this host; stop it first")]
    InUse(PathBuf),
    /// There already is a cluster state where a new one should go.
    #[error(
        "{0} exists: this host already has a cluster's state; start without a new cluster or backup, or move the file away"
    )]
    Exists(PathBuf),
    /// The content isn't what was written.
    #[error(
        "{path} is damaged ({problem}): move it away and start again; another manager then sends the state again, the only manager needs `cluster restore`"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The first problem found.
        problem: String,
    },
    /// The file belongs to another host.
    #[error(
        "{path} belongs to host {owner}, this is host {me}: each manager needs a file of its own; move this one away"
    )]
    OtherHost {
        /// The file.
        path: PathBuf,
        /// The host that the file belongs to.
        owner: HostId,
        /// This host.
        me: HostId,
    },
    /// A later version of this program wrote the file.
    #[error(
        "{path} has format {format}, which this version doesn't know: use the version that wrote it, or a later one"
    )]
    Format {
        /// The file.
        path: PathBuf,
        /// The format's number.
        format: u16,
    },
    /// Invalid [`Timings`](crate::Timings).
    #[error(
        "invalid timings: {0}; the election timeout must be longer than the heartbeat interval"
    )]
    Timings(String),
    /// Raft refused to start.
    #[error("the cluster state can't be used: {0}; see the log, and restart the agent")]
    Stopped(String),
}

impl OpenError {
    pub(crate) fn io(path: &Path, source: std::io::Error) -> OpenError {
        let path = path.to_owned();
        OpenError::Io { path, source }
    }

    pub(crate) fn damaged(path: &Path, problem: impl ToString) -> OpenError {
        let (path, problem) = (path.to_owned(), problem.to_string());
        OpenError::Damaged { path, problem }
    }
}

/// Why a command wasn't carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The cluster state doesn't allow it. Nothing has changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Another manager leads. Nothing has changed.
    #[error("this manager is not the leader: ask {}", .0.map_or("another one".to_owned(), |id| format!("host {id}")))]
    NotLeader(Option<HostId>),
    /// A majority of the managers can't be reached. Nothing has changed.
    #[error(
        "a majority of the managers can't be reached: nothing has changed; try again when they are back"
    )]
    NoQuorum,
    /// The command was written here, but a majority didn't confirm it in time: it may still take
    /// effect, now or later. One with a [`RequestId`](crate::RequestId) can be sent again.
    #[error(
        "a majority of the managers did not confirm it in time: it may still take effect; check before you try again"
    )]
    Unknown,
    /// The command is too large, at this many bytes. Nothing has changed.
    #[error("the command has {0} bytes, which is too large: split it")]
    TooLarge(usize),
    /// Raft has stopped here, usually because the disk failed.
    #[error(
        "this manager can't store changes ({0}): free space or repair the disk, and it goes on by itself"
    )]
    Stopped(String),
}

/// Why a backup can't be restored. Nothing has been written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The data isn't a backup.
    #[error(
        "this is not a backup of a cluster: give a file that `overlay-dp cluster backup` wrote"
    )]
    NotABackup,
    /// A later version of this program wrote the backup.
    #[error(
        "the backup has format {0}, which this version doesn't know: use the version that wrote it, or a later one"
    )]
    Format(u16),
    /// The checksum doesn't match.
    #[error("the backup is damaged: take another one")]
    Damaged,
    /// This manager can't encode its cluster state.
    #[error("the cluster state can't be encoded: {0}; this is a bug")]
    Encode(#[from] EncodeError),
    /// This manager has no cluster state yet.
    #[error("this manager has no cluster state yet: take the backup on another one")]
    Empty,
}

/// The other manager did not answer. Returned by a [`Transport`](crate::Transport).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub String);
