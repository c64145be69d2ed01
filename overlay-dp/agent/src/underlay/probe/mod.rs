//! Measures the data path to each VTEP: whether it works, how long it takes, and how large packets
//! may be. Echo requests are sent over the data path itself, and the other host's BPF program
//! answers them without its agent ([`overlay_common::echo`]).
//!
//! ```text
//!   agent ── watch, suspect ──► Core (schedule, target, pmtu, window) ── Probe ──► socket
//!         ◄── news, report ───                                        ◄─ answer ──
//! ```
//!
//! An answer is as long as its request, so a path's MTU is that of its narrower direction.

mod by_path;
pub mod once;

use std::collections::HashSet;
use std::future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_common::echo;
use overlay_core::model::HostId;
use overlay_host::set_udp_checksums;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

pub use crate::reachability::probes::{Counters, Report};
pub use by_path::PathProbes;

use crate::reachability::probes::{Probe, ProbeSchedule, headers};

/// No UDP payload is larger.
const LARGEST: usize = 65536;
/// Number of datagrams that are read at a time.
const BATCH: usize = 64;
/// Pause after a full batch. There are never that many real answers, and a flood must not keep a
/// thread busy. The kernel drops what doesn't fit in its queue.
const FLOOD_PAUSE: Duration = Duration::from_millis(5);

/// Probes all VTEPs that it is told to watch. Dropping this stops it.
pub struct Prober {
    shared: Arc<Shared>,
    socket: watch::Sender<Option<Arc<UdpSocket>>>,
    task: AbortHandle,
}

struct Shared {
    core: Mutex<ProbeSchedule>,
    begin: Instant,
    /// The UDP port of VXLAN, which is the same at every VTEP.
    port: u16,
    /// Signals that there may be something to send.
    changed: Notify,
    /// Signals that there may be news for the agent.
    news: Notify,
}

impl Prober {
    /// Starts with a socket from [`overlay_host::echo_socket`]. `sums` says whether to send
    /// checksum probes.
    ///
    /// # Errors
    /// Returns an error if tokio can't use the socket.
    pub fn start(
        socket: std::net::UdpSocket,
        paths: PathProbes,
        port: u16,
        sums: bool,
    ) -> io::Result<Prober> {
        let shared = Arc::new(Shared {
            core: Mutex::new(ProbeSchedule::new(sums)),
            begin: Instant::now(),
            port,
            changed: Notify::new(),
            news: Notify::new(),
        });
        let socket = Arc::new(UdpSocket::from_std(socket)?);
        let (sender, receiver) = watch::channel(Some(socket));
        let task = tokio::spawn(run(Arc::clone(&shared), receiver, paths)).abort_handle();
        Ok(Prober {
            shared,
            socket: sender,
            task,
        })
    }

    /// Continues with another socket. With `None`, nothing is sent, so no VTEP answers.
    ///
    /// # Errors
    /// Returns an error if tokio can't use the socket.
    pub fn set_socket(&self, socket: Option<std::net::UdpSocket>) -> io::Result<()> {
        let socket = socket.map(UdpSocket::from_std).transpose()?;
        self.socket.send_replace(socket.map(Arc::new));
        Ok(())
    }

    /// Starts to probe a VTEP over a link with an MTU of `limit` bytes. If it is probed already,
    /// its path has changed.
    pub fn watch(&self, vtep: IpAddr, limit: u32) {
        self.tell(|core, now| core.watch(vtep, limit, now));
    }

    /// Stops probing a VTEP.
    pub fn forget(&self, vtep: IpAddr) {
        self.tell(|core, _| core.forget(vtep));
    }

    /// Quickly checks whether a VTEP still answers, because its host is said to be down.
    pub fn suspect(&self, vtep: IpAddr) {
        self.tell(|core, now| core.suspect(vtep, now));
    }

    /// Notes that a VTEP's host is up.
    pub fn trust(&self, vtep: IpAddr) {
        self.tell(|core, _| core.trust(vtep));
    }

    /// Sets which VTEPs exchange no frames with this host. They are probed less often.
    pub fn set_idle(&self, idle: HashSet<IpAddr>) {
        self.tell(|core, now| core.set_idle(idle, now));
    }

    fn tell(&self, what: impl FnOnce(&mut ProbeSchedule, Duration)) {
        what(&mut self.shared.core.lock(), self.shared.now());
        self.shared.changed.notify_one();
    }

    /// What is known about a VTEP. Returns `None` if it isn't probed.
    pub fn report(&self, vtep: IpAddr) -> Option<Report> {
        self.shared.core.lock().report(vtep)
    }

    /// The VTEPs that answer, but where offloaded checksums arrive without having been computed.
    pub fn broken(&self) -> Vec<IpAddr> {
        self.shared.core.lock().with_broken_checksums()
    }

    /// Numbers of answers received.
    pub fn counters(&self) -> Counters {
        self.shared.core.lock().counters()
    }

    /// Returns when there may be news.
    pub async fn wait_for_news(&self) {
        self.shared.news.notified().await;
    }

    /// The VTEPs whose state, MTU or checksums have changed since the last call.
    pub fn news(&self) -> Vec<(IpAddr, Report)> {
        let mut core = self.shared.core.lock();
        let vteps = core.take_changed();
        let reports = vteps.into_iter();
        reports
            .filter_map(|vtep| Some((vtep, core.report(vtep)?)))
            .collect()
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    fn now(&self) -> Duration {
        self.begin.elapsed()
    }

    /// Collects all probes that are due. Returns when to call this again.
    fn due(&self, probes: &mut Vec<Probe>) -> Option<Duration> {
        let mut core = self.core.lock();
        let now = self.now();
        while let Some(probe) = core.poll(now, &mut rand::random::<u64>) {
            probes.push(probe);
        }
        if core.has_changed() {
            self.news.notify_one();
        }
        core.deadline()
    }

    fn received(&self, from: SocketAddr, payload: &[u8]) {
        let now = self.now();
        let ip = from.ip().to_canonical();
        let mut core = self.core.lock();
        match (echo::answer(payload), u32::try_from(payload.len())) {
            (Some(answer), Ok(len)) if from.port() == self.port => {
                core.answer(ip, answer, len + headers(ip), now);
            }
            _ => core.count_invalid(),
        }
    }
}

async fn run(
    shared: Arc<Shared>,
    mut sockets: watch::Receiver<Option<Arc<UdpSocket>>>,
    mut paths: PathProbes,
) {
    let mut probes = Vec::with_capacity(BATCH);
    let mut output = vec![0; LARGEST];
    let mut input = vec![0; LARGEST];
    loop {
        let socket = sockets.borrow_and_update().clone();
        // Read answers first. If this task had to wait for the CPU, deadlines may have passed
        // although the answers arrived in time.
        if let Some(socket) = &socket {
            take_answers(&shared, socket, &mut input);
        }
        paths.take_all(&shared);
        let deadline = shared.due(&mut probes);
        for probe in probes.drain(..) {
            if let Some(host) = HostId::of_path_addr(probe.to) {
                paths.send(host, probe);
            } else if let Some(socket) = &socket {
                send(socket, shared.port, probe, &mut output);
            }
        }
        let sleep = async {
            match deadline {
                Some(at) => tokio::time::sleep(at.saturating_sub(shared.now())).await,
                None => future::pending().await,
            }
        };
        tokio::select! {
            () = receive(&shared, socket.as_deref(), &mut input) => {}
            () = paths.receive(&shared) => {}
            () = sleep => {}
            () = shared.changed.notified() => {}
            changed = sockets.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// Sends a probe. If that fails, it counts as lost.
fn send(socket: &UdpSocket, port: u16, probe: Probe, output: &mut [u8]) {
    let len = probe.size.saturating_sub(headers(probe.to)) as usize;
    let Some(payload) = output.get_mut(..len) else {
        return;
    };
    if let Some(head) = payload.first_chunk_mut() {
        *head = match probe.checksum {
            false => echo::request(probe.nonce),
            true => echo::checksum_request(probe.nonce),
        };
    }
    let to = SocketAddr::new(probe.to, port);
    let sent = match probe.checksum {
        false => socket.try_send_to(payload, to),
        true => send_summed(socket, payload, to),
    };
    if let Err(error) = sent {
        tracing::debug!(vtep = %probe.to, size = probe.size, %error, "can't send a probe");
    }
}

/// Sends a probe with a UDP checksum. The socket leaves it out otherwise. No other probe is
/// affected, because only this task sends.
fn send_summed(socket: &UdpSocket, payload: &[u8], to: SocketAddr) -> io::Result<usize> {
    set_udp_checksums(socket, to.ip(), true)?;
    let sent = socket.try_send_to(payload, to);
    set_udp_checksums(socket, to.ip(), false)?;
    sent
}

/// Waits for answers, and handles them.
async fn receive(shared: &Shared, socket: Option<&UdpSocket>, input: &mut [u8]) {
    let Some(socket) = socket else {
        return future::pending().await;
    };
    if socket.readable().await.is_err() {
        return tokio::time::sleep(FLOOD_PAUSE).await;
    }
    if take_answers(shared, socket, input) {
        tokio::time::sleep(FLOOD_PAUSE).await;
    }
}

/// Handles answers that have arrived. Returns true after [`BATCH`] of them, as there may be more.
fn take_answers(shared: &Shared, socket: &UdpSocket, input: &mut [u8]) -> bool {
    for _ in 0..BATCH {
        match socket.try_recv_from(input) {
            Ok((len, from)) => shared.received(from, &input[..len]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return false,
            // An ICMP error, which anybody may have sent. If it is true, the probes will show it.
            Err(_) => {}
        }
    }
    true
}
