//! Throughput of one TCP connection, and the CPU time that it takes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use overlay_bench::pin_to_cpu;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use crate::bed::Bed;
use crate::cpu::IdleTime;
use crate::run::{Carried, Probe};

/// The size of a write, in bytes.
pub const CHUNK: usize = 128 << 10;
/// After this time without progress, a stream has failed.
const STUCK: Duration = Duration::from_secs(5);
/// The default on most hosts, which sends as fast as it may. Others, such as BBR, pace packets at
/// an estimated rate, and leave the CPU idle in between.
const CONGESTION_CONTROL: &str = "cubic";
/// Maximum number of bytes in flight: less than what the router's ring of 256 frames holds. The cables are as fast as
/// the CPUs, so without a limit TCP would send more until packets are lost, and the result would show how it recovers.
const WINDOW: usize = 300_000;
/// Maximum size of a GSO packet, in bytes.
const LARGEST: u64 = 64 << 10;

pub struct Stream {
    from: TcpStream,
    to: TcpStream,
    /// CPUs of the sender and the receiver.
    cpus: [usize; 2],
    /// Number of chunks per slice; 0 until it is known.
    chunks: u64,
    carried: u64,
}

impl Stream {
    pub fn open(bed: &Bed, cpus: &[usize]) -> Result<Stream> {
        let listener = bed.c2().within(|| Ok(TcpListener::bind((bed.to, 0))?))?;
        sockopt::set_socket_recv_buffer_size_force(&listener, WINDOW)?;
        let (from, to) = connect_pair(bed, &listener)?;
        let (first, last) = cpus
            .first()
            .zip(cpus.last())
            .context("no CPU for streams")?;
        Ok(Stream {
            from,
            to,
            cpus: [*first, *last],
            chunks: 0,
            carried: 0,
        })
    }

    /// Transfers this many chunks, and returns how long that took.
    fn carry(&mut self, chunks: u64) -> Result<Duration> {
        let (mut from, mut to) = (&self.from, &self.to);
        let [sender, receiver] = self.cpus;
        let start = Instant::now();
        let took = thread::scope(|scope| {
            let sending = scope.spawn(move || {
                pin_to_cpu(sender);
                let chunk = vec![0x5a; CHUNK];
                (0..chunks).try_for_each(|_| from.write_all(&chunk))
            });
            let receiving = scope.spawn(move || {
                pin_to_cpu(receiver);
                let mut chunk = vec![0; CHUNK];
                (0..chunks).try_for_each(|_| to.read_exact(&mut chunk))?;
                std::io::Result::Ok(start.elapsed())
            });
            let died = |_| anyhow!("an end of the stream panicked");
            sending.join().map_err(died)?.context("sending")?;
            receiving.join().map_err(died)?.context("receiving")
        })?;
        self.carried += chunks * CHUNK as u64;
        Ok(took)
    }

    /// Finds out how many chunks take about `length`. TCP's windows open meanwhile.
    fn calibrate(&mut self, length: Duration) -> Result<()> {
        self.chunks = 8;
        for _ in 0..8 {
            let took = self.carry(self.chunks)?;
            let factor = length.as_secs_f64() / took.as_secs_f64();
            self.chunks = ((self.chunks as f64 * factor.min(8.0)) as u64).max(1);
            if factor < 1.5 {
                break;
            }
        }
        Ok(())
    }
}

/// Connects `c1` to `listener`. Returns the sending and the receiving end.
pub fn connect_pair(bed: &Bed, listener: &TcpListener) -> Result<(TcpStream, TcpStream)> {
    let address = listener.local_addr()?;
    let from = bed.c1().within(|| connect(address))?;
    let (to, _) = listener.accept()?;
    to.set_read_timeout(Some(STUCK))?;
    Ok((from, to))
}

/// Connects with [`CONGESTION_CONTROL`]. That is set before, as a socket that ever used BBR keeps its pacing.
fn connect(to: SocketAddr) -> Result<TcpStream> {
    let family = match to {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let socket = net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_tcp_congestion(&socket, CONGESTION_CONTROL)?;
    // This limits the time for connecting, too.
    sockopt::set_socket_timeout(&socket, Timeout::Send, Some(STUCK))?;
    net::connect(&socket, &to)?;
    Ok(socket.into())
}

impl Probe for Stream {
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>> {
        if self.chunks == 0 {
            self.calibrate(length)?;
        }
        let idle = IdleTime::now()?;
        let took = self.carry(self.chunks)?;
        let busy = idle.busy_since()?;
        let bytes = (self.chunks * CHUNK as u64) as f64;
        Ok(vec![
            bytes * 8.0 / took.as_secs_f64() / 1e9,
            busy.as_secs_f64() / (bytes / 1e9),
        ])
    }

    fn carried(&self) -> Carried {
        Carried::Encapsulated(self.carried / LARGEST)
    }
}
