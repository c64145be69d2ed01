//! Chooses the time slices of the crypt threads.
//!
//! Since Linux 6.6, a running thread may finish its slice before one that wakes, whatever their cgroups' weights are.
//! Only a shorter slice preempts it, and saves the wait for the next tick. Ordinary slices are better while packets keep
//! coming and nobody holds the thread up, because more frames then gather in each batch.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_host::sched::set_short_slices;

/// For how long the slices stay short after they were last needed.
const HOLD: Duration = Duration::from_millis(200);
/// After such a pause between two batches, either packets are rare, or the thread has waited for a CPU.
const LONG_PAUSE: Duration = Duration::from_micros(900);

/// Whether any bulk thread of this host has been busy lately, which the sparse threads must then preempt.
pub struct Urgency {
    start: Instant,
    /// In milliseconds since `start`.
    until: AtomicU64,
}

/// The time slice of one thread.
#[derive(Default)]
pub struct TimeSlice {
    last_batch: Option<Instant>,
    short_until: Option<Instant>,
    is_short: bool,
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
    pub fn raise(&self, now: Instant) {
        // Rare writes leave the cache line shared.
        if !self.is_raised(now + HOLD / 2) {
            self.until.store(self.millis(now + HOLD), Ordering::Relaxed);
        }
    }

    /// Whether a bulk thread has been busy lately.
    pub fn is_raised(&self, now: Instant) -> bool {
        self.millis(now) < self.until.load(Ordering::Relaxed)
    }

    fn millis(&self, time: Instant) -> u64 {
        (time - self.start).as_millis() as u64
    }
}

impl TimeSlice {
    /// Records a batch. Returns true if there was a long pause before this one, or before a recent one.
    pub fn has_paused(&mut self, now: Instant) -> bool {
        if self
            .last_batch
            .replace(now)
            .is_none_or(|last| now - last >= LONG_PAUSE)
        {
            self.short_until = Some(now + HOLD);
        }
        self.short_until.is_some_and(|until| now < until)
    }

    /// Sets the calling thread's slice.
    pub fn set_short(&mut self, is_short: bool) {
        if std::mem::replace(&mut self.is_short, is_short) != is_short {
            set_short_slices(is_short);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgency_lasts_for_a_while_after_a_bulk_thread_was_busy() {
        let (urgency, now) = (Urgency::new(), Instant::now());
        assert!(!urgency.is_raised(now));
        urgency.raise(now);
        assert!(urgency.is_raised(now + HOLD / 2) && !urgency.is_raised(now + HOLD));
    }

    #[test]
    fn only_an_unbroken_run_of_batches_gets_ordinary_slices() {
        let (mut slice, mut now) = (TimeSlice::default(), Instant::now());
        let mut short_ones = |count: usize, pause| {
            let is_short = |_: &usize| {
                now += Duration::from_micros(pause);
                slice.has_paused(now)
            };
            (0..count).filter(is_short).count()
        };
        assert_eq!(short_ones(100, 10_000), 100);
        assert_eq!(short_ones(5000, 100), 1999);
        assert_eq!(short_ones(1, 4000), 1);
    }
}
