//! Decides from other hosts' reports whether this host is reachable, without I/O.

use std::time::Duration;

/// The interval between checks while all is well.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The interval while no other host reaches this one. It is ten times as long after the warning.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive failures that make this host unreachable.
const MAX_FAILURES: u8 = 2;
/// How long a worker must be unreachable to count as behind NAT, which is permanent. That is longer
/// than a reload of a firewall takes, or the self-test's return from XDP.
const NAT_TIMEOUT: Duration = Duration::from_secs(40);

/// Whether other hosts reach this one's data path.
#[derive(Debug, Default)]
pub struct Inbound {
    failures: u8,
    first_failure: Duration,
    is_reached: bool,
}

impl Inbound {
    /// Records one check: whether each host that has responded reaches this one. Returns true if
    /// this host was unreachable, and no longer is.
    pub fn record(&mut self, reports: &[bool], now: Duration) -> bool {
        let was_unreachable = self.failures >= MAX_FAILURES;
        self.is_reached = reports.contains(&true);
        if self.is_reached {
            self.failures = 0;
        } else if !reports.is_empty() {
            self.failures = self.failures.saturating_add(1);
        }
        if self.failures <= 1 {
            self.first_failure = now;
        }
        was_unreachable && self.is_reached
    }

    /// Returns true if this host has just become unreachable.
    pub fn is_newly_unreachable(&self) -> bool {
        self.failures == MAX_FAILURES
    }

    /// Returns true if this host should move behind NAT. There is no wait if NAT traversal
    /// `was_just_enabled`, which is the operator's response to the warning.
    pub fn needs_nat_traversal(&self, was_just_enabled: bool, now: Duration) -> bool {
        self.failures >= MAX_FAILURES
            && (was_just_enabled || now >= self.first_failure + NAT_TIMEOUT)
    }

    /// The time until the next check.
    pub fn interval(&self) -> Duration {
        match self.is_reached {
            true => CHECK_INTERVAL,
            false if self.failures > MAX_FAILURES => 10 * RETRY_INTERVAL,
            false => RETRY_INTERVAL,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 20 checks. Returns the seconds of the warnings, and that of the move behind NAT.
    fn run(reports_at: fn(u64) -> &'static [bool], enabled_at: u64) -> (Vec<u64>, Option<u64>) {
        let (mut inbound, mut now, mut warnings) = (Inbound::default(), Duration::ZERO, vec![]);
        for _ in 0..20 {
            now += inbound.interval();
            let second = now.as_secs();
            inbound.record(reports_at(second), now);
            if inbound.needs_nat_traversal(second == enabled_at, now) {
                return (warnings, Some(second));
            }
            warnings.extend(inbound.is_newly_unreachable().then_some(second));
        }
        (warnings, None)
    }

    #[test]
    fn only_a_lasting_failure_moves_a_host_behind_nat() {
        assert_eq!(run(|_| &[false], 0), (vec![4], Some(46)));
        assert_eq!(run(|_| &[false], 6), (vec![4], Some(6)));
        assert_eq!(run(|_| &[false, true], 2), (vec![], None));
        assert_eq!(run(|_| &[], 6), (vec![], None));
        assert_eq!(
            run(|now| if now < 30 { &[false] } else { &[true] }, 0),
            (vec![4], None)
        );
    }
}
