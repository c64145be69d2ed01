//! Pauses that double.

use std::time::{Duration, Instant};

/// When to try something again.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    last: Option<Instant>,
    attempts: u32,
}

impl Backoff {
    /// When the next attempt is due, with pauses from `min` to `max`. `None` before the first one.
    pub fn due(&self, (min, max): (Duration, Duration)) -> Option<Instant> {
        let doublings = self.attempts.saturating_sub(1).min(16);
        Some(self.last? + (min * (1 << doublings)).min(max))
    }

    /// Whether there has been more than one attempt.
    pub fn is_repeated(&self) -> bool {
        self.attempts > 1
    }

    /// Counts an attempt if one is due. Returns whether it is.
    pub fn attempt(&mut self, now: Instant, pauses: (Duration, Duration)) -> bool {
        let is_due = self.due(pauses).is_none_or(|due| now >= due);
        if is_due {
            self.last = Some(now);
            self.attempts = self.attempts.saturating_add(1);
        }
        is_due
    }
}
