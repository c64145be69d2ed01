//! Decides whether a worker that has nothing to do keeps asking for frames, or sleeps.
//!
//! In a fast stream the pauses are short. Waking the worker after each costs more than they last, and the kernel tends to
//! wake it on the CPU that feeds it, where the two take turns while another CPU is idle.

use std::time::Duration;

use rustix::thread::sched_getaffinity;

/// How many times as long as it has worked a worker may spin. So one that works less than a third of the time sleeps.
const PER_WORK: i64 = 2;
/// The longest spin, in nanoseconds.
const LONGEST: i64 = 1_000_000;
/// The most that pauses are held against a worker, in nanoseconds. A burst that earns less causes no spinning.
const DEEPEST: i64 = -4_000_000;
/// Whoever keeps the CPU for this long when a spinning worker offers it has other work than the worker's packets.
const TAKEN: Duration = Duration::from_micros(1500);
/// For how long a worker doesn't spin after that. One that sleeps gets the CPU back sooner.
const BACKOFF: Duration = Duration::from_millis(50);
/// That time doubles up to this while the CPU is in demand. The agent's cgroup outweighs a container's, so a busy
/// container gets the CPU only at one tick in several, however often it is offered.
const MAX_BACKOFF: Duration = Duration::from_millis(1600);
/// After this long without a backoff, the CPU is no longer in demand.
const CALM: Duration = Duration::from_millis(250);

/// Whether the calling thread may use several CPUs, and no cgroup quota limits its time on them.
pub fn has_spare_cpus() -> bool {
    // This is the smaller one of the quota and the number of CPUs.
    let usable = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
    usable > 1 && sched_getaffinity(None).is_ok_and(|cpus| cpus.count() as usize <= usable)
}

/// The time that a worker may spin: work earns it, and pauses use it up.
pub struct SpinBudget {
    nanoseconds: i64,
    backoff: Duration,
    /// The length of the last backoff, and the time since its end.
    last_backoff: Duration,
    calm: Duration,
}

impl SpinBudget {
    /// That of a worker which has been idle.
    pub fn new() -> SpinBudget {
        SpinBudget {
            nanoseconds: DEEPEST,
            backoff: Duration::ZERO,
            last_backoff: Duration::ZERO,
            calm: CALM,
        }
    }

    /// Notes that the worker has handled frames for this time.
    pub fn worked(&mut self, time: Duration) {
        self.add(time, PER_WORK);
    }

    /// Notes that it has slept for this time, or offered the CPU to others once if it may spin.
    pub fn paused(&mut self, time: Duration) {
        let was_taken = self.is_left() && time >= TAKEN;
        self.add(time, -1);
        if was_taken {
            self.backoff = if self.calm < CALM {
                MAX_BACKOFF.min(2 * self.last_backoff)
            } else {
                BACKOFF
            };
            (self.last_backoff, self.calm) = (self.backoff, Duration::ZERO);
        }
    }

    /// Whether it has lately worked a third of the time or more.
    pub fn is_busy(&self) -> bool {
        self.nanoseconds > 0
    }

    /// Whether it may spin now.
    pub fn is_left(&self) -> bool {
        self.is_busy() && self.backoff.is_zero()
    }

    fn add(&mut self, time: Duration, factor: i64) {
        self.calm = self.calm.saturating_add(time.saturating_sub(self.backoff));
        self.backoff = self.backoff.saturating_sub(time);
        let time = u32::try_from(time.as_nanos()).unwrap_or(u32::MAX);
        self.nanoseconds = (self.nanoseconds + i64::from(time) * factor).clamp(DEEPEST, LONGEST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For how many microseconds of its last pause a worker spins that works and pauses in turns.
    fn spun(work: u64, pause: u64) -> usize {
        let mut budget = SpinBudget::new();
        for _ in 0..1000 {
            budget.paused(Duration::from_micros(pause));
            budget.worked(Duration::from_micros(work));
        }
        let spins = |_: &u64| {
            let is_left = budget.is_left();
            budget.paused(Duration::from_micros(1));
            is_left
        };
        (0..pause).take_while(spins).count()
    }

    #[test]
    fn a_busy_worker_spins_through_short_pauses() {
        assert_eq!(spun(100, 150), 150);
    }

    #[test]
    fn light_traffic_and_short_bursts_cause_no_spinning() {
        assert_eq!(spun(100, 250), 0);
        assert_eq!(spun(1500, 100_000), 0);
        assert_eq!(spun(20, u64::MAX), 0);
    }

    #[test]
    fn a_cpu_that_others_need_is_left_to_them_for_a_while() {
        let mut budget = SpinBudget::new();
        budget.worked(BACKOFF);
        budget.paused(TAKEN);
        budget.worked(BACKOFF / 2);
        assert!(!budget.is_left());
        budget.worked(BACKOFF / 2);
        assert!(budget.is_left());
    }

    #[test]
    fn a_cpu_that_stays_in_demand_is_left_to_others_for_longer() {
        let mut budget = SpinBudget::new();
        let backoffs = [100, 100, 100, 100, 100, 100, 100, 300].map(|calm| {
            budget.worked(budget.backoff + Duration::from_millis(calm));
            budget.paused(TAKEN);
            budget.backoff.as_millis()
        });
        assert_eq!(backoffs, [50, 100, 200, 400, 800, 1600, 1600, 50]);
    }

    #[test]
    fn spinning_ends_a_millisecond_after_a_stream() {
        assert_eq!(spun(60_000_000, 1_000_000), 1000);
    }
}
