//! The background tasks of a running host, which all end at its shutdown.

use tokio::sync::watch;

/// Spawns tasks, and cancels them together.
#[derive(Default)]
pub struct Tasks {
    stopped: watch::Sender<bool>,
}

impl Tasks {
    /// Runs a task until it ends or [`Tasks::stop`] is called.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // The task holds a sender, so that dropping `self` cancels nothing.
        let sender = self.stopped.clone();
        tokio::spawn(async move {
            let mut stopped = sender.subscribe();
            tokio::select! {
                _ = stopped.wait_for(|stopped| *stopped) => {}
                () = task => {}
            }
        });
    }

    /// Cancels all tasks, including those that are spawned later.
    pub fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Returns true after [`Tasks::stop`].
    pub fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }
}
