//! Raft's timeouts, and the size of its log.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use overlay_core::backoff::Backoff;

use crate::error::OpenError;
use crate::wire::Request;

/// Round trips that an answer may take, in addition to what suits a LAN. One lost packet doesn't
/// take that long to repeat.
const PATIENCE: u32 = 4;
/// The longest wait for an answer on a LAN, in maximum election timeouts.
const MAX_BACKOFF: u32 = 4;
/// Added to openraft's maximum election timeout, which is also its leader's lease. A leader refuses
/// commands unless a majority has answered a message sent within the lease, so with a timeout for a
/// LAN, far or slow managers could never agree on one. This outlasts every [`Timings::quorum_window`].
/// This crate times [elections](crate::election) itself, and grants votes long before this lease ends.
///
/// So two of openraft's features must not be used. With `ReadPolicy::LeaseRead`, a leader that is cut off would serve
/// stale reads for an hour after its successor's election. `transfer_leader` makes the leader refuse commands until
/// its successor leads or an election timeout has passed, which is up to an hour as well.
const LEASE: Duration = Duration::from_hours(1);

/// How long managers wait for each other if they are close, and how long the log gets. Must be the
/// same on all of them. Managers that are far apart wait longer, by several
/// [round trips](crate::Transport::round_trip). So do managers that have been slow recently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// A leader is heard from at least once in one and a half of these.
    pub heartbeat: Duration,
    /// Minimum and maximum. A manager that hasn't heard from a leader for the maximum, plus a
    /// random time between the two, stands for election. By default that is after 0.8 to 1 s.
    pub election: (Duration, Duration),
    /// When [`Raft::propose`](crate::Raft::propose) gives up.
    pub propose: Duration,
    /// Number of commands after which a snapshot is made.
    pub snapshot_every: u64,
    /// Number of commands before the snapshot that stay in the log, for managers that lag by no
    /// more than that.
    pub keep: u64,
}

impl Default for Timings {
    /// For a LAN.
    fn default() -> Timings {
        Timings {
            heartbeat: Duration::from_millis(150),
            election: (Duration::from_millis(300), Duration::from_millis(500)),
            propose: Duration::from_secs(3),
            snapshot_every: 2000,
            keep: 500,
        }
    }
}

impl Timings {
    /// A leader that hasn't had answers from a majority for this long doesn't count as one.
    pub(crate) fn quorum_window(&self, round_trip: Duration) -> Duration {
        self.election.1 * 2 + round_trip * PATIENCE
    }

    /// How long after a leader was heard from the cluster state still tells who isn't a manager.
    /// Longer than an election takes.
    pub(crate) fn fresh(&self, round_trip: Duration) -> Duration {
        self.quorum_window(round_trip) * 5
    }

    /// How long a change of the managers may take.
    pub(crate) fn call(&self, round_trip: Duration) -> Duration {
        self.propose.max(self.election.1) + round_trip * PATIENCE
    }

    /// When to give up a request, after so many `timeouts` in a row. openraft repeats what it still
    /// needs. The limit doubles with each timeout, as TCP's does (RFC 6298, 5.5): otherwise a slow
    /// manager's answer would never be seen.
    pub(crate) fn answer(
        &self,
        request: &Request,
        round_trip: Duration,
        timeouts: u32,
    ) -> Duration {
        let backoff = |first: Duration| {
            Backoff::new(first, self.election.1 * MAX_BACKOFF).nth_delay(timeouts)
                + round_trip * PATIENCE
        };
        match request {
            Request::Append(_) => backoff(self.heartbeat),
            Request::Vote(_) => backoff(self.election.0),
            Request::Hello | Request::Snapshot { .. } | Request::ReadIndex => self.call(round_trip),
        }
    }

    pub(crate) fn config(&self) -> Result<Arc<Config>, OpenError> {
        let millis = |duration: Duration| duration.as_millis() as u64;
        let config = Config {
            cluster_name: "overlay-dp".to_owned(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.election.0),
            election_timeout_max: millis(self.election.1),
            install_snapshot_timeout: millis(self.call(Duration::ZERO)),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.keep,
            // The election timer of this crate starts elections.
            enable_elect: false,
            // A restarted leader must win a pre-vote like any other manager. It never resumes its term: its
            // file may be an old copy, and it would write other entries under the ids of committed ones.
            enable_leader_restore: Some(false),
            // A manager that returns from a snapshot of its disk has lost entries that it had acknowledged.
            // With this, the leader sends them again. Without it, openraft treats that as a bug.
            allow_log_reversion: Some(true),
            // No request hands the leadership over, so a delay would only postpone the election.
            removed_leader_step_down: StepDownPolicy::After(0),
            ..Config::default()
        };
        let config = config.validate();
        let config = config.map_err(|error| OpenError::Timings(error.to_string()))?;
        Ok(Arc::new(Config {
            election_timeout_max: config.election_timeout_max + millis(LEASE),
            ..config
        }))
    }
}
