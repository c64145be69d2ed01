//! Notices from the kernel's events that another program has taken down or flushed our interfaces,
//! as a restart of the host's network service does. No I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use overlay_core::backoff::Backoff;
use tokio::time::Instant;

/// The pause before the first repair, in which the other program finishes its changes.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// The delay grows with each repair, so that the two programs don't fight.
const BACKOFF: Backoff = Backoff::new(FIRST_DELAY, Duration::from_secs(16));
/// After this long without a repair, the pause starts over.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// The interfaces that may need a repair, by name.
#[derive(Default)]
pub struct Drift {
    /// Those that were last seen down. New ones are for a moment, too.
    down: BTreeSet<String>,
    /// Those that may have lost an address or a route, or be gone.
    changed: BTreeSet<String>,
    due: Option<Instant>,
    /// The time of the last repair, and the number of repairs since the last quiet time.
    repairs: Option<(Instant, u32)>,
}

impl Drift {
    /// Records whether an interface is up.
    pub fn set_up(&mut self, name: &str, is_up: bool, now: Instant) {
        if is_up {
            self.down.remove(name);
        } else {
            self.down.insert(name.to_owned());
            self.schedule(now);
        }
    }

    /// Records that an interface has to be checked.
    pub fn suspect(&mut self, name: String, now: Instant) {
        self.changed.insert(name);
        self.schedule(now);
    }

    /// When to call [`Drift::take`].
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// The interfaces to check now.
    pub fn take(&mut self) -> BTreeSet<String> {
        self.due = None;
        let mut all = std::mem::take(&mut self.changed);
        all.append(&mut self.down);
        all
    }

    /// Records that something had to be repaired.
    pub fn repaired(&mut self, now: Instant) {
        self.repairs = Some((now, self.recent_repairs(now).saturating_add(1)));
    }

    fn schedule(&mut self, now: Instant) {
        let delay = BACKOFF.nth_delay(self.recent_repairs(now));
        self.due = self.due.or(Some(now + delay));
    }

    fn recent_repairs(&self, now: Instant) -> u32 {
        let recent = self.repairs.filter(|(at, _)| now < *at + QUIET_TIME);
        recent.map_or(0, |(_, count)| count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_that_comes_up_by_itself_is_not_checked() {
        let (mut drift, now) = (Drift::default(), Instant::now());
        drift.set_up("ovp-new", false, now);
        drift.set_up("ovl-punt", false, now);
        drift.set_up("ovp-new", true, now);
        assert_eq!(drift.due(), Some(now + FIRST_DELAY));
        assert_eq!(Vec::from_iter(drift.take()), ["ovl-punt"]);
        assert_eq!(drift.due(), None);
    }

    #[test]
    fn repeated_repairs_slow_down_until_the_host_is_quiet() {
        let (mut drift, mut now) = (Drift::default(), Instant::now());
        let mut fight = |pause: Duration| {
            now += pause;
            drift.suspect("ovr-4096".to_owned(), now);
            let delay = drift.due().unwrap() - now;
            now += delay;
            drift.take();
            drift.repaired(now);
            delay.as_millis()
        };
        let delays = [Duration::ZERO; 7].map(&mut fight);
        assert_eq!(delays, [500, 1000, 2000, 4000, 8000, 16000, 16000]);
        assert_eq!(fight(QUIET_TIME), 500);
    }
}
