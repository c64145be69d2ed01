//! A thread that runs a [`Worker`] on the punt link's socket.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;

use super::punt_socket::PuntSocket;

/// The work that the thread does with its socket.
pub trait Worker: Send + 'static {
    /// Handles one batch of received frames, and whatever else is due.
    fn batch(&mut self, socket: &mut PuntSocket);

    /// How long to sleep if nothing arrives. `None` means until woken. `unsent` is the number of
    /// frames that the kernel has yet to accept.
    fn pause(&self, unsent: usize) -> Option<Duration>;
}

/// The running thread. Dropping this stops it, and waits for its end.
pub struct SocketThread {
    /// A duplicate of an AF_XDP socket, for the BPF map that leads frames to it.
    xdp: Option<OwnedFd>,
    stop: Arc<AtomicBool>,
    stop_event: OwnedFd,
    thread: Option<JoinHandle<()>>,
}

impl SocketThread {
    /// Starts the thread. Writing to the eventfd `wakeups` also wakes it. The eventfd must live as
    /// long as the worker.
    ///
    /// # Errors
    /// Returns an error if the kernel can't provide a thread or a file descriptor.
    pub fn start(
        name: &str,
        mut socket: PuntSocket,
        wakeups: Option<BorrowedFd<'_>>,
        mut worker: impl Worker,
    ) -> Result<SocketThread> {
        let stop_event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        // Edge-triggered, so nobody has to read the eventfds. The loop checks everything before it
        // sleeps.
        let edge = EventFlags::IN | EventFlags::ET;
        let descriptors = [Some(socket.as_fd()), Some(stop_event.as_fd()), wakeups];
        for (number, fd) in (0..).zip(descriptors.into_iter().flatten()) {
            epoll::add(&epoll, fd, EventData::new_u64(number), edge)?;
        }
        let xdp = socket.xdp().map(|fd| fd.try_clone_to_owned()).transpose()?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = name.to_owned();
        let run = move || {
            overlay_host::sched::set_short_slices(true);
            // This is checked after every batch, so that a flood can't delay the stop.
            while !stopped.load(Ordering::Acquire) {
                worker.batch(&mut socket);
                let unsent = socket.flush().unwrap_or_else(|error| {
                    tracing::warn!(thread, %error, "can't send frames");
                    0
                });
                if socket.has_more() {
                    continue;
                }
                if let Err(error) = wait(&epoll, worker.pause(unsent)) {
                    tracing::error!(thread, %error, "the thread ends: it can't wait for frames");
                    return;
                }
            }
        };
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        Ok(SocketThread {
            xdp,
            stop,
            stop_event,
            thread: Some(thread.with_context(|| format!("can't start the thread {name}"))?),
        })
    }

    /// The socket from which the thread receives, if it is one of AF_XDP.
    pub fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.xdp.as_ref().map(OwnedFd::as_fd)
    }

    /// Returns false if the thread has ended without being told to.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|t| !t.is_finished())
    }
}

impl Drop for SocketThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        if let Err(error) = rustix::io::write(&self.stop_event, &1_u64.to_ne_bytes()) {
            tracing::error!(%error, "can't stop a packet thread");
            return;
        }
        if self
            .thread
            .take()
            .is_some_and(|thread| thread.join().is_err())
        {
            tracing::error!("a packet thread panicked");
        }
    }
}

fn wait(epoll: &OwnedFd, timeout: Option<Duration>) -> rustix::io::Result<()> {
    let timeout = timeout.map(|timeout| Timespec {
        tv_sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: timeout.subsec_nanos().into(),
    });
    let mut events = [MaybeUninit::<Event>::uninit(); 3];
    match epoll::wait(epoll, &mut events, timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error),
    }
}
