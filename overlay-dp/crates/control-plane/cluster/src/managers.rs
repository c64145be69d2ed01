//! What only managers have: Raft and its connections, the quorum's guard, the audit log and backups.

pub mod audit;
pub mod backups;
pub mod connector;
pub mod guard;
pub mod raft_transport;
pub mod request_error;

use std::path::Path;
use std::sync::Arc;

use overlay_core::model::HostId;
use overlay_raft::Raft;
use parking_lot::Mutex;

use crate::error::Error;
use crate::state;
use raft_transport::RaftTransport;

/// Holds this host's Raft instance while it is a manager.
#[derive(Default)]
pub struct RaftSlot {
    raft: Mutex<Option<Raft>>,
    /// Held while Raft's store is opened, closed, replaced or backed up.
    pub lifecycle: tokio::sync::Mutex<()>,
}

impl RaftSlot {
    /// `None` on a worker.
    pub fn get(&self) -> Option<Raft> {
        self.raft.lock().clone()
    }

    /// Returns the previous instance, which may close its file when it is dropped.
    pub fn replace(&self, raft: Option<Raft>) -> Option<Raft> {
        std::mem::replace(&mut *self.raft.lock(), raft)
    }
}

/// Opens Raft's store in a state directory, or creates an empty one.
pub async fn open(state_dir: &Path, me: HostId, wire: Arc<RaftTransport>) -> Result<Raft, Error> {
    let dir = state::raft_dir(state_dir);
    let opened = Raft::open(&dir, me, wire, overlay_raft::Timings::default()).await;
    opened.map_err(|error| Error::state(dir, error))
}
