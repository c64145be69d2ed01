//! Carries traffic to hosts that are known by their path addresses. overlay-path chooses the paths,
//! and this module does the I/O.
//!
//! ```text
//!   crypt workers ── ESP ──┐                    ┌── udp.rs: one socket, one thread
//!   quic.rs ─────── QUIC ──┼── PathLayer ───────┤
//!   prober ─────── probes ─┘   (dispatch.rs)    └── streams.rs: TLS on TCP
//! ```
//!
//! Nothing is opened before the cluster state says so: see `nat_paths`.

mod counters;
mod dispatch;
pub(crate) mod quic;
pub(crate) mod streams;
mod udp;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use overlay_path::wire::{Channel, HEADER_LEN};
use overlay_path::{Command, Hop, Link, PathStatus, Paths, RelayStatus, Remote, StreamId};
use parking_lot::{Mutex, RwLock};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{Notify, mpsc};

pub use counters::{PathCounter, PathCounters};

/// How many events may wait for the prober. Further ones are dropped.
const MAX_EVENTS: usize = 1024;
/// How long the path to a removed host is kept.
const LINGER: Duration = Duration::from_secs(1);

/// Takes the ESP packets that arrive.
pub trait EspReceiver: Send {
    /// Takes a packet. Only its ICV proves the sender.
    fn receive(&mut self, from: HostId, packet: &[u8]);
    /// No further packet is waiting.
    fn flush(&mut self);
}

/// What the agent's prober needs to know.
#[derive(Debug)]
pub enum PathEvent {
    /// A host has returned a probe.
    ProbeReply(HostId, Vec<u8>),
    /// The path to a host has changed.
    Changed(HostId),
}

/// The paths to other hosts, with their sockets.
pub struct PathLayer {
    /// Distinguishes this run of the agent from others with the same certificate.
    pub(crate) instance: u64,
    paths: RwLock<Paths>,
    links: Links,
    receivers: Receivers,
    pub(crate) driver: DriverState,
    counters: PathCounters,
}

/// Where datagrams are sent.
#[derive(Default)]
struct Links {
    socket: RwLock<Option<Arc<udp::Socket>>>,
    streams: streams::Streams,
}

/// Where received payloads go.
#[derive(Default)]
struct Receivers {
    /// QUIC from hosts with a session, or from relays.
    members: Arc<quic::Inbox>,
    /// Any other QUIC. It has its own queue, so that junk can't displace that of members.
    unauthenticated: Arc<quic::Inbox>,
    esp: Mutex<Option<Box<dyn EspReceiver>>>,
    events: Mutex<Option<mpsc::Sender<PathEvent>>>,
}

/// What is shared with the task that opens the sockets and runs the timers.
#[derive(Default)]
pub(crate) struct DriverState {
    /// The commands that need a task. Only timers and members cause any.
    pub commands: Mutex<Vec<Command>>,
    /// Signals a command, or an earlier deadline.
    pub wake: Notify,
    /// Why this host can't do its part, with the remedy.
    pub problems: Mutex<Vec<String>>,
}

impl PathLayer {
    pub(crate) fn new(me: HostId, local: SocketAddr) -> Arc<PathLayer> {
        let rng = StdRng::from_rng(&mut rand::rng());
        Arc::new(PathLayer {
            instance: rand::random(),
            paths: RwLock::new(Paths::new(me, local, rng, Instant::now())),
            links: Links::default(),
            receivers: Receivers::default(),
            driver: DriverState::default(),
            counters: PathCounters::default(),
        })
    }

    /// Sets who gets ESP packets.
    pub fn set_esp_receiver(&self, receiver: Option<Box<dyn EspReceiver>>) {
        *self.receivers.esp.lock() = receiver;
    }

    /// Receives the events from now on.
    pub fn events(&self) -> mpsc::Receiver<PathEvent> {
        let (sender, receiver) = mpsc::channel(MAX_EVENTS);
        *self.receivers.events.lock() = Some(sender);
        receiver
    }

    /// Sends datagrams of `stride` bytes each; the last one may be shorter. Each begins with room for
    /// a header of [`HEADER_LEN`] bytes. What can't be sent at once is dropped.
    pub fn send(&self, host: HostId, channel: Channel, datagrams: &mut [u8], stride: usize) {
        let hop = self.paths.read().hop(host, channel);
        match hop {
            Some(hop) => self.send_by(hop, channel, datagrams, stride),
            None => self.count_datagrams(PathCounter::NoPath, datagrams, stride),
        }
    }

    /// Sends one payload.
    pub fn send_one(&self, host: HostId, channel: Channel, payload: &[u8]) {
        let mut datagram = [&[0; HEADER_LEN], payload].concat();
        self.send(host, channel, &mut datagram, HEADER_LEN + payload.len());
    }

    /// The path to a host. `None` if neither of the two needs one.
    pub fn status(&self, host: HostId) -> Option<PathStatus> {
        self.paths.read().status(host)
    }

    /// See [`Paths::public_addr`].
    pub(crate) fn public_addr(&self, host: HostId) -> Option<SocketAddr> {
        self.paths.read().public_addr(host)
    }

    /// The contact with each relay.
    pub fn relays(&self) -> Vec<RelayStatus> {
        self.paths.read().relay_status()
    }

    /// The port of this host's UDP socket, if it has one.
    pub fn port(&self) -> Option<u16> {
        Some(self.links.socket.read().as_ref()?.port())
    }

    /// Why this host can't do its part, each with the remedy.
    pub fn problems(&self) -> Vec<String> {
        self.driver.problems.lock().clone()
    }

    /// What was relayed and dropped since the start.
    pub fn counters(&self) -> &PathCounters {
        &self.counters
    }

    /// Requests a path. Returns true if QUIC packets can be sent to that host already.
    pub(crate) fn want(&self, host: HostId) -> bool {
        self.change(|paths, now| {
            paths.want(host, now);
            paths.may_reach(host)
        })
    }

    /// Forgets a host that is no longer a member, once it has been told so. Its keys are gone already.
    pub(crate) fn remove_soon(self: &Arc<Self>, host: HostId) {
        let layer = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(LINGER).await;
            layer.change(|paths, _| paths.remove(host));
        });
    }

    /// See [`Paths::rekey`].
    pub(crate) fn rekey(&self) {
        self.change(Paths::rekey);
    }

    /// When the timers are due next.
    pub(crate) fn deadline(&self) -> Instant {
        self.paths.read().deadline()
    }

    /// Opens the UDP socket, in place of any previous one. Port 0 stands for any.
    pub(crate) fn open_udp(self: &Arc<Self>, port: u16) -> io::Result<()> {
        let socket = udp::Socket::open(port, self)?;
        if let Some(previous) = self.links.socket.write().replace(socket) {
            previous.stop();
        }
        Ok(())
    }

    /// Closes a TCP connection.
    pub(crate) fn close_stream(&self, id: StreamId) {
        self.links.streams.close(id);
    }

    /// Closes the sockets.
    pub(crate) fn close(&self) {
        if let Some(socket) = self.links.socket.write().take() {
            socket.stop();
        }
        self.links.streams.close_all();
    }

    /// Calls overlay-path, and sends what it asks for.
    pub(crate) fn change<R>(&self, change: impl FnOnce(&mut Paths, Instant) -> R) -> R {
        let mut paths = self.paths.write();
        let deadline = paths.deadline();
        let result = change(&mut paths, Instant::now());
        let commands: Vec<Command> = std::iter::from_fn(|| paths.poll_command()).collect();
        let mut wakes = paths.deadline() < deadline;
        drop(paths);
        for command in commands {
            match command {
                Command::Send(link, datagram) => {
                    self.transmit(link, Channel::Control, &datagram, datagram.len());
                }
                command => {
                    self.driver.commands.lock().push(command);
                    wakes = true;
                }
            }
        }
        if wakes {
            self.driver.wake.notify_one();
        }
        result
    }

    fn send_by(&self, hop: Hop, channel: Channel, datagrams: &mut [u8], stride: usize) {
        let header = hop.header.to_bytes();
        for datagram in datagrams.chunks_mut(stride.max(1)) {
            if let Some(room) = datagram.first_chunk_mut() {
                *room = header;
            }
        }
        self.transmit(hop.link, channel, datagrams, stride);
    }

    fn transmit(&self, link: Link, channel: Channel, datagrams: &[u8], stride: usize) {
        let stride = stride.max(1);
        let is_sent = match link.remote {
            Remote::Udp(to) => {
                let socket = self.links.socket.read().clone();
                socket.is_some_and(|socket| socket.send((link.local, to), datagrams, stride))
            }
            Remote::Stream(id) => self.links.streams.send(id, channel, datagrams, stride),
        };
        if !is_sent {
            self.count_datagrams(PathCounter::NotSent, datagrams, stride);
        }
    }

    fn count_datagrams(&self, counter: PathCounter, datagrams: &[u8], stride: usize) {
        let count = datagrams.len().div_ceil(stride.max(1));
        self.counters.add(counter, count);
    }

    /// Passes an event to the agent, unless its queue is full.
    pub(crate) fn report(&self, event: PathEvent) {
        if let Some(events) = &*self.receivers.events.lock() {
            let _ = events.try_send(event);
        }
    }
}
