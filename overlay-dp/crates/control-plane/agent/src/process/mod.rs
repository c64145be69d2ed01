//! The agent as a process: its privileges, locks, signals and service manager.

mod lock;
pub mod privileges;
pub mod service_manager;

use anyhow::Result;
use tokio::signal::unix::{Signal, SignalKind, signal};

pub use lock::{Lock, lock, lock_instance};

/// The agent ended because its host is no longer a member of the cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "this host was removed from the cluster, and its containers were detached: to come back, join \
     again with a token"
)]
pub struct Expelled;

impl Expelled {
    /// The program's exit status in that case. It tells a service manager not to restart the agent.
    pub const EXIT_STATUS: u8 = 3;
}

/// The signals that stop the agent.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

impl Signals {
    /// Registers the handlers.
    pub fn new() -> Result<Signals> {
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}
