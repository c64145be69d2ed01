//! Whether a host's agent is silent. Nobody reports the end of a silent host's tasks, so they drain.

use std::time::Duration;

/// How long an agent may be down before it is silent. A restart is shorter, and moves no client. SWIM
/// adds about a second, so a task that has ended gets no connections after five.
const DOWN_DELAY: Duration = Duration::from_secs(3);
/// How long a silent agent must be up again. It needs that time to withdraw the tasks that have ended,
/// and an agent that fails at each start never gets that far.
const UP_DELAY: Duration = Duration::from_secs(2);

/// SWIM's verdict on an agent, with a delay in both directions.
#[derive(Debug, Default)]
pub struct Silence {
    is_silent: bool,
    /// When `is_silent` changes, if SWIM's verdict differs from it.
    deadline: Option<Duration>,
}

impl Silence {
    /// Whether the agent is silent.
    pub fn is_silent(&self) -> bool {
        self.is_silent
    }

    /// When [`Silence::on_timeout`] is due.
    pub fn deadline(&self) -> Option<Duration> {
        self.deadline
    }

    /// Handles SWIM's verdict. Idempotent.
    pub fn on_swim(&mut self, is_down: bool, now: Duration) {
        let delay = if is_down { DOWN_DELAY } else { UP_DELAY };
        self.deadline = (is_down != self.is_silent).then(|| self.deadline.unwrap_or(now + delay));
    }

    /// Returns the new state if the deadline has passed.
    pub fn on_timeout(&mut self, now: Duration) -> Option<bool> {
        self.deadline.take_if(|deadline| *deadline <= now)?;
        self.is_silent = !self.is_silent;
        Some(self.is_silent)
    }
}
