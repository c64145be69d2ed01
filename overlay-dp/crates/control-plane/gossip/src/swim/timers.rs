//! Timers with names. Each is set at most once, so no sequence of packets can pile them up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_core::model::HostId;

/// Timers of the same instant fire in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// The present phase of the probe of a host is over.
    Probe(HostId),
    /// Ping the next members.
    Ping,
    /// Spread the backlog of updates.
    Gossip,
    /// Contact members that are down.
    Reconnect,
    /// Remove a member that has been down for long.
    Expire(HostId),
}

#[derive(Default)]
pub(super) struct Timers {
    due: BTreeMap<Timer, Instant>,
    queue: BTreeSet<(Instant, Timer)>,
}

impl Timers {
    /// Sets a timer, or moves it.
    pub fn set(&mut self, timer: Timer, at: Instant) {
        self.cancel(timer);
        self.due.insert(timer, at);
        self.queue.insert((at, timer));
    }

    /// Sets a timer unless it is running.
    pub fn start(&mut self, timer: Timer, at: Instant) {
        if !self.due.contains_key(&timer) {
            self.set(timer, at);
        }
    }

    pub fn cancel(&mut self, timer: Timer) {
        if let Some(at) = self.due.remove(&timer) {
            self.queue.remove(&(at, timer));
        }
    }

    /// All timers, the earliest first.
    pub fn iter(&self) -> impl Iterator<Item = (Instant, Timer)> {
        self.queue.iter().copied()
    }

    pub fn pop_due(&mut self, now: Instant) -> Option<Timer> {
        let (_, timer) = self.iter().next().filter(|(at, _)| *at <= now)?;
        self.cancel(timer);
        Some(timer)
    }

    pub fn postpone(&mut self, by: Duration) {
        for (at, timer) in std::mem::take(self).queue {
            self.set(timer, at + by);
        }
    }
}
