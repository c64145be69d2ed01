//! Decides when jobs run. A job runs at most once at a time, and is retried when it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_core::backoff::Backoff;

use super::Job;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// The jobs that are due, running or failing.
#[derive(Default)]
pub struct Jobs {
    due: BTreeMap<Job, Instant>,
    /// Those of `due` that aren't running, by time.
    queue: BTreeSet<(Instant, Job)>,
    /// The running jobs, with their start times.
    running: BTreeMap<Job, Instant>,
    failures: BTreeMap<Job, Failure>,
}

/// A series of failed attempts.
pub struct Failure {
    /// The start of the first one.
    pub since: Instant,
    /// The last one's error.
    pub error: String,
    backoff: Backoff,
}

impl Jobs {
    /// Schedules a job for `at`, unless it is due earlier. A running job then runs again.
    pub fn schedule(&mut self, job: Job, at: Instant) {
        let at = self.cancel(&job).map_or(at, |due| due.min(at));
        if !self.running.contains_key(&job) {
            self.queue.insert((at, job.clone()));
        }
        self.due.insert(job, at);
    }

    /// Undoes [`Jobs::schedule`]. Returns when the job was due.
    pub fn cancel(&mut self, job: &Job) -> Option<Instant> {
        let due = self.due.remove(job)?;
        self.queue.remove(&(due, job.clone()));
        Some(due)
    }

    /// When the next job is due.
    pub fn next_due(&self) -> Option<Instant> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Marks a job that is due as running, and returns it.
    pub fn start(&mut self, now: Instant) -> Option<Job> {
        let (_, job) = self.queue.first().filter(|(at, _)| *at <= now)?.clone();
        self.cancel(&job);
        self.running.insert(job.clone(), now);
        Some(job)
    }

    /// Undoes [`Jobs::start`], and schedules the job for `at`. An earlier failure still counts.
    pub fn postpone(&mut self, job: Job, at: Instant) {
        self.running.remove(&job);
        self.schedule(job, at);
    }

    /// Records the end of a job, and schedules a retry after an error. Returns when it had started.
    pub fn finish(&mut self, job: &Job, error: Option<&String>, now: Instant) -> Instant {
        let since = self.running.remove(job).unwrap_or(now);
        self.queue
            .extend(self.due.get(job).map(|due| (*due, job.clone())));
        let earlier = self.failures.remove(job);
        if let Some(error) = error.cloned() {
            let (since, mut backoff) = earlier.map_or((since, RETRY_BACKOFF), |earlier| {
                (earlier.since, earlier.backoff)
            });
            self.schedule(job.clone(), now + backoff.next_delay());
            self.failures.insert(
                job.clone(),
                Failure {
                    since,
                    error,
                    backoff,
                },
            );
        }
        since
    }

    /// The jobs whose last attempt has failed.
    pub fn failures(&self) -> &BTreeMap<Job, Failure> {
        &self.failures
    }
}
