//! Notices from the kernel's events that another program has taken down or flushed our interfaces,
//! as a restart of the host's network service does, or has added addresses or routes to them. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use overlay_core::backoff::Backoff;
use tokio::time::Instant;

/// The pause before the first repair, in which the other program finishes its changes.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// The delay grows with each repair, so that the two programs don't fight.
const BACKOFF: Backoff = Backoff::new(FIRST_DELAY, Duration::from_secs(16));
/// After this long without a repair, the pause starts over.
const QUIET_TIME: Duration = Duration::from_secs(60);
/// The pause before a foreign address or route is removed. It starts short, because the host's
/// traffic is misrouted meanwhile, and grows while the other program adds them again at once.
const REMOVAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(16));
/// After this long without a removal from an interface, that pause starts over. A DHCP client
/// probes for at least 4 s before it takes another link-local address (RFC 3927, section 2.2.1).
const REMOVAL_QUIET_TIME: Duration = Duration::from_secs(3);
/// The minimum time between two warnings about removals, which may go on for as long as the host runs.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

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

/// The interfaces that may have foreign addresses or routes. Each has its own pace, so that a DHCP
/// client that serves many of them slowly doesn't count as fast.
#[derive(Default)]
pub struct Additions {
    /// When to check each interface, by index. `None` stands for all interfaces.
    due: BTreeMap<Option<u32>, Instant>,
    /// The time of each interface's last removal, and the number of removals since its last quiet time.
    removals: BTreeMap<u32, (Instant, u32)>,
    warned: Option<Instant>,
}

impl Additions {
    /// Records that an interface has got an address or a route.
    pub fn suspect(&mut self, ifindex: u32, now: Instant) {
        self.removals.retain(|index, (at, _)| {
            now < *at + REMOVAL_QUIET_TIME || self.due.contains_key(&Some(*index))
        });
        let count = self.removals.get(&ifindex).map_or(0, |(_, count)| *count);
        let due = now + REMOVAL_BACKOFF.nth_delay(count);
        self.due.entry(Some(ifindex)).or_insert(due);
    }

    /// Schedules a check of all interfaces at once.
    pub fn suspect_all(&mut self, now: Instant) {
        self.due.insert(None, now);
    }

    /// Schedules a check of all interfaces after the longest pause. That check reads all of the
    /// host's routes, so it must not follow each of many overruns or errors.
    pub fn suspect_all_later(&mut self, now: Instant) {
        self.due
            .entry(None)
            .or_insert(now + REMOVAL_BACKOFF.max_delay());
    }

    /// When to call [`Additions::take`].
    pub fn due(&self) -> Option<Instant> {
        self.due.values().min().copied()
    }

    /// The indexes of the interfaces to check now. `None` stands for all interfaces.
    pub fn take(&mut self, now: Instant) -> Vec<Option<u32>> {
        let all = std::mem::take(&mut self.due).into_iter();
        let (due, later): (BTreeMap<_, _>, _) = all.partition(|(_, due)| *due <= now);
        self.due = later;
        due.into_keys().collect()
    }

    /// Records a removal from an interface. Returns true if it is time for a warning.
    pub fn removed(&mut self, ifindex: u32, now: Instant) -> bool {
        let (at, count) = self.removals.entry(ifindex).or_insert((now, 0));
        (*at, *count) = (now, count.saturating_add(1));
        let is_time = self
            .warned
            .is_none_or(|warned| now >= warned + WARNING_INTERVAL);
        if is_time {
            self.warned = Some(now);
        }
        is_time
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

    #[test]
    fn removals_slow_down_only_for_an_interface_that_gets_addresses_back_at_once() {
        let (mut additions, mut now) = (Additions::default(), Instant::now());
        let mut warnings = 0;
        let mut fight = |ifindex, pause: Duration| {
            now += pause;
            additions.suspect(ifindex, now);
            assert!(additions.take(now).is_empty());
            let delay = additions.due().unwrap() - now;
            now += delay;
            assert_eq!(additions.take(now), [Some(ifindex)]);
            warnings += u32::from(additions.removed(ifindex, now));
            delay.as_millis()
        };
        let delays = [7; 13].map(|ifindex| fight(ifindex, Duration::ZERO));
        assert_eq!(delays[..3], [10, 20, 40]);
        assert_eq!(delays[10..], [10240, 16000, 16000]);
        assert_eq!(fight(8, Duration::ZERO), 10);
        assert_eq!(fight(7, REMOVAL_QUIET_TIME), 10);
        assert_eq!(warnings, 1);
    }
}
