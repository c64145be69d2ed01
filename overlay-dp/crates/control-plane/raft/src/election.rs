//! When a manager may stand for election. openraft decides that by timeouts for a LAN, and gets
//! here how much longer managers wait that are far apart: the leader's messages take longer to
//! repeat, and so do votes. The same goes for managers that [lag](crate::lag). Others wait no longer.
//! After the wait, a manager must also win a [pre-vote](crate::pre_vote).

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::pre_vote::PreVote;
use crate::raft::Core;
use crate::types::{Metrics, Vote};

/// Round trips without a word from the leader, until the first manager may stand for election. Two
/// lost messages in a row take no longer.
const SILENCE: f64 = 6.0;
/// Round trips that an election takes, before the next one may begin.
const ELECTION: f64 = 2.0;
/// Up to so many more, drawn for each election, so that managers don't stand at the same time.
const SPREAD: f64 = 4.0;

impl Core {
    /// Keeps track of how far away the other members are, and of whether this manager may stand for
    /// election.
    pub async fn run_election_timer(self: Arc<Self>) {
        let mut patience = ElectionTimer::new(self.metrics().vote, Instant::now());
        let mut pre_vote: Option<PreVote> = None;
        loop {
            let metrics = self.metrics();
            let members = metrics.membership_config.nodes().map(|(id, _)| *id);
            let others = members.filter(|id| *id != self.me.0);
            let distances = others.map(|id| self.call.round_trip(id));
            let farthest = distances.max().unwrap_or_default();
            *self.distance.lock() = farthest;
            let heard = self.heard.lock().map(|(when, _)| when);
            let (now, random) = (Instant::now(), rand::random());
            let over = patience.is_over(metrics.vote, heard, farthest, now, random);
            // Elections are off while the leader is heard from. So after this process has stalled,
            // openraft can't start one before the stall has been recorded as lag.
            let silent = heard.is_none_or(|heard| now >= heard + self.timings.election.0);
            pre_vote.take_if(|pre_vote| pre_vote.is_outdated(&metrics, heard));
            let is_due = over && silent && self.may_stand(&metrics);
            let start = || PreVote::start(&self, &metrics, heard);
            let elect = is_due && pre_vote.get_or_insert_with(start).poll_majority();
            self.raft.runtime_config().elect(elect);
            if metrics.running_state.is_err() {
                return;
            }
            if is_sole_leader(&metrics) {
                let mut changes = self.raft.metrics();
                if changes
                    .wait_for(|metrics| !is_sole_leader(metrics))
                    .await
                    .is_err()
                {
                    return;
                }
                continue;
            }
            let due = Instant::now() + self.timings.heartbeat / 4;
            sleep_until(due).await;
            self.peers.lag.record(due.elapsed(), Instant::now());
        }
    }

    /// Whether this manager is a voter that may lead, and doesn't lead yet.
    fn may_stand(&self, metrics: &Metrics) -> bool {
        let mut voters = metrics.membership_config.voter_ids();
        !metrics.state.is_leader() && voters.any(|id| id == self.me.0) && self.may_lead(metrics)
    }
}

/// Whether this manager leads without any other member. It then has nobody to wait for, and needs no timer.
fn is_sole_leader(metrics: &Metrics) -> bool {
    metrics.running_state.is_ok()
        && metrics.state.is_leader()
        && metrics.membership_config.nodes().count() == 1
}

/// Holds elections back.
struct ElectionTimer {
    vote: Vote,
    /// When the vote last changed.
    since: Instant,
    /// Round trips to wait from then on, or since the leader was heard from.
    trips: f64,
}

impl ElectionTimer {
    /// For a manager that starts with this vote.
    fn new(vote: Vote, now: Instant) -> ElectionTimer {
        ElectionTimer {
            vote,
            since: now,
            trips: SILENCE,
        }
    }

    /// Whether this manager has waited long enough. `heard` is when a leader was last heard from,
    /// `round_trip` that of the farthest manager, and `random` from 0 to 1.
    fn is_over(
        &mut self,
        vote: Vote,
        heard: Option<Instant>,
        round_trip: Duration,
        now: Instant,
        random: f64,
    ) -> bool {
        if vote != self.vote {
            let trips = if vote.committed { SILENCE } else { ELECTION };
            self.vote = vote;
            self.since = now;
            self.trips = trips + SPREAD * random;
        }
        let since = heard.map_or(self.since, |heard| heard.max(self.since));
        now >= since + round_trip.mul_f64(self.trips)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// How long a manager waits after hearing from a leader and after a vote for a candidate.
    fn waits(round_trip: Duration, random: f64) -> [Duration; 2] {
        let start = Instant::now();
        [(1, true), (2, false)].map(|(term, committed)| {
            let mut patience = ElectionTimer::new(Vote::new(0, 1), start);
            let vote = Vote {
                committed,
                ..Vote::new(term, 1)
            };
            let mut wait = Duration::ZERO;
            while !patience.is_over(vote, None, round_trip, start + wait, random) {
                wait += MS;
            }
            wait
        })
    }

    #[test]
    fn far_managers_wait_longer() {
        assert_eq!(waits(MS / 4, 1.0), [3 * MS, 2 * MS]);
        assert_eq!(waits(250 * MS, 0.0), [1500 * MS, 500 * MS]);
        assert_eq!(waits(250 * MS, 1.0), [2500 * MS, 1500 * MS]);
    }

    #[test]
    fn a_leader_that_is_heard_from_is_not_replaced() {
        let start = Instant::now();
        let vote = Vote::new_committed(3, 2);
        let mut patience = ElectionTimer::new(vote, start);
        for n in 1..50 {
            let now = start + 1400 * n * MS;
            assert!(!patience.is_over(vote, Some(now - 1399 * MS), 250 * MS, now, 0.5));
        }
    }
}
