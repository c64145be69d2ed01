//! What was relayed, and what was dropped.

use std::sync::atomic::{AtomicU64, Ordering};

use overlay_path::Refusal;

/// What is counted. All but [`PathCounter::RelayedBytes`] are numbers of datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathCounter {
    /// Forwarded between two other hosts.
    Relayed,
    /// The size of those.
    RelayedBytes,
    /// Not of this protocol.
    Malformed,
    /// From someone without a session.
    Unauthenticated,
    /// For a host that isn't reached.
    NoPath,
    /// Refused by the kernel, or by a full queue on the way out.
    NotSent,
    /// Arrived while their queue was full, or nothing took them.
    NotTaken,
}

impl PathCounter {
    /// The counters of drops, with their names.
    pub const DROPS: [(PathCounter, &'static str); 5] = [
        (PathCounter::Malformed, "malformed"),
        (PathCounter::Unauthenticated, "unauthenticated"),
        (PathCounter::NoPath, "no-path"),
        (PathCounter::NotSent, "not-sent"),
        (PathCounter::NotTaken, "not-taken"),
    ];
}

impl From<Refusal> for PathCounter {
    fn from(refusal: Refusal) -> PathCounter {
        match refusal {
            Refusal::Malformed => PathCounter::Malformed,
            Refusal::Unauthenticated => PathCounter::Unauthenticated,
            Refusal::NoRoute => PathCounter::NoPath,
        }
    }
}

/// The values of all counters.
#[derive(Default)]
pub struct PathCounters([AtomicU64; PathCounter::NotTaken as usize + 1]);

impl PathCounters {
    /// The value of one.
    pub fn get(&self, counter: PathCounter) -> u64 {
        self.0[counter as usize].load(Ordering::Relaxed)
    }

    pub(super) fn add(&self, counter: PathCounter, count: usize) {
        self.0[counter as usize].fetch_add(count as u64, Ordering::Relaxed);
    }
}
