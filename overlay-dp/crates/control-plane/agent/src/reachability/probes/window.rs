//! The results of the last probes to one VTEP.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of probes that are kept.
const PROBES: usize = 100;
/// A round trip's weight in the moving average is 1 / 8, as in TCP (RFC 6298, section 2).
const WEIGHT: u32 = 8;
/// A path is lossy if the window has so many separate losses, which takes a rate of about 7 %.
const LOSSES: usize = 6;
/// One of them must be among so many of the last probes. At a rate of 20 %, that fails once in 800 times.
const RECENT: usize = 30;

/// The results of the last probes.
#[derive(Debug, Default)]
pub struct Window {
    /// Round-trip times, or `None` for lost probes.
    probes: VecDeque<Option<Duration>>,
    average: Option<Duration>,
}

/// Round-trip times of the answered probes in the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Latency {
    pub min: Duration,
    /// Moving average, which also includes older probes.
    pub average: Duration,
    /// The 99th percentile.
    pub p99: Duration,
}

impl Window {
    /// A probe was answered.
    pub fn answered(&mut self, rtt: Duration) {
        self.average = Some(match self.average {
            None => rtt,
            Some(average) => (average * (WEIGHT - 1) + rtt) / WEIGHT,
        });
        self.push(Some(rtt));
    }

    /// A probe wasn't answered in time.
    pub fn lost(&mut self) {
        self.push(None);
    }

    fn push(&mut self, probe: Option<Duration>) {
        if self.probes.len() == PROBES {
            self.probes.pop_front();
        }
        self.probes.push_back(probe);
    }

    pub fn average(&self) -> Option<Duration> {
        self.average
    }

    /// Round-trip times. Returns `None` if no probe in the window was answered.
    pub fn latency(&self) -> Option<Latency> {
        let mut rtts: Vec<Duration> = self.probes.iter().flatten().copied().collect();
        rtts.sort_unstable();
        // The nearest rank: of 100 probes, the second slowest.
        let rank = (rtts.len() * 99).div_ceil(100);
        Some(Latency {
            min: *rtts.first()?,
            average: self.average?,
            p99: *rtts.get(rank.checked_sub(1)?)?,
        })
    }

    /// The number of lost probes, and of all probes.
    pub fn loss(&self) -> (usize, usize) {
        let lost = self.probes.iter().filter(|probe| probe.is_none()).count();
        (lost, self.probes.len())
    }

    /// Whether the loss is frequent, and goes on. An outage counts once, however long it was.
    pub fn is_lossy(&self) -> bool {
        let pairs = self.probes.iter().zip(self.probes.iter().skip(1));
        let losses = pairs.filter(|(before, probe)| before.is_some() && probe.is_none());
        losses.count() >= LOSSES && self.probes.iter().rev().take(RECENT).any(Option::is_none)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_loss_that_goes_on_is_lossy() {
        let after = |is_lost: fn(usize) -> bool| {
            let mut window = Window::default();
            for number in 0..PROBES {
                window.push((!is_lost(number)).then_some(Duration::ZERO));
            }
            window.is_lossy()
        };
        assert!(after(|number| number % 10 == 5));
        assert!(!after(|number| number % 25 == 5), "rare");
        assert!(!after(|number| (20..95).contains(&number)), "an outage");
        assert!(!after(|number| number < 70 && number % 5 == 1), "over");
    }

    #[test]
    fn the_last_hundred_count() {
        let ms = Duration::from_millis;
        let mut window = Window::default();
        assert_eq!((window.latency(), window.loss()), (None, (0, 0)));
        window.lost();
        assert_eq!((window.latency(), window.loss()), (None, (1, 1)));
        for n in 1..=100 {
            window.answered(ms(n));
        }
        assert_eq!(window.loss(), (0, 100));
        let latency = window.latency().unwrap();
        assert_eq!((latency.min, latency.p99), (ms(1), ms(99)));
        assert!(latency.average > ms(90) && latency.average < ms(100));
        for _ in 0..100 {
            window.lost();
        }
        assert_eq!((window.latency(), window.loss()), (None, (100, 100)));
    }
}
