//! Shows the containers' programs that the DNS thread runs. If it stops, Docker's resolver gets the queries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_common::resolver::{RENEWAL, TIMEOUT};
use overlay_dataplane::bpf::ResolverDeadline;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::sleep;

const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps extending the deadline, from [`Heartbeat::start`] to [`Heartbeat::stop`].
#[derive(Clone, Default)]
pub struct Heartbeat(Arc<Mutex<Option<Running>>>);

struct Running {
    deadline: ResolverDeadline,
    extended: Instant,
}

impl Heartbeat {
    /// Whether it has been started.
    pub fn is_running(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Extends the deadline now, and then from a task on `runtime`.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn start(&self, mut deadline: ResolverDeadline, runtime: &Handle) -> Result<()> {
        let extended = Instant::now();
        deadline.set(Some(TIMEOUT))?;
        *self.0.lock() = Some(Running { deadline, extended });
        let heartbeat = self.clone();
        runtime.spawn(async move {
            while heartbeat.is_running() {
                sleep(INTERVAL).await;
                heartbeat.beat(Instant::now());
            }
        });
        Ok(())
    }

    /// Extends the deadline, unless that has just been done. Call this for each query that has been read.
    pub fn beat(&self, now: Instant) {
        if let Some(running) = self
            .0
            .lock()
            .as_mut()
            .filter(|running| now - running.extended >= RENEWAL)
        {
            running.extended = now;
            set_or_log(&mut running.deadline, Some(TIMEOUT));
        }
    }

    /// Removes the deadline, so that queries wait for the next agent.
    pub fn stop(&self) {
        if let Some(mut running) = self.0.lock().take() {
            set_or_log(&mut running.deadline, None);
        }
    }
}

fn set_or_log(deadline: &mut ResolverDeadline, left: Option<Duration>) {
    if let Err(error) = deadline.set(left) {
        tracing::error!("can't set the deadline for containers' DNS queries: {error:#}");
    }
}
