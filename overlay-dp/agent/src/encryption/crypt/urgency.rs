//! Gives the sparse threads short time slices while bulk threads are busy.
//!
//! With these they preempt a bulk thread when they wake, and otherwise may wait a whole tick for it.
//! At other times ordinary slices are better, because more frames gather in each batch.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_host::sched::set_time_slice;

/// The shortest slice that the kernel grants.
const SHORT_SLICE: Duration = Duration::from_micros(100);
/// For how long after a bulk thread was busy the slices stay short, in milliseconds.
const HOLD_MS: u64 = 200;

/// Whether any bulk thread of this host has been busy lately.
pub struct Urgency {
    start: Instant,
    /// In milliseconds since `start`.
    until: AtomicU64,
}

impl Urgency {
    /// Starts without busy threads.
    pub fn new() -> Urgency {
        Urgency {
            start: Instant::now(),
            until: AtomicU64::new(0),
        }
    }

    /// Notes that a bulk thread is busy.
    pub fn raise(&self) {
        let now = self.now();
        // Rare writes leave the cache line shared.
        if self.until.load(Ordering::Relaxed) < now + HOLD_MS / 2 {
            self.until.store(now + HOLD_MS, Ordering::Relaxed);
        }
    }

    /// Sets the calling thread's slice. `is_short` is what the last call has set.
    pub fn apply(&self, is_short: &mut bool) {
        let is_urgent = self.now() < self.until.load(Ordering::Relaxed);
        if std::mem::replace(is_short, is_urgent) != is_urgent
            && let Err(error) = set_time_slice(is_urgent.then_some(SHORT_SLICE))
        {
            tracing::debug!(%error, "can't set the time slice of a crypt worker");
        }
    }

    fn now(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_are_short_only_for_a_while_after_a_bulk_thread_was_busy() {
        let (mut urgency, mut is_short) = (Urgency::new(), false);
        urgency.apply(&mut is_short);
        assert!(!is_short);
        // This thread may be held up for longer than the slices stay short.
        assert!((0..100).any(|_| {
            urgency.raise();
            urgency.apply(&mut is_short);
            is_short
        }));
        urgency.start -= Duration::from_millis(HOLD_MS);
        urgency.apply(&mut is_short);
        assert!(!is_short);
    }
}
