//! Echo requests from a raw socket. The output of `ping` differs between its versions.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use socket2::{Domain, Protocol, Socket, Type};

use crate::icmp::{Echo, Response};
use crate::ns::Ns;
use crate::process::{check_signals, emulated};

/// The exit code of the program `ping` if it has sent its requests, and got no reply.
pub const NO_REPLY: i32 = 1;
/// A raw socket also receives the ICMP packets of all others in its namespace.
const RECEIVE_BUFFER: usize = 8 << 20;

/// Pings `count` times with `size` bytes of payload; `df` sets don't-fragment.
///
/// # Errors
/// Same as [`Ping::run`].
pub fn ping(ns: &Ns, dst: IpAddr, count: u32, size: u16, df: bool) -> Result<PingStats> {
    Ping {
        size,
        dont_fragment: df,
        ..Ping::new(dst, count)
    }
    .run(ns)
}

/// Starts a ping of `count` requests, `interval` apart.
///
/// # Errors
/// Returns an error if there is no route.
pub fn start_ping(ns: &Ns, dst: IpAddr, count: u32, interval: Duration) -> Result<PingRun> {
    let timeout = Duration::from_secs(2);
    Ping {
        interval,
        timeout,
        dont_fragment: true,
        ..Ping::new(dst, count)
    }
    .start(ns)
}

/// A series of echo requests.
#[derive(Clone, Copy, Debug)]
pub struct Ping {
    /// The destination, which may be a broadcast or multicast address.
    pub dst: IpAddr,
    /// The number of requests, at most 65,535.
    pub count: u32,
    /// Bytes of payload.
    pub size: u16,
    /// Whether to forbid fragmentation.
    pub dont_fragment: bool,
    /// The interface to send from. A multicast destination needs one.
    pub interface: Option<&'static str>,
    /// The source address, unless the route decides.
    pub source: Option<IpAddr>,
    /// The time between two requests.
    pub interval: Duration,
    /// How long to wait for responses after the last request.
    pub timeout: Duration,
}

/// The result of a [`Ping`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PingStats {
    /// Requests sent, including those that the sender's kernel refused.
    pub sent: u32,
    /// Requests with an intact reply.
    pub received: u32,
    /// Further replies to those requests.
    pub duplicates: u32,
    /// Mean round trip, in ms; 0 without a reply.
    pub avg_ms: f64,
    /// The sequence numbers, from 0, that each address has replied to, in the order of arrival.
    pub replies: BTreeMap<IpAddr, Vec<u16>>,
    /// The last refusal of a request's size.
    pub too_big: Option<TooBig>,
    /// A summary for people.
    pub output: String,
}

/// Who has refused a request for its size, and which MTU it has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TooBig {
    /// The sender's own kernel.
    Local(u32),
    /// A router, with an ICMP error.
    From(IpAddr, u32),
}

/// A ping that runs while the test changes the network. Dropping it ends it.
#[derive(Debug)]
pub struct PingRun {
    thread: Option<JoinHandle<Result<PingStats>>>,
    stop: Arc<AtomicBool>,
}

impl PingStats {
    /// Requests without a reply.
    pub fn lost(&self) -> u32 {
        self.sent - self.received
    }

    /// The sequence numbers that `address` has replied to.
    pub fn replies_from(&self, address: IpAddr) -> &[u16] {
        self.replies.get(&address).map_or(&[], Vec::as_slice)
    }
}

impl PingRun {
    /// Waits for the last request's reply.
    ///
    /// # Errors
    /// Returns an error if the socket fails, or a signal comes.
    pub fn finish(mut self) -> Result<PingStats> {
        let thread = self.thread.take().context("the ping has ended")?;
        thread.join().map_err(|_| anyhow!("the ping panicked"))?
    }

    /// Sends no further request, and waits for the outstanding replies.
    ///
    /// # Errors
    /// Same as [`PingRun::finish`].
    pub fn stop(self) -> Result<PingStats> {
        self.stop.store(true, Ordering::Relaxed);
        self.finish()
    }
}

impl Drop for PingRun {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Ping {
    /// Requests with 56 bytes of payload, 10 ms apart, or 50 ms on emulated CPUs.
    pub fn new(dst: IpAddr, count: u32) -> Ping {
        let slowdown = if emulated() { 5 } else { 1 };
        Ping {
            dst,
            count,
            size: 56,
            dont_fragment: false,
            interface: None,
            source: None,
            interval: Duration::from_millis(10) * slowdown,
            timeout: Duration::from_secs(1) * slowdown,
        }
    }

    /// Sends the requests from `ns`, and waits for the responses.
    ///
    /// # Errors
    /// Returns an error if there is no route. Unanswered requests are no error.
    pub fn run(self, ns: &Ns) -> Result<PingStats> {
        self.start(ns)?.finish()
    }

    fn start(self, ns: &Ns) -> Result<PingRun> {
        ns.within(|| {
            // Only a raw socket finds a link-local address without its interface.
            if !matches!(self.dst, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
                self.route_mtu()
                    .with_context(|| format!("can't ping {} from {}", self.dst, ns.label()))?;
            }
            let session = Session::open(self)?;
            let stop = Arc::<AtomicBool>::default();
            let stopped = Arc::clone(&stop);
            // The thread inherits the namespace.
            let thread = Some(thread::spawn(move || session.run(&stopped)));
            Ok(PingRun { thread, stop })
        })
    }

    fn socket(&self, kind: Type, protocol: Protocol) -> Result<UdpSocket> {
        let domain = Domain::for_address((self.dst, 0).into());
        let socket = Socket::new(domain, kind.nonblocking(), Some(protocol))?;
        socket.set_broadcast(true)?;
        socket.bind_device(self.interface.map(str::as_bytes))?;
        if let Some(source) = self.source {
            socket.bind(&SocketAddr::new(source, 0).into())?;
        }
        Ok(socket.into())
    }

    /// Looks up the route to the destination, without sending a packet.
    fn route_mtu(&self) -> Result<u32> {
        let socket = self.socket(Type::DGRAM, Protocol::UDP)?;
        socket.connect((self.dst, 9))?;
        Ok(match self.dst {
            IpAddr::V4(_) => sockopt::ip_mtu(&socket)?,
            IpAddr::V6(_) => sockopt::ipv6_mtu(&socket)?,
        })
    }
}

/// Returns an identifier that none of this process's last 65,535 pings has had. Two running pings with the same one
/// would count each other's replies, and a later one would match the conntrack entry of the earlier one.
fn next_identifier() -> u16 {
    // Other test processes may ping from the same namespace, so each starts at a random number.
    static NEXT: LazyLock<AtomicU16> =
        LazyLock::new(|| AtomicU16::new(RandomState::new().hash_one(()) as u16));
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// The state of a running [`Ping`].
struct Session {
    ping: Ping,
    echo: Echo,
    socket: UdpSocket,
    /// When each request without a reply was sent.
    unanswered: BTreeMap<u16, Instant>,
    /// The requests that have had neither a reply nor an error.
    outstanding: BTreeSet<u16>,
    errors: BTreeSet<String>,
    stats: PingStats,
}

impl Session {
    fn open(ping: Ping) -> Result<Session> {
        let is_ipv4 = ping.dst.is_ipv4();
        let protocol = if is_ipv4 {
            Protocol::ICMPV4
        } else {
            Protocol::ICMPV6
        };
        let socket = ping.socket(Type::RAW, protocol)?;
        sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER)?;
        match (is_ipv4, ping.dont_fragment) {
            (true, true) => sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DO),
            (true, false) => sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT),
            (false, true) => sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::DO),
            (false, false) => sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::DONT),
        }?;
        Ok(Session {
            ping,
            echo: Echo::new(is_ipv4, next_identifier(), ping.size),
            socket,
            unanswered: BTreeMap::new(),
            outstanding: BTreeSet::new(),
            errors: BTreeSet::new(),
            stats: PingStats::default(),
        })
    }

    fn run(mut self, stop: &AtomicBool) -> Result<PingStats> {
        let mut due = Instant::now();
        for sequence in 0..u16::try_from(self.ping.count)? {
            while self.receive(due)? {}
            if stop.load(Ordering::Relaxed) {
                break;
            }
            self.send(sequence)?;
            due = Instant::now() + self.ping.interval;
        }
        let deadline = Instant::now() + self.ping.timeout;
        while !self.outstanding.is_empty() && self.receive(deadline)? {}
        let mut stats = self.stats;
        stats.output = format!(
            "{}: {} sent, {} received, {} duplicates, {:.3} ms",
            self.ping.dst, stats.sent, stats.received, stats.duplicates, stats.avg_ms
        );
        stats
            .output
            .extend(self.errors.iter().map(|error| format!("; {error}")));
        Ok(stats)
    }

    fn send(&mut self, sequence: u16) -> Result<()> {
        let request = self.echo.request(sequence);
        self.stats.sent += 1;
        self.unanswered.insert(sequence, Instant::now());
        let Err(error) = self
            .socket
            .send_to(&request, SocketAddr::new(self.ping.dst, 0))
        else {
            self.outstanding.insert(sequence);
            return Ok(());
        };
        if Errno::from_io_error(&error) == Some(Errno::MSGSIZE) {
            self.stats.too_big = Some(TooBig::Local(self.ping.route_mtu()?));
        }
        self.errors.insert(error.to_string());
        Ok(())
    }

    /// Waits for packets, and records all that have come. Returns false once `deadline` has passed.
    fn receive(&mut self, deadline: Instant) -> Result<bool> {
        check_signals()?;
        let left = deadline.saturating_duration_since(Instant::now());
        let mut sockets = [PollFd::new(&self.socket, PollFlags::IN)];
        match poll(&mut sockets, Some(&left.try_into()?)) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        // With room for the headers, and for those that an error quotes.
        let mut packet = vec![0; usize::from(self.ping.size) + 256];
        while let Ok((len, from)) = self.socket.recv_from(&mut packet) {
            if let Some((sequence, response)) = self.echo.response(&packet[..len]) {
                self.record(from.ip(), sequence, response);
            }
        }
        Ok(!left.is_zero())
    }

    fn record(&mut self, from: IpAddr, sequence: u16, response: Response) {
        self.outstanding.remove(&sequence);
        let stats = &mut self.stats;
        if let Response::TooBig { mtu } = response {
            stats.too_big = Some(TooBig::From(from, mtu));
        }
        if response != Response::Reply {
            self.errors.insert(format!("{response:?} from {from}"));
            return;
        }
        stats.replies.entry(from).or_default().push(sequence);
        if let Some(sent) = self.unanswered.remove(&sequence) {
            stats.received += 1;
            let ms = sent.elapsed().as_secs_f64() * 1e3;
            stats.avg_ms += (ms - stats.avg_ms) / f64::from(stats.received);
        } else {
            stats.duplicates += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_do_not_repeat() {
        const COUNT: usize = 10_000;
        let all = BTreeSet::from_iter((0..COUNT).map(|_| next_identifier()));
        assert_eq!(all.len(), COUNT);
    }
}
