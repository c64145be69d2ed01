//! Schedules the retries of an operation.

use std::time::Instant;

use overlay_core::backoff::Backoff;

/// The attempts made so far. The backoff is an argument, because it may change between attempts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attempts {
    last: Option<Instant>,
    count: u32,
}

impl Attempts {
    /// Returns when the next attempt is due, or `None` before the first one.
    pub fn due(&self, backoff: Backoff) -> Option<Instant> {
        Some(self.last? + backoff.nth_delay(self.count.saturating_sub(1)))
    }

    /// Whether there has been more than one attempt.
    pub fn is_repeated(&self) -> bool {
        self.count > 1
    }

    /// Counts an attempt if one is due, and returns true in that case.
    pub fn start_if_due(&mut self, now: Instant, backoff: Backoff) -> bool {
        let is_due = self.due(backoff).is_none_or(|due| now >= due);
        if is_due {
            self.last = Some(now);
            self.count = self.count.saturating_add(1);
        }
        is_due
    }
}
