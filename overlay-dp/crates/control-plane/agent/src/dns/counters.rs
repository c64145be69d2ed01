//! What was done with queries, for `status` and the metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use overlay_dataplane::DnsQueue;

/// The resolver's counters.
#[derive(Default)]
pub struct Counters {
    /// Queries that the agent has answered itself.
    pub answered: AtomicU64,
    /// Queries passed on to another resolver.
    pub forwarded: AtomicU64,
    /// Those of them for which none of the host's resolvers had an answer.
    pub unanswered: AtomicU64,
    /// Queries that were answered with an error.
    pub unfit: AtomicU64,
    /// Queries that egress policies have kept from leaving the host.
    pub refused: AtomicU64,
    /// Messages that were no queries.
    pub ignored: AtomicU64,
    /// Queries and connections for which there was no slot.
    pub busy: AtomicU64,
}

impl Counters {
    /// These and the queue's counters, by their public names.
    pub fn read(&self, queue: &DnsQueue) -> BTreeMap<String, u64> {
        let all = [
            ("answered", &self.answered),
            ("forwarded", &self.forwarded),
            ("unanswered-by-resolvers", &self.unanswered),
            ("refused-by-policy", &self.refused),
            ("malformed", &self.unfit),
            ("no-questions", &self.ignored),
            ("dropped-too-many-waiting", &self.busy),
            ("dropped-rate", &queue.refused),
            ("dropped-queue-full", &queue.overflowed),
        ];
        let read = |(name, counter): (&str, &AtomicU64)| {
            (name.to_owned(), counter.load(Ordering::Relaxed))
        };
        all.into_iter().map(read).collect()
    }
}
