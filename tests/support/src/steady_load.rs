//! Traffic at a rate that every path can carry, so that any loss is a failure.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use crate::{Ns, stream_bytes, wait_until};

const PORT: u16 = 7777;
/// Each interval has `DATAGRAMS` datagrams of 64 bytes, and `CHUNK` bytes of the stream.
const INTERVAL: Duration = Duration::from_millis(1);
const DATAGRAMS: u64 = 20;
const CHUNK: usize = 10_000;
/// How long the last datagrams may take to arrive.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough for all datagrams of a test, so that a busy reader loses none.
const BUFFER: usize = 512 << 20;
/// The intervals that a windowed load has in flight. Together they are shorter than the backlog that
/// a crypt worker allows one flow.
const WINDOW: u64 = 4;
/// After this time with a full window, one more interval is sent, as its datagrams may be lost.
const WINDOW_TIMEOUT: Duration = Duration::from_secs(1);

/// A UDP flow and a TCP stream from one container to another.
pub struct SteadyLoad {
    shared: Arc<Shared>,
    sender: JoinHandle<Result<(u64, u64)>>,
    datagrams: JoinHandle<Result<u64>>,
    stream: JoinHandle<Result<u64>>,
}

/// What the threads share.
#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    /// One more than the number of the latest datagram that has arrived.
    datagrams: AtomicU64,
    /// The bytes of the stream that have arrived.
    bytes: AtomicU64,
}

impl Shared {
    /// The intervals that both flows have delivered.
    fn intervals(&self) -> u64 {
        let datagrams = self.datagrams.load(Ordering::Relaxed) / DATAGRAMS;
        datagrams.min(self.bytes.load(Ordering::Relaxed) / CHUNK as u64)
    }
}

/// What a [`SteadyLoad`] has sent and received.
#[derive(Debug)]
pub struct LoadReport {
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams received.
    pub received: u64,
    /// Bytes written to the stream.
    pub bytes_sent: u64,
    /// Bytes read from the stream.
    pub bytes_received: u64,
}

impl SteadyLoad {
    /// Starts sending to `ip`, which is an address in `to`.
    pub fn start(from: &Ns, to: &Ns, ip: IpAddr) -> Result<SteadyLoad> {
        SteadyLoad::start_with(from, to, ip, u64::MAX)
    }

    /// Like [`SteadyLoad::start`], but the sender waits for what is in flight. Encrypted networks
    /// need this: on a busy machine, their workers keep up with no fixed rate. Nothing is sent twice,
    /// so any loss still shows.
    pub fn start_windowed(from: &Ns, to: &Ns, ip: IpAddr) -> Result<SteadyLoad> {
        SteadyLoad::start_with(from, to, ip, WINDOW)
    }

    fn start_with(from: &Ns, to: &Ns, ip: IpAddr, window: u64) -> Result<SteadyLoad> {
        let (inbox, listener) = to.within(|| {
            let inbox = UdpSocket::bind((ip, PORT))?;
            set_socket_recv_buffer_size_force(&inbox, BUFFER)?;
            Ok((inbox, TcpListener::bind((ip, PORT))?))
        })?;
        let (outbox, writer) = from.within(|| {
            let outbox = UdpSocket::bind(("0.0.0.0", 0))?;
            outbox.connect((ip, PORT))?;
            Ok((outbox, TcpStream::connect((ip, PORT))?))
        })?;
        let (reader, _) = listener.accept()?;
        writer.set_nodelay(true)?;
        let shared = Arc::<Shared>::default();
        let [sending, counting, reading] = [(); 3].map(|()| Arc::clone(&shared));
        Ok(SteadyLoad {
            sender: thread::spawn(move || send(&outbox, writer, window, &sending)),
            datagrams: thread::spawn(move || count(&inbox, &counting)),
            stream: thread::spawn(move || read(reader, &reading)),
            shared,
        })
    }

    /// Waits until the flow has advanced by so many datagrams.
    pub fn wait_for(&self, datagrams: u64) -> Result<()> {
        let arrived = || self.shared.datagrams.load(Ordering::Relaxed);
        let goal = arrived() + datagrams;
        wait_until("datagrams arrive", Duration::from_secs(30), || {
            arrived() >= goal
        })
    }

    /// Stops sending, and waits for the packets in flight.
    pub fn finish(self) -> Result<LoadReport> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let panicked = |_| anyhow!("a thread panicked");
        let (sent, bytes_sent) = self.sender.join().map_err(panicked)??;
        Ok(LoadReport {
            sent,
            bytes_sent,
            received: self.datagrams.join().map_err(panicked)??,
            bytes_received: self.stream.join().map_err(panicked)??,
        })
    }
}

/// Sends until it is stopped, with up to `window` intervals in flight. Returns the numbers of
/// datagrams and of stream bytes.
fn send(
    outbox: &UdpSocket,
    mut writer: TcpStream,
    window: u64,
    shared: &Shared,
) -> Result<(u64, u64)> {
    let (mut sent, mut bytes) = (0_u64, 0_u64);
    let mut next = Instant::now();
    while !shared.stop.load(Ordering::Relaxed) {
        if sent / DATAGRAMS - shared.intervals() >= window && next.elapsed() < WINDOW_TIMEOUT {
            sleep(INTERVAL);
            continue;
        }
        for _ in 0..DATAGRAMS {
            let mut message = [0; 64];
            message[..8].copy_from_slice(&sent.to_be_bytes());
            outbox.send(&message).context("a datagram is refused")?;
            sent += 1;
        }
        writer
            .write_all(stream_bytes(bytes, CHUNK))
            .context("the stream breaks off")?;
        bytes += CHUNK as u64;
        // A delayed sender does not catch up, as that would exceed the rate.
        next = (next + INTERVAL).max(Instant::now());
        sleep(next - Instant::now());
    }
    Ok((sent, bytes))
}

/// Counts the datagrams that arrive. A duplicate is an error.
fn count(inbox: &UdpSocket, shared: &Shared) -> Result<u64> {
    inbox.set_read_timeout(Some(DRAIN_TIMEOUT))?;
    let mut seen = Vec::new();
    let mut message = [0; 65];
    loop {
        let stopped = shared.stop.load(Ordering::Relaxed);
        match inbox.recv(&mut message) {
            Ok(len) => ensure!(len == 64, "a datagram has {len} bytes"),
            Err(_) if stopped => break,
            // A pause is no loss: a busy machine may hold up the sender.
            Err(_) => continue,
        }
        let number = u64::from_be_bytes(message[..8].try_into()?) as usize;
        if seen.len() <= number {
            seen.resize(number + 1, false);
            shared.datagrams.store(seen.len() as u64, Ordering::Relaxed);
        }
        ensure!(
            !std::mem::replace(&mut seen[number], true),
            "datagram {number} came twice"
        );
    }
    Ok(seen.into_iter().filter(|seen| *seen).count() as u64)
}

/// Counts the bytes that arrive, and checks that they are the ones that were sent.
fn read(mut reader: TcpStream, shared: &Shared) -> Result<u64> {
    let mut bytes = 0_u64;
    let mut room = vec![0; 1 << 16];
    loop {
        let len = reader.read(&mut room)?;
        if len == 0 {
            return Ok(bytes);
        }
        ensure!(
            room[..len] == *stream_bytes(bytes, len),
            "the stream is not what was sent, behind byte {bytes}"
        );
        bytes += len as u64;
        shared.bytes.store(bytes, Ordering::Relaxed);
    }
}
