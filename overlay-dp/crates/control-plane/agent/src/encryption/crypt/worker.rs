//! A crypt worker: two threads, for its queues of bulk flows and of sparse ones.
//!
//! The bulk thread may be busy all the time, and then waits for its turn on a busy CPU. The sparse
//! thread mostly sleeps, so it gets a CPU as soon as it wakes.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use overlay_common::fair_queue::{Class, Ticket, cost, segmented_len};
use overlay_common::punt;
use overlay_gso::batch::Batch;
use overlay_gso::socket::PacketSocket;
use parking_lot::{Mutex, MutexGuard};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::io::Errno;

use super::CryptState;
use super::placement::{Origin, Placement};
use super::queue::Queue;
use super::spin::SpinBudget;
use super::urgency::TimeSlice;

/// How long a spinning thread waits for the rest of a TCP GSO packet. Each part that it sends
/// alone wakes the receiver, and is acknowledged.
const REST_OF_TCP: Duration = Duration::from_micros(30);
/// By how many packets the bulk queue may overtake the sparse one. Both share replay windows.
const MAX_LEAD: u64 = overlay_esp::window::SIZE as u64 / 4;
/// More batches than a socket holds.
const MAX_BACKLOG: usize = 256;

/// Tells the threads to stop.
pub struct Stop {
    asked: AtomicBool,
    /// Becomes readable when they are to stop, which wakes those that wait for frames.
    event: OwnedFd,
}

impl Stop {
    /// # Errors
    /// Returns an error if the process has no file descriptor left.
    pub fn new() -> io::Result<Stop> {
        Ok(Stop {
            asked: AtomicBool::new(false),
            event: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    /// Makes all threads end after their current batch.
    ///
    /// # Errors
    /// Returns an error if they can't be woken.
    pub fn ask(&self) -> io::Result<()> {
        self.asked.store(true, Ordering::Release);
        rustix::io::write(&self.event, &1_u64.to_ne_bytes())?;
        Ok(())
    }

    fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Acquire)
    }

    /// Waits for a frame, or to be stopped.
    fn sleep(&self, socket: &PacketSocket) -> Result<(), Errno> {
        let socket = PollFd::new(socket, PollFlags::IN);
        let event = PollFd::new(&self.event, PollFlags::IN);
        match poll(&mut [socket, event], None) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// A worker with its sockets and buffers.
pub struct CryptWorker {
    shared: Arc<CryptState>,
    /// The bulk thread serves this queue, too, where the order of packets requires it.
    sparse: Mutex<(Queue, Batch)>,
    sparse_socket: Arc<PacketSocket>,
    joins_udp: bool,
}

impl CryptWorker {
    /// `joins_udp` says whether the kernel accepts UDP GSO packets.
    pub fn new(sparse: PacketSocket, shared: Arc<CryptState>, joins_udp: bool) -> CryptWorker {
        let sparse_socket = Arc::new(sparse);
        let queue = Queue::new(Arc::clone(&sparse_socket), Arc::clone(&shared), joins_udp);
        CryptWorker {
            shared,
            sparse: Mutex::new((queue, Batch::default())),
            sparse_socket,
            joins_udp,
        }
    }

    /// Serves the sparse queue until it is told to stop.
    ///
    /// # Errors
    /// Returns an error if it can't wait for frames.
    pub fn run_sparse(&self, stop: &Stop) -> Result<(), Errno> {
        let (mut placement, mut slice) = (Placement::new(), TimeSlice::default());
        while !stop.is_asked() {
            let now = Instant::now();
            let is_urgent = slice.has_paused(now) || self.shared.urgency.is_raised(now);
            slice.set_short(is_urgent);
            let mut sparse = self.sparse.lock();
            let (queue, batch) = &mut *sparse;
            queue.receive(batch);
            let (lone, is_empty, is_full) = (lone_packet(batch), batch.is_empty(), batch.is_full());
            queue.pass_and_flush(batch);
            MutexGuard::unlock_fair(sparse);
            if !is_empty {
                placement.follow(lone);
            }
            if !is_full {
                stop.sleep(&self.sparse_socket)?;
            }
        }
        Ok(())
    }

    /// Serves the bulk queue, which `socket` receives, until it is told to stop.
    ///
    /// # Errors
    /// Returns an error if it can't wait for frames.
    pub fn run_bulk(&self, socket: PacketSocket, stop: &Stop) -> Result<(), Errno> {
        let socket = Arc::new(socket);
        let shared = Arc::clone(&self.shared);
        let mut queue = Queue::new(Arc::clone(&socket), shared, self.joins_udp);
        let (mut batch, mut budget) = (Batch::default(), SpinBudget::new());
        let mut placement = Placement::new();
        let mut now = Instant::now();
        let mut lap = || {
            let before = std::mem::replace(&mut now, Instant::now());
            now - before
        };
        let (mut idle, mut lead_ends) = (Duration::ZERO, MAX_LEAD);
        while !stop.is_asked() {
            queue.receive(&mut batch);
            if !batch.is_empty() {
                for (flow, position) in sparse_predecessors(&mut batch) {
                    let flows = self.shared.flows.get();
                    self.drain_sparse(|| {
                        flows.and_then(|it| it.position_served(flow)) == Some(position)
                    });
                }
                if queue.passed() >= lead_ends {
                    self.drain_sparse(|| false);
                    lead_ends = queue.passed() + MAX_LEAD;
                }
                let lone = lone_packet(&mut batch);
                queue.pass_all(&mut batch);
                placement.follow(lone);
                budget.worked(lap());
                if budget.is_busy() {
                    self.shared.urgency.raise(Instant::now());
                }
                idle = Duration::ZERO;
            }
            if batch.is_full() {
                continue;
            }
            let spins = budget.is_left() && self.shared.may_spin();
            if !(spins && queue.expects_more() && idle < REST_OF_TCP) {
                queue.flush();
            }
            if spins {
                std::thread::yield_now();
            } else {
                stop.sleep(&socket)?;
            }
            let pause = lap();
            budget.paused(pause);
            idle += pause;
        }
        Ok(())
    }

    /// Serves the sparse queue until `is_done`, or until all frames that are there now have been sent.
    fn drain_sparse(&self, is_done: impl Fn() -> bool) {
        for _ in 0..MAX_BACKLOG {
            if is_done() {
                return;
            }
            let (queue, batch) = &mut *self.sparse.lock();
            queue.receive(batch);
            queue.pass_and_flush(batch);
            if !batch.is_full() {
                return;
            }
        }
    }
}

/// The flows and positions of the frames in the sparse queue that frames of the batch must follow.
fn sparse_predecessors(batch: &mut Batch) -> impl Iterator<Item = (u16, u16)> {
    batch.frames().flatten().filter_map(|(offload, frame)| {
        let ticket = Ticket::read(frame.first_chunk()?)?;
        (ticket.class == Class::BulkAfterSparse).then(|| {
            let gso_size = offload.segments.map_or(0, |it| it.size.into());
            let cost = cost(segmented_len(frame.len() as u32, gso_size));
            (ticket.flow, ticket.position.wrapping_sub(cost))
        })
    })
}

/// The origin of the batch's packet, if it has only one.
fn lone_packet(batch: &mut Batch) -> Option<Origin> {
    let mut frames = batch.frames();
    let (offload, frame) = frames.next()??;
    let is_alone = offload.segments.is_none() && frames.next().is_none();
    let marker = frame.first_chunk().filter(|_| is_alone)?;
    Some((punt::decode(marker)?.kind, Ticket::read(marker)?.cpu.into()))
}
