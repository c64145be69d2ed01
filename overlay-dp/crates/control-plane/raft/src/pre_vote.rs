//! Pre-vote: a manager only stands for election if a majority responds, hears no leader, and has no
//! later log.
//!
//! openraft's voters don't adopt the term of a candidate whose log is stale. Such a candidate can't
//! win, but its higher term deposes each leader that contacts it. If its timeouts are shorter than the
//! others', its term stays ahead and it never receives the log.
//!
//! openraft's own pre-vote needs a request that release 0.9.0 doesn't know. Ours is an ordinary vote
//! request for term 0 with an empty log. Managers of all releases reject it without changing their
//! state, and name their last log entry in the response. A voter that still hears its leader names an
//! entry of the next term instead, which all releases take for a refusal.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::raft::VoteResponse;
use overlay_core::model::HostId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::quorum::Quorum;
use crate::raft::Core;
use crate::types::{Metrics, StoredMembership, Vote, log_id};
use crate::wire::{Request, Response, VoteRequest};

/// No election has this term.
const TERM: u64 = 0;

/// The pre-vote for one election. Its requests end when it is dropped.
pub(crate) struct PreVote {
    vote: Vote,
    membership: Arc<StoredMembership>,
    /// When a leader was last heard from.
    heard: Option<Instant>,
    supporters: BTreeSet<HostId>,
    requests: JoinSet<HostId>,
}

impl PreVote {
    /// Starts to poll the other voters.
    pub fn start(core: &Arc<Core>, metrics: &Metrics, heard: Option<Instant>) -> PreVote {
        let voters = metrics.membership_config.voter_ids().map(HostId);
        let requests = voters
            .filter(|voter| *voter != core.me)
            .map(|voter| await_support(core.clone(), voter))
            .collect();
        PreVote {
            vote: metrics.vote,
            membership: metrics.membership_config.clone(),
            heard,
            supporters: BTreeSet::from([core.me]),
            requests,
        }
    }

    /// Whether there has been an election, a change of members or a leader's message since the start.
    pub fn is_outdated(&self, metrics: &Metrics, heard: Option<Instant>) -> bool {
        self.vote != metrics.vote
            || self.membership != metrics.membership_config
            || self.heard != heard
    }

    /// Returns true once a majority supports this manager. While the voters change, that takes a
    /// majority of both the old and the new ones.
    pub fn poll_majority(&mut self) -> bool {
        while let Some(supporter) = self.requests.try_join_next() {
            self.supporters.extend(supporter.ok());
        }
        let configs = self.membership.membership().get_joint_config();
        configs.iter().all(|voters| {
            let voters = voters.iter().copied().map(HostId);
            Quorum::of(voters, |voter| self.supporters.contains(voter)).holds()
        })
    }
}

/// Whether a request belongs to a pre-vote.
pub(crate) fn is_pre_vote(request: &Request) -> bool {
    matches!(request, Request::Vote(request) if request.vote.leader_id.term == TERM)
}

impl Core {
    /// The response to a pre-vote while this manager leads or hears its leader. Otherwise a manager that
    /// has only lost its own link to the leader would depose it.
    pub fn refuse_pre_vote(&self) -> Option<Response> {
        // Real votes are refused for as long, so this delays no election on a LAN.
        let lease = self.timings.election.1 + *self.distance.lock();
        let heard = *self.heard.lock();
        let is_led = heard.is_some_and(|(when, leads)| leads && when.elapsed() < lease);
        (is_led || self.leads()).then(|| {
            let metrics = self.metrics();
            let later = log_id(metrics.current_term + 1, self.me.0, 0);
            Response::Vote(VoteResponse::new(metrics.vote, Some(later), false))
        })
    }
}

/// Returns `voter` once it has responded with a log that is no later than this manager's.
async fn await_support(core: Arc<Core>, voter: HostId) -> HostId {
    let (vote, last_log_id) = (Vote::new(TERM, core.me.0), None);
    loop {
        let retry = sleep(core.timings.election.0);
        let store = core.store_of(voter).unwrap_or_default();
        let request = Request::Vote(VoteRequest { vote, last_log_id });
        let response = core.call.call(voter.0, store, request);
        // openraft's metrics lack the last entry's term, so this manager gets the same request.
        if let Ok(Response::Vote(theirs)) = response.await
            && let Ok(own) = core
                .raft
                .vote(openraft::raft::VoteRequest::new(vote, last_log_id))
                .await
            && theirs.last_log_id <= own.last_log_id
        {
            return voter;
        }
        retry.await;
    }
}
