//! The slow path's thread, which passes frames between the punt link and [`SlowPath`].
//!
//! It reads the tables and never writes them. If an entry is missing in the BPF maps, it asks the
//! agent to write it, through a bounded queue. An update that doesn't fit is dropped, and the next
//! frame that misses asks again. Containers' DNS queries go to the [`DnsQueue`], and the answers
//! found there are sent. The thread also reports which ports have joined which multicast groups.
//! The agent tells the other hosts.

use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use crossbeam::queue::{ArrayQueue, SegQueue};
use overlay_common::conntrack::Key;
use overlay_common::counters::DropReason;
use overlay_common::layout::NeighbourKey;
use overlay_common::monitor::Report;
use overlay_common::wire::Mac;
use overlay_core::datapath::SlowPathStatus;
use overlay_core::model::ip_addr;
use parking_lot::{Mutex, MutexGuard};
use rustix::event::Timespec;
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::io::Errno;
use tokio::sync::{Notify, broadcast};

use super::dns_queue::{DnsQueue, DnsReply, count};
use super::held_queries::HeldQueries;
use super::punt_socket::{PuntSocket, Tx};
use super::setup::PUNT_FAR;
use super::tables::SharedTables;
use super::unanswered::{Asked, Unanswered};
use crate::bpf::HeldFrames;
use crate::slowpath::{DnsClient, EchoReply, FloodLimit, LEARNING, MdbEntry, Output, SlowPath};
use crate::tables::MapUpdate;

/// The name of the thread.
const THREAD: &str = "slow-path";
/// How often waiting frames are tried again if the tables don't change.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(5);
/// Minimum time between two reports of group members, because all other hosts are told each time.
const SHOW_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of map updates that wait for the agent.
const UPDATES: usize = 4096;
/// Maximum number of announcements of floating addresses that wait for the agent.
const ANNOUNCED: usize = 256;
/// Maximum number of reports of dropped frames that wait for the agent.
const REPORTS: usize = 256;
/// Maximum number of answers to echo requests that wait for a reader.
const ECHOES: usize = 1024;

/// The answers to echo requests that come to the data port, and not to their request's socket.
pub type Echoes = broadcast::Sender<EchoReply>;

/// What the agent asks of the thread.
enum Command {
    /// See [`SlowPath::announce`].
    Announce(NeighbourKey),
    /// See [`HeldQueries::begin`].
    HoldQueries,
    /// See [`SlowPath::host_returned`]. The host was away for so long.
    HostReturned(Duration),
    /// See [`SlowPath::probe`].
    Probe(Key, Mac),
}

/// What the thread and the agent share.
struct Shared {
    /// Each with the version of the tables that it is based on.
    updates: ArrayQueue<(u64, MapUpdate)>,
    /// See [`Output::announced`].
    announced: ArrayQueue<(NeighbourKey, Mac)>,
    notify: Notify,
    commands: SegQueue<Command>,
    dns: Arc<DnsQueue>,
    /// The members of multicast groups, as last reported. `None` until they are known.
    members: Mutex<Option<Arc<[MdbEntry]>>>,
    members_shown: Notify,
    echoes: Echoes,
    /// Dropped frames by reason. Only the thread writes these.
    drops: [AtomicU64; DropReason::COUNT],
    /// Dropped fragments to services' VIPs.
    fragments: AtomicU64,
    /// The frames that the socket has received.
    received: AtomicU64,
    /// The frames that the socket has sent.
    sent: AtomicU64,
    /// Whether to report dropped frames.
    is_watched: AtomicBool,
    reports: ArrayQueue<Report>,
    unanswered: Mutex<Unanswered>,
    /// Whether the thread must end.
    is_stopped: AtomicBool,
}

/// The slow path and its thread. Dropping this stops the thread, and waits for its end.
pub struct SlowThread {
    shared: Arc<Shared>,
    /// Dropping this lets the thread begin.
    hold: Option<mpsc::Sender<()>>,
    /// A duplicate of an AF_XDP socket, for the BPF map that leads frames to it.
    xdp: Option<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

impl SlowThread {
    /// Starts the thread on a socket. Frames wait there until [`SlowThread::begin`].
    ///
    /// # Errors
    /// Returns an error if the kernel provides no thread or file descriptor.
    pub fn start(
        socket: PuntSocket,
        tables: SharedTables,
        (dns, held_frames): (Arc<DnsQueue>, HeldFrames),
        flood: FloodLimit,
    ) -> Result<SlowThread> {
        let shared = Arc::new(Shared {
            updates: ArrayQueue::new(UPDATES),
            announced: ArrayQueue::new(ANNOUNCED),
            notify: Notify::new(),
            commands: SegQueue::new(),
            dns: Arc::clone(&dns),
            members: Mutex::default(),
            members_shown: Notify::new(),
            echoes: Echoes::new(ECHOES),
            drops: std::array::from_fn(|_| AtomicU64::new(0)),
            fragments: AtomicU64::new(0),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            is_watched: AtomicBool::new(false),
            reports: ArrayQueue::new(REPORTS),
            unanswered: Mutex::default(),
            is_stopped: AtomicBool::new(false),
        });
        let (hold, held) = mpsc::channel();
        let worker = SlowWorker {
            held: Some(held),
            queries: HeldQueries::new(held_frames),
            tables,
            shared: Arc::clone(&shared),
            slow: SlowPath::new(flood),
            begin: Instant::now(),
            looked: (0, Duration::ZERO),
            shown: (None, Duration::ZERO),
        };
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        // Edge-triggered, so nobody has to read the eventfd. The loop checks everything before it
        // sleeps.
        let edge = EventFlags::IN | EventFlags::ET;
        for (number, fd) in (0..).zip([socket.as_fd(), dns.wakeups()]) {
            epoll::add(&epoll, fd, EventData::new_u64(number), edge)?;
        }
        let xdp = socket.xdp().map(|fd| fd.try_clone_to_owned()).transpose()?;
        let builder = std::thread::Builder::new().name(THREAD.to_owned());
        let thread = builder.spawn(move || worker.run(socket, &epoll));
        Ok(SlowThread {
            shared,
            hold: Some(hold),
            xdp,
            thread: Some(thread.with_context(|| format!("can't start the thread {THREAD}"))?),
        })
    }

    /// Lets the thread handle frames. Call this once the tables are complete, and in the maps.
    pub fn begin(&mut self) {
        self.hold = None;
    }

    /// The socket that receives punted frames, if it is one of AF_XDP.
    pub fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.xdp.as_ref().map(|xdp| xdp.as_fd())
    }

    /// The socket and its frames, for `status`.
    pub fn status(&self) -> SlowPathStatus {
        SlowPathStatus {
            socket: self.socket().map_or("AF_PACKET", |_| "AF_XDP").to_owned(),
            interface: PUNT_FAR.to_owned(),
            received: self.shared.received.load(Ordering::Relaxed),
            sent: self.shared.sent.load(Ordering::Relaxed),
        }
    }

    /// Returns false if the thread has ended by itself.
    pub fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|t| !t.is_finished())
    }

    /// Returns when there may be updates.
    pub async fn wait_for_updates(&self) {
        self.shared.notify.notified().await;
    }

    /// The next update that a miss asked for, and the version of the tables that it is based on.
    pub fn next_update(&self) -> Option<(u64, MapUpdate)> {
        self.shared.updates.pop()
    }

    /// The next floating address that was announced to containers, and its MAC.
    pub fn next_announced(&self) -> Option<(NeighbourKey, Mac)> {
        self.shared.announced.pop()
    }

    /// Tells this host's ports that an address has another MAC.
    pub fn announce(&self, address: NeighbourKey) {
        self.command(Command::Announce(address));
    }

    /// Repeats what a host may have missed that was away for so long.
    pub fn host_returned(&self, away: Duration) {
        self.command(Command::HostReturned(away));
    }

    /// Leaves new DNS queries to the next agent.
    pub fn hold_queries(&self) {
        self.command(Command::HoldQueries);
    }

    /// See [`SlowPath::probe`].
    pub fn probe(&self, connection: Key, peer: Mac) {
        self.command(Command::Probe(connection, peer));
    }

    fn command(&self, command: Command) {
        self.shared.commands.push(command);
        self.shared.dns.wake();
    }

    /// Returns when the members of multicast groups have changed.
    pub async fn wait_for_members(&self) {
        self.shared.members_shown.notified().await;
    }

    /// Which ports have joined which multicast groups. `None` while that is still being found out.
    pub fn members(&self) -> Option<Arc<[MdbEntry]>> {
        self.shared.members.lock().clone()
    }

    /// See [`Echoes`].
    pub fn echoes(&self) -> &Echoes {
        &self.shared.echoes
    }

    /// Number of fragments to services' VIPs that the slow path has dropped.
    pub fn fragments_to_services(&self) -> u64 {
        self.shared.fragments.load(Ordering::Relaxed)
    }

    /// Turns the reports of dropped frames on or off.
    pub fn report_drops(&self, on: bool) {
        self.shared.is_watched.store(on, Ordering::Relaxed);
    }

    /// The oldest of these reports that hasn't been read.
    pub fn next_drop(&self) -> Option<Report> {
        self.shared.reports.pop()
    }

    /// The addresses that containers have asked for in vain.
    pub fn unanswered(&self) -> MutexGuard<'_, Unanswered> {
        self.shared.unanswered.lock()
    }

    /// Number of frames that the slow path has dropped for this reason.
    pub fn drops(&self, reason: DropReason) -> u64 {
        self.shared.drops[reason as usize].load(Ordering::Relaxed)
    }
}

impl Drop for SlowThread {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Release);
        // The thread may be waiting to begin, or for frames.
        self.begin();
        self.shared.dns.wake();
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            tracing::error!("a packet thread panicked");
        }
    }
}

/// The thread's own state.
struct SlowWorker {
    /// Is closed by [`SlowThread::begin`].
    held: Option<mpsc::Receiver<()>>,
    queries: HeldQueries,
    tables: SharedTables,
    shared: Arc<Shared>,
    slow: SlowPath,
    begin: Instant,
    /// The version of the tables, and the time, when waiting frames were last tried again.
    looked: (u64, Duration),
    /// The revision of the group members that the agent was last given, and when.
    shown: (Option<u64>, Duration),
}

impl SlowWorker {
    /// Handles frames until the thread is stopped. `epoll` signals frames and [`DnsQueue::wake`].
    fn run(mut self, mut socket: PuntSocket, epoll: &OwnedFd) {
        overlay_host::sched::set_short_slices(true);
        // This is checked after every batch, so that a flood can't delay the stop.
        while !self.shared.is_stopped.load(Ordering::Acquire) {
            self.batch(&mut socket);
            let unsent = socket.flush().unwrap_or_else(|error| {
                tracing::warn!(thread = THREAD, %error, "can't send frames");
                0
            });
            if socket.has_more() {
                continue;
            }
            if let Err(error) = wait(epoll, self.pause(unsent)) {
                tracing::error!(thread = THREAD, %error, "the thread ends: it can't wait for frames");
                return;
            }
        }
    }

    /// When to report the group members. `None` if they haven't changed.
    fn to_show(&self) -> Option<Duration> {
        let (revision, at) = self.shown;
        match revision {
            None => Some(LEARNING),
            Some(shown) if shown != self.slow.members_revision() => Some(at + SHOW_AFTER),
            Some(_) => None,
        }
    }

    fn show_members(&mut self, now: Duration) {
        if self.to_show().is_some_and(|due| due <= now) {
            *self.shared.members.lock() = Some(self.slow.members().into());
            self.shown = (Some(self.slow.members_revision()), now);
            self.shared.members_shown.notify_one();
        }
    }

    /// Handles one batch of received frames, and whatever else is due.
    fn batch(&mut self, socket: &mut PuntSocket) {
        if let Some(held) = self.held.take() {
            let _ = held.recv();
            self.begin = Instant::now();
        }
        let now = self.begin.elapsed();
        while let Some(command) = self.shared.commands.pop() {
            match command {
                Command::Announce(address) => self.slow.announce(address),
                Command::HoldQueries => self.queries.begin(),
                Command::HostReturned(away) => self.slow.host_returned(now.saturating_sub(away)),
                Command::Probe(key, peer) => self.slow.probe(key, peer, now),
            }
        }
        let (rx, tx) = socket.split();
        {
            let tables = self.tables.read();
            let version = tables.version();
            let mut output = Sender {
                tx,
                shared: &self.shared,
                version,
            };
            while let Some((client, reply)) = self.shared.dns.next_reply() {
                match reply {
                    DnsReply::Datagram(bytes) => client.answer(&tables, &bytes, &mut output),
                    DnsReply::Segment(bytes) => client.send_segment(&tables, &bytes, &mut output),
                }
            }
            let (before, at) = self.looked;
            if self.slow.is_waiting() && (version != before || now >= at + LOOK_AGAIN_AFTER) {
                self.slow.look_again(&tables, now, &mut output);
                self.looked = (version, now);
            }
            while let Some(inherited) = self.queries.next_inherited() {
                match inherited {
                    Ok(held) => self.slow.handle(&tables, held.frame(), now, &mut output),
                    Err(reason) => output.drop(reason),
                }
            }
            rx.receive(|frame| {
                count(&self.shared.received);
                if !self.queries.hold(frame) {
                    self.slow.handle(&tables, frame, now, &mut output);
                }
            });
            if self.slow.is_due(&tables, now) {
                self.slow.tick(&tables, now, &mut output);
            }
        }
        self.show_members(now);
    }

    /// How long to sleep if nothing arrives. `None` means until woken. `unsent` is the number of
    /// frames that the kernel has yet to accept.
    fn pause(&self, unsent: usize) -> Option<Duration> {
        let now = self.begin.elapsed();
        let again = (self.slow.is_waiting() || unsent > 0).then_some(LOOK_AGAIN_AFTER);
        let due = self.slow.due().map(|due| due.saturating_sub(now));
        let show = self.to_show().map(|due| due.saturating_sub(now));
        [again, due, show].into_iter().flatten().min()
    }
}

fn wait(epoll: &OwnedFd, timeout: Option<Duration>) -> rustix::io::Result<()> {
    let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
    let mut events = [MaybeUninit::<Event>::uninit(); 3];
    match epoll::wait(epoll, &mut events, timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Where the slow path's decisions go.
struct Sender<'a> {
    tx: Tx<'a>,
    shared: &'a Shared,
    version: u64,
}

impl Output for Sender<'_> {
    fn frame(&mut self, len: usize, write: impl FnOnce(&mut [u8])) {
        match self.tx.send(len, write) {
            Ok(()) => count(&self.shared.sent),
            Err(reason) => self.drop(reason),
        }
    }

    fn update(&mut self, update: MapUpdate) {
        if self.shared.updates.push((self.version, update)).is_ok() {
            self.shared.notify.notify_one();
        }
    }

    fn announced(&mut self, address: NeighbourKey, mac: Mac) {
        // The latest announcement is the one that counts.
        self.shared.announced.force_push((address, mac));
        self.shared.notify.notify_one();
    }

    fn unanswered(&mut self, ifindex: u32, address: NeighbourKey) {
        let ip = ip_addr(&address.ip());
        let mut unanswered = self.shared.unanswered.lock();
        unanswered.record(Asked { ifindex, ip }, Instant::now());
    }

    fn query(&mut self, from: DnsClient, payload: &[u8]) {
        self.shared.dns.push_query(from, payload);
    }

    fn segment(&mut self, from: DnsClient, segment: &[u8]) {
        self.shared.dns.push_segment(from, segment);
    }

    fn query_refused(&mut self) {
        count(&self.shared.dns.refused);
    }

    fn echo(&mut self, reply: EchoReply) {
        // Nobody may be waiting for it.
        let _ = self.shared.echoes.send(reply);
    }

    fn fragment_to_service(&mut self) {
        count(&self.shared.fragments);
    }

    fn drop_frame(&mut self, reason: DropReason, frame: &[u8]) {
        self.drop(reason);
        if self.shared.is_watched.load(Ordering::Relaxed) {
            let _ = self.shared.reports.push(Report::new(reason, 0, frame));
        }
    }

    fn drop(&mut self, reason: DropReason) {
        let drops = &self.shared.drops[reason as usize];
        drops.store(drops.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }
}
