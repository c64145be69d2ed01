//! Passes containers' DNS queries and TCP segments from the slow path to the resolver, and the
//! replies back.
//!
//! All queues are bounded. What doesn't fit is dropped and counted, and is sent again by its sender.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::{Mutex, mpsc};

use crate::slowpath::DnsClient;

/// Capacity of each queue: more than the burst of one container.
const DEPTH: usize = 4096;

/// A message or segment, and the container that it is from.
pub type DnsRequest = (DnsClient, Vec<u8>);

/// What the gateway sends to a container.
pub enum DnsReply {
    /// A DNS message over UDP.
    Datagram(Vec<u8>),
    /// A TCP segment.
    Segment(Vec<u8>),
}

/// The queues.
pub struct DnsQueue {
    queries: Channel<DnsRequest>,
    segments: Channel<DnsRequest>,
    replies: Channel<(DnsClient, DnsReply)>,
    wakeups: OwnedFd,
    /// Queries and segments dropped because a container sent them too fast.
    pub refused: AtomicU64,
    /// Requests and replies dropped because a queue was full.
    pub overflowed: AtomicU64,
}

/// A queue with one reader, so its lock is never contended.
struct Channel<T> {
    sender: mpsc::Sender<T>,
    receiver: Mutex<mpsc::Receiver<T>>,
}

impl DnsQueue {
    /// Creates empty queues.
    ///
    /// # Errors
    /// Returns an error if the kernel can't provide an eventfd.
    pub fn new() -> Result<DnsQueue> {
        Ok(DnsQueue {
            queries: Channel::new(),
            segments: Channel::new(),
            replies: Channel::new(),
            wakeups: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            refused: AtomicU64::new(0),
            overflowed: AtomicU64::new(0),
        })
    }

    /// Queues a query for the resolver.
    pub fn push_query(&self, from: DnsClient, query: &[u8]) {
        self.push(&self.queries, (from, query.to_vec()));
    }

    /// Waits for the next query.
    pub async fn next_query(&self) -> Option<DnsRequest> {
        self.queries.receiver.lock().await.recv().await
    }

    /// Queues a TCP segment for the resolver.
    pub fn push_segment(&self, from: DnsClient, segment: &[u8]) {
        self.push(&self.segments, (from, segment.to_vec()));
    }

    /// Waits for the next segment. This is cancel safe.
    pub async fn next_segment(&self) -> Option<DnsRequest> {
        self.segments.receiver.lock().await.recv().await
    }

    /// Queues a reply for the slow path, and wakes it.
    pub fn push_reply(&self, to: DnsClient, reply: DnsReply) {
        self.push(&self.replies, (to, reply));
        self.wake();
    }

    /// The next reply, if there is one.
    pub fn next_reply(&self) -> Option<(DnsClient, DnsReply)> {
        self.replies.receiver.try_lock().ok()?.try_recv().ok()
    }

    /// Wakes the slow path.
    pub fn wake(&self) {
        // This only fails once the counter has reached 2^64 - 2.
        let _ = rustix::io::write(&self.wakeups, &1_u64.to_ne_bytes());
    }

    /// Signals every [`DnsQueue::wake`] to an edge-triggered poller. It needn't be read.
    pub fn wakeups(&self) -> BorrowedFd<'_> {
        self.wakeups.as_fd()
    }

    fn push<T>(&self, channel: &Channel<T>, item: T) {
        if channel.sender.try_send(item).is_err() {
            count(&self.overflowed);
        }
    }
}

impl<T> Channel<T> {
    fn new() -> Channel<T> {
        let (sender, receiver) = mpsc::channel(DEPTH);
        let receiver = Mutex::new(receiver);
        Channel { sender, receiver }
    }
}

/// Increments a counter.
pub fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}
