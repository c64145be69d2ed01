//! When a manager stands for election. openraft's own timer is off, because its timeout is also the
//! leader's lease. Beyond the timeouts for a LAN, managers that are far apart wait longer: the
//! leader's messages take longer to repeat, and so do votes. The same goes for managers that
//! [lag](crate::lag). Others wait no longer.
//! Only a leader with a majority keeps a manager waiting. After the wait, a manager must also win a [pre-vote](crate::pre_vote).

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use crate::pre_vote::PreVote;
use crate::raft::Core;
use crate::timings::Timings;
use crate::types::{Metrics, Vote};

/// Round trips without a word from the leader, until the first manager may stand for election. Two
/// lost messages in a row take no longer.
const SILENCE: f64 = 6.0;
/// Round trips that an election takes, before the next one may begin.
const ELECTION: f64 = 2.0;
/// Up to so many more, drawn for each election, so that managers don't stand at the same time.
const SPREAD: f64 = 4.0;

impl Core {
    /// Keeps track of how far away the other members are, and stands for election when that is due.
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
            let heard = self.last_heard_leader();
            let (now, random) = (Instant::now(), rand::random());
            let over = patience.is_over(metrics.vote, heard, farthest, now, random);
            // The pre-vote begins before the timeout is over, so that it delays no election. After this
            // process has stalled, neither begins before the stall has been recorded as lag.
            let silent = heard.is_none_or(|heard| now >= heard + self.timings.election.0);
            pre_vote.take_if(|pre_vote| pre_vote.is_outdated(&metrics, heard));
            let is_due = over && silent && self.may_stand(&metrics);
            let start = || PreVote::start(&self, &metrics, heard);
            let elect = is_due && pre_vote.get_or_insert_with(start).poll_majority();
            // A single voter need not wait for an election timeout.
            if elect
                && (self.is_sole_voter(&metrics) || now >= patience.deadline(heard, &self.timings))
            {
                self.stand(metrics.vote).await;
            }
            if metrics.running_state.is_err() {
                return;
            }
            if is_sole_leader(&metrics) {
                let mut changes = self.raft.metrics();
                if changes
                    .wait_until(|metrics| !is_sole_leader(metrics))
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

    /// Starts an election. Waits until `vote` is replaced on disk, or a slow disk would cause another one.
    async fn stand(&self, vote: Vote) {
        // These fail if Raft has stopped, and then `status` says so.
        let _ = self.raft.trigger().elect(false).await;
        let wait = self.raft.wait(Some(self.timings.propose));
        let _ = wait
            .metrics(|metrics| metrics.vote != vote, "a new vote")
            .await;
    }

    /// Whether this manager is a voter that may lead, and doesn't lead yet. A voter whose removal is not committed
    /// still counts, because it may be the only one with that entry (Ongaro's dissertation, section 4.2.2).
    fn may_stand(&self, metrics: &Metrics) -> bool {
        let memberships = [
            &metrics.membership_config,
            &metrics.committed_membership_config,
        ];
        !metrics.state.is_leader()
            && memberships
                .into_iter()
                .any(|membership| self.may_lead(membership, metrics))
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
    /// Where the election timeout lies between its minimum and maximum, from 0 to 1.
    jitter: f64,
}

impl ElectionTimer {
    /// For a manager that starts with this vote.
    fn new(vote: Vote, now: Instant) -> ElectionTimer {
        ElectionTimer {
            vote,
            since: now,
            trips: SILENCE,
            jitter: rand::random(),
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
            self.jitter = random;
        }
        now >= self.start(heard) + round_trip.mul_f64(self.trips)
    }

    /// When the election timeout for a LAN is over. It begins after a leader's lease, during which the
    /// others refuse votes.
    fn deadline(&self, heard: Option<Instant>, timings: &Timings) -> Instant {
        let (min, max) = timings.election;
        let lease = if self.vote.committed {
            max
        } else {
            Duration::ZERO
        };
        self.start(heard) + lease + min + (max - min).mul_f64(self.jitter)
    }

    fn start(&self, heard: Option<Instant>) -> Instant {
        heard.map_or(self.since, |heard| heard.max(self.since))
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
    fn the_timeout_for_a_lan_follows_the_lease() {
        let start = Instant::now();
        let timeout = |vote, random| {
            let mut timer = ElectionTimer::new(Vote::new(0, 1), start);
            timer.is_over(vote, None, MS, start, random);
            timer.deadline(None, &Timings::default()) - start
        };
        assert_eq!(timeout(Vote::new_committed(1, 2), 0.0), 800 * MS);
        assert_eq!(timeout(Vote::new_committed(1, 2), 1.0), 1000 * MS);
        assert_eq!(timeout(Vote::new(1, 2), 0.0), 300 * MS);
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
