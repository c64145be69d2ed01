//! How late managers have been recently, because their CPUs or disks are busy.
//!
//! The transport's round trip doesn't show that. Without it, managers that answer more slowly than
//! the timeouts allow would never get a quorum, although all are healthy.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Longer delays count as this much, which bounds how long a dead leader goes unnoticed.
const MAX: Duration = Duration::from_secs(2);
/// The time in which the estimate falls to half.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// The peak of recent delays. It rises at once, and decays exponentially.
#[derive(Default)]
pub(crate) struct Lag(Mutex<Option<(Instant, Duration)>>);

impl Lag {
    /// Records a delay. Only what has happened late counts, not what has never happened: a dead
    /// manager must not slow down the others.
    pub fn record(&self, delay: Duration, now: Instant) {
        let mut peak = self.0.lock();
        *peak = Some((now, decayed(*peak, now).max(delay.min(MAX))));
    }

    /// What to add to the transport's round trip. Timeouts allow several round trips, which suits an
    /// average, so half of the peak is enough.
    pub fn round_trip(&self, now: Instant) -> Duration {
        decayed(*self.0.lock(), now) / 2
    }
}

fn decayed(peak: Option<(Instant, Duration)>, now: Instant) -> Duration {
    peak.map_or(Duration::ZERO, |(when, delay)| {
        let age = now.saturating_duration_since(when);
        delay.mul_f64(0.5_f64.powf(age.div_duration_f64(HALF_LIFE)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_bounded_and_decays() {
        let (lag, start) = (Lag::default(), Instant::now());
        assert_eq!(lag.round_trip(start), Duration::ZERO);
        lag.record(MAX * 100, start);
        lag.record(Duration::ZERO, start);
        assert_eq!(lag.round_trip(start), MAX / 2);
        assert_eq!(lag.round_trip(start + HALF_LIFE * 2), MAX / 8);
    }
}
