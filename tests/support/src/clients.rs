//! Clients that keep sending during an event, and count what they lose.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use crate::{NameServer, Ns};

/// The time between two requests, whether or not the first one has been answered.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The time between two messages on a long-lived connection.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(250);
/// A request that takes longer has probably waited for a retransmission.
const SLOW: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may still take to deliver its messages when the event is over. TCP doubles its pauses, so
/// after an outage of 30 s, its next retransmission is 23 s away.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(25);
/// A client stops by itself after this time.
const LIFETIME: Duration = Duration::from_secs(900);
/// How many connections are tried until each task has one.
const ATTEMPTS: usize = 200;

/// Where a client connects to.
#[derive(Clone, Debug)]
pub enum Target {
    /// An address.
    Address(SocketAddr),
    /// A port of a name, which is looked up in Docker's resolver for each connection. Several addresses take turns.
    Name(String, u16),
}

/// What clients have lost.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    /// The number of requests.
    pub sent: usize,
    /// Those without a response in time.
    pub failed: usize,
    /// Those of them that have got no connection.
    pub unconnected: usize,
    /// The requests that were answered in time, but took over a second.
    pub slow: usize,
    /// The time from the client's start to the first failed request.
    pub first_failure: Option<Duration>,
    /// The time from the first failed request to the last one.
    pub span: Duration,
    /// The longest time between two responses.
    pub longest_gap: Duration,
}

/// Sends twenty HTTP requests a second, each on a new connection, until it is finished or dropped.
pub struct Requests {
    stop: Sender<()>,
    thread: JoinHandle<Losses>,
}

/// One long-lived connection to each task of a service. The server must send a line with its name, and then echo.
pub struct Connections(Vec<(Sender<()>, JoinHandle<Result<()>>)>);

impl Target {
    /// Connects from the calling thread's namespace. `turn` selects one of a name's addresses.
    fn connect(&self, turn: usize, timeout: Duration) -> Result<TcpStream> {
        let address = match self {
            Target::Address(address) => *address,
            Target::Name(name, port) => {
                let ips = resolve(name, timeout)?;
                ensure!(!ips.is_empty(), "{name} has no address");
                SocketAddr::new(ips[turn % ips.len()], *port)
            }
        };
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(stream)
    }

    /// Returns the body of `/hostname`.
    ///
    /// # Errors
    /// Returns an error unless the response has the status 200.
    pub fn get(&self, turn: usize, timeout: Duration) -> Result<String> {
        get_hostname(self.connect(turn, timeout)?)
    }
}

fn get_hostname(mut stream: TcpStream) -> Result<String> {
    let mut response = String::new();
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    ensure!(head.contains(" 200 "), "{head}");
    Ok(body.to_owned())
}

impl Requests {
    /// Starts in a namespace. A request has `timeout` for its response.
    ///
    /// # Errors
    /// Returns an error if the namespace can't be entered.
    pub fn start(ns: &Ns, target: Target, timeout: Duration) -> Result<Requests> {
        let (stop, stopped) = channel();
        // A new thread stays in the namespace of the one that has spawned it.
        let thread = ns.within(|| Ok(thread::spawn(move || send(&target, timeout, &stopped))))?;
        Ok(Requests { stop, thread })
    }

    /// Stops, and waits for the open requests.
    ///
    /// # Errors
    /// Returns an error if the client has panicked.
    pub fn finish(self) -> Result<Losses> {
        drop(self.stop);
        self.thread
            .join()
            .map_err(|_| anyhow!("a client has panicked"))
    }
}

impl Connections {
    /// Connects from a namespace until so many tasks have a connection.
    ///
    /// # Errors
    /// Returns an error if a connection fails, or if there are fewer tasks.
    pub fn open(ns: &Ns, target: &Target, tasks: usize) -> Result<Connections> {
        let streams = ns.within(|| {
            let mut streams = BTreeMap::new();
            for turn in 0..ATTEMPTS {
                let (stream, mut name) = (target.connect(turn, CONNECT_TIMEOUT)?, String::new());
                BufReader::new(&stream).read_line(&mut name)?;
                streams.insert(name, stream);
                if streams.len() == tasks {
                    return Ok(streams);
                }
            }
            bail!("{target:?} leads to {} of {tasks} tasks", streams.len())
        })?;
        let start = |stream| {
            let (stop, stopped) = channel();
            (stop, thread::spawn(move || converse(stream, &stopped)))
        };
        Ok(Connections(streams.into_values().map(start).collect()))
    }

    /// Closes the connections. Returns how many had ended, or no longer deliver.
    pub fn finish(self) -> usize {
        let threads = Vec::from_iter(self.0.into_iter().map(|(_, thread)| thread));
        let results = threads.into_iter().map(JoinHandle::join);
        results
            .filter(|result| !matches!(result, Ok(Ok(()))))
            .count()
    }
}

impl Losses {
    /// Whether no more requests have failed than in `other`. Tasks are chosen at random, so equal outages
    /// give counts that differ by up to two standard deviations.
    pub fn is_at_most(&self, other: &Losses) -> bool {
        self.failed <= other.failed + 2 * other.failed.isqrt()
    }
}

impl fmt::Display for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (span, gap) = (self.span.as_secs_f32(), self.longest_gap.as_secs_f32());
        write!(
            f,
            "{} of {} requests failed within {span:.1} s, longest gap {gap:.1} s",
            self.failed, self.sent
        )?;
        self.first_failure.map_or(Ok(()), |time| {
            write!(f, ", the first at {:.1} s", time.as_secs_f32())
        })
    }
}

fn send(target: &Target, timeout: Duration, stopped: &Receiver<()>) -> Losses {
    let (started, (sender, results)) = (Instant::now(), channel());
    thread::scope(|scope| {
        for turn in (0..).take_while(|_| started.elapsed() < LIFETIME) {
            let sender = sender.clone();
            scope.spawn(move || {
                let sent = Instant::now();
                let stream = target.connect(turn, timeout);
                let is_connected = stream.is_ok();
                let is_served = stream.and_then(get_hostname).is_ok() && sent.elapsed() <= timeout;
                sender.send((sent, is_connected, is_served.then(Instant::now)))
            });
            if stopped.recv_timeout(REQUEST_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
    });
    let (mut failed, mut responses, mut last) = (Vec::new(), vec![started], started);
    let (mut unconnected, mut slow) = (0, 0);
    for (sent, is_connected, response) in results.try_iter() {
        unconnected += usize::from(!is_connected);
        slow += usize::from(response.is_some_and(|response| response - sent > SLOW));
        last = last.max(sent);
        match response {
            Some(response) => responses.push(response),
            None => failed.push(sent),
        }
    }
    let sent = failed.len() + responses.len() - 1;
    // A gap may last until the end.
    responses.push(last);
    responses.sort();
    let gaps = responses.windows(2).map(|pair| pair[1] - pair[0]);
    let ends = failed.iter().max().zip(failed.iter().min());
    Losses {
        sent,
        failed: failed.len(),
        unconnected,
        slow,
        first_failure: ends.map(|(_, first)| *first - started),
        span: ends.map_or(Duration::ZERO, |(last, first)| *last - *first),
        longest_gap: gaps.max().unwrap_or_default(),
    }
}

/// Sends single bytes until it is stopped, and then expects all of them back.
fn converse(mut stream: TcpStream, stopped: &Receiver<()>) -> Result<()> {
    let (started, mut sent) = (Instant::now(), 0);
    let mut is_last = false;
    while !is_last {
        is_last = stopped.recv_timeout(MESSAGE_INTERVAL) != Err(RecvTimeoutError::Timeout)
            || started.elapsed() > LIFETIME;
        stream.write_all(b".")?;
        sent += 1;
    }
    stream.set_read_timeout(Some(RECOVERY_TIMEOUT))?;
    Ok(stream.read_exact(&mut vec![0; sent])?)
}

/// The IPv4 addresses of a name, in ascending order.
fn resolve(name: &str, timeout: Duration) -> Result<Vec<IpAddr>> {
    let (socket, mut response) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
    socket.set_read_timeout(Some(timeout))?;
    socket.send_to(&NameServer::query(name), "127.0.0.11:53")?;
    let len = socket.recv(&mut response)?;
    // An A record ends with its type, class, TTL, length and address.
    let records = response[..len]
        .windows(14)
        .filter_map(|record| match *record {
            [0, 1, 0, 1, _, _, _, _, 0, 4, a, b, c, d] => Some(IpAddr::from([a, b, c, d])),
            _ => None,
        });
    let mut ips = Vec::from_iter(records);
    ips.sort();
    Ok(ips)
}
