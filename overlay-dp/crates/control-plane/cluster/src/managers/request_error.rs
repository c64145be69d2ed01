//! Why a manager doesn't carry out a request.

use overlay_core::cluster_state::{self, Version};
use overlay_core::format::Format;
use overlay_core::model::HostId;
use overlay_raft::{ProposeError, Raft};

/// Why a request isn't carried out.
pub enum RequestError {
    Raft(ProposeError),
    Denied(String),
    NotAMember(Version),
    /// The managers' state conflicts with that of a host.
    Conflict(String),
    /// The request may succeed in a moment.
    NotYet(&'static str),
}

impl From<ProposeError> for RequestError {
    fn from(error: ProposeError) -> RequestError {
        RequestError::Raft(error)
    }
}

/// A refusal with this text.
pub fn denied(text: impl Into<String>) -> RequestError {
    RequestError::Denied(text.into())
}

/// The refusal for a host that is too old for the cluster state.
pub fn too_old(needed: Format) -> String {
    format!(
        "this cluster uses features of overlay-dp {}: upgrade this host first",
        needed.release()
    )
}

/// Reads this manager's copy of the cluster state, which must not be empty.
pub fn read<R>(
    raft: &Raft,
    read: impl FnOnce(&cluster_state::StateMachine) -> R,
) -> Result<R, RequestError> {
    let nothing = RequestError::Raft(ProposeError::NotLeader(None));
    raft.read(read).ok_or(nothing)
}

/// Whether a host is a manager in this manager's Raft state.
pub fn is_manager(raft: &Raft, host: HostId) -> Result<bool, RequestError> {
    read(raft, |state| {
        state.state().host(host).is_some_and(|host| host.manager)
    })
}
