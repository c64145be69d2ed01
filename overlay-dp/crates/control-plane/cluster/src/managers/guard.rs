//! Refuses changes of membership after which the managers that answer would be no majority.

use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::HostId;
use overlay_raft::{Quorum, Raft};
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::request_error::{RequestError, denied, is_manager, read};
use crate::members::Members;
use crate::transport::wire::Request;

/// How long a host that is promoted right after its join may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A change to the set of managers.
#[derive(Clone, Copy, Debug)]
pub enum RoleChange {
    /// A host becomes a manager.
    Promote {
        /// The host.
        host: HostId,
        /// Whether its agent is up.
        is_alive: bool,
    },
    /// A host stops being one: it is demoted, removed or detached.
    Demote(HostId),
}

/// Checks changes of the managers, one at a time.
pub struct QuorumGuard {
    members: Arc<Members>,
    /// Held by the leader from the check of a change until that is applied.
    membership: tokio::sync::Mutex<()>,
}

impl QuorumGuard {
    /// `members` says whether a host that is promoted is alive.
    pub fn new(members: &Arc<Members>) -> Arc<QuorumGuard> {
        Arc::new(QuorumGuard {
            members: members.clone(),
            membership: tokio::sync::Mutex::default(),
        })
    }

    /// Checks a request of the host `from` on the leader. If it changes the managers, returns a lock to
    /// hold until it is applied: two changes that are each safe may not be so together.
    pub async fn check<'a>(
        &'a self,
        raft: &Raft,
        from: HostId,
        request: &Request,
        force: bool,
    ) -> Result<Option<MutexGuard<'a, ()>>, RequestError> {
        let (host, manager) = match *request {
            Request::SetRole { id, manager } => (id, manager),
            Request::HostRemove { id } => (id, false),
            Request::Leave => (from, false),
            _ => return Ok(None),
        };
        // Front ends demote and remove hosts that seem to be down.
        if !force && let Some(outdated) = self.members.outdated().remove(&host) {
            return Err(denied(format!("{outdated} (--force skips this check)")));
        }
        if is_manager(raft, host)? == manager {
            return Ok(None);
        }
        let turn = self.membership.lock().await;
        if !force {
            let quorum = raft.poll_managers().await?;
            let change = match manager {
                true => RoleChange::Promote {
                    host,
                    is_alive: self
                        .members
                        .is_live_by(host, Instant::now() + CONNECT_TIMEOUT)
                        .await,
                },
                false => RoleChange::Demote(host),
            };
            if let Some(text) = read(raft, |it| refusal(it.state(), &quorum, change))? {
                return Err(denied(text));
            }
        }
        Ok(Some(turn))
    }
}

/// Returns the refusal, with the safe order of steps, if `change` would cost the quorum.
pub fn refusal(state: &ClusterState, before: &Quorum, change: RoleChange) -> Option<String> {
    let (host, after) = match change {
        RoleChange::Promote { host, is_alive } => (host, before.clone().with(host, is_alive)),
        RoleChange::Demote(host) => (host, before.clone().without(host)),
    };
    // The state machine refuses to lose the last manager.
    if after.holds() || after.size() == 0 {
        return None;
    }
    let silent = after.silent.iter().map(|host| name(state, *host));
    let silent = silent.collect::<Vec<_>>().join(" ");
    let first = match change {
        RoleChange::Promote { .. } => format!("first start {silent}"),
        RoleChange::Demote(_) => format!(
            "first start {silent}, or run 'overlay-dp host demote {silent}', and then repeat this \
             command"
        ),
    };
    let with = match change {
        RoleChange::Promote { .. } => "with",
        RoleChange::Demote(_) => "without",
    };
    Some(format!(
        "the cluster would lose its quorum, because only {} of {} managers would answer {with} {}: \
         {first} (--force skips this check)",
        after.answering.len(),
        after.size(),
        name(state, host),
    ))
}

/// What a command accepts for this host: its name, or its id if another host has that name too.
pub fn name(state: &ClusterState, id: HostId) -> String {
    let name = state.host(id).map(|host| &host.name);
    let is_unique = |name: &&String| state.hosts().filter(|it| it.name == **name).count() == 1;
    name.filter(is_unique)
        .cloned()
        .unwrap_or_else(|| id.to_string())
}
