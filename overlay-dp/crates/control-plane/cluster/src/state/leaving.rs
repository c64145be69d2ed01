//! Decides whether a host's state may be deleted without `--force`.

use std::path::Path;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::HostId;

use crate::error::Error;
use crate::state;

/// Fails if the only manager, `me`, has something to lose: other hosts, or networks.
pub fn check_last_copy(state: &ClusterState, me: HostId) -> Result<(), Error> {
    let others = state.hosts().filter(|host| host.id != me).count();
    let text = match (others, state.networks().count()) {
        (0, 0) => return Ok(()),
        (0, _) => "this is the only manager and host of its cluster, whose networks, services and \
                   policies would be lost: to delete the cluster, use --force"
            .to_owned(),
        _ => format!(
            "this is the only manager of {} hosts, which can't create networks or get addresses \
             without it: first run 'overlay-dp host promote' for another host, or use --force to \
             delete the cluster",
            others + 1
        ),
    };
    Err(Error::Denied(text))
}

/// Checks that the state of a host whose agent isn't running may be deleted.
///
/// # Errors
/// Fails for a manager: the cluster may depend on its copy or its vote, and only its agent can ask.
pub fn check_may_delete(state_dir: &Path) -> Result<(), Error> {
    if !state::has_raft(state_dir) {
        return Ok(());
    }
    match state::load(state_dir) {
        Ok(Some(stored)) if stored.state.managers().all(|host| host.id == stored.id) => {
            check_last_copy(&stored.state, stored.id)
        }
        _ => Err(Error::Denied(
            "this host is a manager, and the quorum may depend on it: start its agent and run this \
             again, or use --force once another manager has run 'overlay-dp host rm' for it, or if \
             this is a copy of another machine"
                .to_owned(),
        )),
    }
}
