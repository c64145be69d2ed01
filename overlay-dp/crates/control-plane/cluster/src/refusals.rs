//! Counts the messages and connections that this host refuses.

use std::sync::atomic::{AtomicU64, Ordering};

/// The live values behind [`Counters`](crate::Counters).
#[derive(Default)]
pub struct Refusals {
    /// Failed joins, and other requests without a certificate.
    pub joins: Counter,
    /// Invalid SWIM packets.
    pub packets: Counter,
    /// Invalid messages on streams.
    pub messages: Counter,
    /// Connections and requests from hosts that aren't members.
    pub non_members: Counter,
}

/// A counter that tasks share.
#[derive(Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
