//! The queue of events for the agent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::api::Event;
use crate::tasks::Tasks;

/// Capacity of the agent's channel. Further events wait in the backlog.
const CHANNEL_CAPACITY: usize = 1024;
/// The size of the backlog at which nothing more is read from other hosts.
const MAX_BACKLOG: usize = 100_000;
/// How often a blocked reader checks the backlog.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Delivers events in order, without blocking the sender.
pub struct Events {
    queue: mpsc::UnboundedSender<Event>,
    backlog: AtomicUsize,
    is_expelled: AtomicBool,
    is_leaving: AtomicBool,
}

impl Events {
    /// Returns the queue, and the agent's end of it.
    pub fn start(tasks: &Tasks) -> (Arc<Events>, mpsc::Receiver<Event>) {
        let (queue, mut pending) = mpsc::unbounded_channel();
        let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let events = Arc::new(Events {
            queue,
            backlog: 0.into(),
            is_expelled: false.into(),
            is_leaving: false.into(),
        });
        let shared = events.clone();
        tasks.spawn(async move {
            while let Some(event) = pending.recv().await {
                if sender.send(event).await.is_err() {
                    pending.close();
                }
                shared.backlog.fetch_sub(1, Ordering::Relaxed);
            }
        });
        (events, receiver)
    }

    /// Queues an event. It is dropped if the agent no longer listens.
    pub fn send(&self, event: Event) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        if self.queue.send(event).is_err() {
            self.backlog.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Waits while the backlog is full, so that other hosts can't exhaust the memory.
    pub async fn wait_for_capacity(&self) {
        while self.backlog.load(Ordering::Relaxed) > MAX_BACKLOG {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records that this host leaves voluntarily, so that its removal isn't reported.
    pub fn set_leaving(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Records that this host was removed from the cluster, and reports that once.
    pub fn expel(&self) {
        if !self.is_expelled.swap(true, Ordering::Relaxed)
            && !self.is_leaving.load(Ordering::Relaxed)
        {
            tracing::warn!("this host was removed from its cluster");
            self.send(Event::Expelled);
        }
    }

    /// Returns true after [`Events::expel`].
    pub fn is_expelled(&self) -> bool {
        self.is_expelled.load(Ordering::Relaxed)
    }
}
