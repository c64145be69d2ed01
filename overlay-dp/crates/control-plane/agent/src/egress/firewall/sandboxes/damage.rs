//! Notices when a container changes our table, as firewall and VPN images do with `nft flush ruleset`.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use overlay_netfilter::monitor::Monitor;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::{Loader, THREADS};

/// The least time between two checks, which limits the work that a container can cause.
const CHECK_DELAY: Duration = Duration::from_secs(1);

/// Watches one table.
pub struct DamageWatch {
    loader: Arc<Mutex<Loader>>,
    monitor: Option<Monitor>,
}

impl DamageWatch {
    /// Subscribes to nothing until there is a table.
    pub fn new(loader: &Arc<Mutex<Loader>>) -> DamageWatch {
        DamageWatch {
            loader: Arc::clone(loader),
            monitor: None,
        }
    }

    /// Completes when the kernel's table differs from the one that was loaded.
    pub async fn wait(&mut self) {
        loop {
            sleep(CHECK_DELAY).await;
            if self.monitor.is_none() {
                self.monitor = read(&self.loader, Loader::subscribe).await;
            }
            let Some(monitor) = &mut self.monitor else {
                return pending().await;
            };
            if read(&self.loader, Loader::difference).await.is_some() {
                return;
            }
            poll_fn(|task| {
                let mut changed = Poll::Pending;
                monitor.drain(task, |_| changed = Poll::Ready(()));
                changed
            })
            .await;
        }
    }
}

async fn read<T: Send + 'static>(
    loader: &Arc<Mutex<Loader>>,
    method: fn(&Loader) -> Option<T>,
) -> Option<T> {
    let (_permit, loader) = (THREADS.acquire().await, Arc::clone(loader));
    spawn_blocking(move || method(&loader.lock())).await.ok()?
}
