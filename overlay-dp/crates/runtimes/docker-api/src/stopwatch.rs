//! Measures time without Swarm's elections, so that a limit for some work only counts the time in which Swarm can do it.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The total length of periods that may overlap, as those of concurrent requests do.
#[derive(Default)]
pub(crate) struct Pauses {
    total: Duration,
    /// When the latest one has ended.
    end: Option<Instant>,
}

/// A clock that stands still while a client waits for an election that Swarm then completes.
pub struct Stopwatch<'a> {
    pauses: &'a Mutex<Pauses>,
    started: Instant,
    /// The length of the pauses before the start.
    earlier: Duration,
}

impl Pauses {
    /// Adds the part of a period that lies after all earlier ones.
    pub fn add(&mut self, start: Instant, end: Instant) {
        let start = self.end.replace(end).map_or(start, |last| last.max(start));
        self.total += end - start;
    }
}

impl<'a> Stopwatch<'a> {
    pub(crate) fn start(pauses: &'a Mutex<Pauses>) -> Self {
        let earlier = pauses.lock().total;
        Self {
            pauses,
            started: Instant::now(),
            earlier,
        }
    }

    /// The time since the start, without the elections.
    pub fn elapsed(&self) -> Duration {
        let paused = self.pauses.lock().total - self.earlier;
        self.started.elapsed().saturating_sub(paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_later_pauses_are_subtracted_and_each_moment_once() {
        const SECOND: Duration = Duration::from_secs(1);
        let (pauses, zero) = (Mutex::<Pauses>::default(), Instant::now());
        let add = |start: u32, end: u32| {
            pauses
                .lock()
                .add(zero + start * SECOND, zero + end * SECOND)
        };
        add(0, 5);
        tokio::time::advance(10 * SECOND).await;
        let stopwatch = Stopwatch::start(&pauses);
        add(20, 30);
        add(20, 40);
        add(35, 50);
        tokio::time::advance(60 * SECOND).await;
        assert_eq!(stopwatch.elapsed(), 30 * SECOND);
    }
}
