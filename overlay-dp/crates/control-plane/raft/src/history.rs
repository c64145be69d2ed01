//! Keeps out leaders whose log contradicts what is committed here.
//!
//! Raft rules that out only while no majority loses entries. After most managers were put back to
//! snapshots, two logs have other entries at the same index. openraft takes every committed index
//! for a match, and would apply the rest of one log on top of the other.

use openraft::raft::{AppendEntriesRequest, AppendError};
use tokio::sync::MutexGuard;

use crate::raft::Core;
use crate::types::{LogId, Types, Vote};
use crate::wire::{AppendEntriesResponse, Fault};

/// The last leader that was refused. Its heartbeats are refused as well, or it would stay in office
/// without ever committing an entry.
#[derive(Default)]
pub(crate) struct Refused(Option<Vote>);

impl Core {
    /// Passes a leader's entries on to Raft, unless they are of another history.
    pub async fn append(
        &self,
        append: AppendEntriesRequest<Types>,
    ) -> Result<AppendEntriesResponse, Fault> {
        let entries = append.entries.iter().map(|entry| entry.log_id);
        let ids: Vec<LogId> = append.prev_log_id.into_iter().chain(entries).collect();
        let _turn = self.admit(append.vote, &ids).await?;
        let response = self.raft.append_entries(append).await;
        Ok(match response.map_err(|_| Fault::Stopped)? {
            Ok(_) => AppendEntriesResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendEntriesResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
        })
    }

    /// Checks a message of the leader `vote`, whose log has the entries `ids`. No other leader's
    /// message changes what is committed here while the result is held.
    pub async fn admit(&self, vote: Vote, ids: &[LogId]) -> Result<MutexGuard<'_, Refused>, Fault> {
        let mut refused = self.refused.lock().await;
        if self.check(&mut refused, vote, ids).await? < vote {
            // This manager may lead, and commit more at any moment. So it steps down first.
            let heartbeat = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            let heard = self.raft.append_entries(heartbeat).await;
            let _ = heard.map_err(|_| Fault::Stopped)?;
            self.check(&mut refused, vote, ids).await?;
        }
        Ok(refused)
    }

    /// Returns this manager's vote.
    async fn check(&self, refused: &mut Refused, vote: Vote, ids: &[LogId]) -> Result<Vote, Fault> {
        if refused.0 == Some(vote) {
            return Err(Fault::History);
        }
        let state = self
            .raft
            .with_raft_state(|state| (*state.vote_ref(), state.local_committed().copied()));
        let (own, committed) = state.await.map_err(|_| Fault::Stopped)?;
        let is_other = committed.is_some_and(|last| ids.iter().any(|id| contradicts(*id, last)));
        // An earlier leader may well have other entries. Raft tells it to step down.
        if is_other && vote >= own {
            refused.0 = Some(vote);
            tracing::warn!(
                "the leader's log contradicts this manager's, so managers were put back to snapshots: \
                 'overlay-dp verify' on the leader says where to recover"
            );
            return Err(Fault::History);
        }
        Ok(own)
    }
}

/// Whether no log can have both the entry `id` and the entry `committed`, up to the latter.
fn contradicts(id: LogId, committed: LogId) -> bool {
    match id.index == committed.index {
        true => id != committed,
        false => id.index < committed.index && id > committed,
    }
}
