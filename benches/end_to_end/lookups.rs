//! A task's DNS lookups, alone and before each connection. The clients may use any CPU.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_lab::{NameServer, Ns};
use serde::{Deserialize, Serialize};

use crate::bed::Bed;
use crate::cpu::on_any_cpu;
use crate::http::{Http, PORT, Requests};
use crate::run::{Carried, Probe};
use crate::stats::Summary;
use crate::swarm::{SERVICE, Swarm};

/// The number of queries under way while the rate is measured.
const WINDOW: usize = 32;
/// The number of single queries in a slice, and the pause before each.
const SINGLE_QUERIES: usize = 100;
const PAUSE: Duration = Duration::from_millis(1);
/// The number of clients that connect by name at the same time.
const CLIENTS: usize = 8;
/// How long a slice lasts while another service changes. Swarm needs that time to replace a task.
const UPDATE_TIME: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(5);
/// The record type AAAA.
const AAAA: u8 = 28;

/// What is looked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Name {
    /// A service.
    Service,
    /// `tasks.SERVICE`
    Tasks,
    /// A name of the nodes' resolver.
    Outside,
    /// More such names than the agent remembers for a client.
    FirstOutside,
    /// More of the services' names than the agent remembers for a client, so that each lookup is a first one.
    First,
    /// A service, while Swarm replaces the tasks of another one.
    BesideUpdate,
}

/// Measures the rate and the latency of queries, half of them for A and half for AAAA records.
pub struct Lookups<'a> {
    stub: Stub,
    /// The swarm, if one of its services is to change meanwhile.
    changing: Option<&'a Swarm>,
}

/// Clients that look up the service for each request, as PHP and Node do.
pub struct ByName {
    client: Ns,
    requests: u64,
    _server: Http,
}

/// A stub resolver that takes turns among its names, and asks for A and then for AAAA records.
struct Stub {
    socket: UdpSocket,
    queries: Vec<Vec<u8>>,
    turn: AtomicUsize,
}

impl Lookups<'_> {
    /// Opens a socket in the client's task.
    pub fn open(name: Name, bed: &Bed) -> Result<Lookups<'_>> {
        let names = match name {
            Name::Service | Name::BesideUpdate => vec![SERVICE.to_owned()],
            Name::Tasks => vec![format!("tasks.{SERVICE}")],
            Name::Outside => vec!["www.example.test".to_owned()],
            Name::FirstOutside => {
                Vec::from_iter((0..1000).map(|number| format!("n{number}.example.test")))
            }
            Name::First => Swarm::many_names(),
        };
        let stub = bed.c1().within(|| Stub::open(&names))?;
        let changing = bed.swarm.as_ref().filter(|_| name == Name::BesideUpdate);
        stub.resolve().map(|_| Lookups { stub, changing })
    }
}

impl Probe for Lookups<'_> {
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>> {
        let stub = &self.stub;
        let measure = |length| on_any_cpu(|| Ok(vec![stub.rate(length)?, stub.latency()?]));
        match self.changing {
            Some(swarm) => swarm.during_update(|| measure(UPDATE_TIME)),
            None => measure(length),
        }
    }

    fn carried(&self) -> Carried {
        Carried::Nothing
    }
}

impl ByName {
    /// Starts the server.
    pub fn open(bed: &Bed) -> Result<ByName> {
        Ok(ByName {
            client: bed.c1().clone(),
            requests: 0,
            _server: Http::open(Requests::Close, None, bed)?,
        })
    }
}

impl Probe for ByName {
    fn slice(&mut self, length: Duration) -> Result<Vec<f64>> {
        let started = Instant::now();
        let all_clients = || {
            let clients =
                [(); CLIENTS].map(|()| thread::spawn(move || request_until(started + length)));
            let counts = clients.map(|client| {
                client
                    .join()
                    .map_err(|_| anyhow!("a client has panicked"))?
            });
            counts.into_iter().sum()
        };
        let client = &self.client;
        let requests: u64 = on_any_cpu(|| client.within(all_clients))?;
        self.requests += requests;
        Ok(vec![
            requests as f64 / started.elapsed().as_secs_f64() / 1e3,
        ])
    }

    fn carried(&self) -> Carried {
        Carried::Encapsulated(self.requests)
    }
}

impl Stub {
    fn open(names: &[impl AsRef<str>]) -> Result<Stub> {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect("127.0.0.11:53")?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let pairs = names.iter().flat_map(|name| {
            let mut pair = [name.as_ref(); 2].map(NameServer::query);
            if let [id, .., kind, _, _] = &mut pair[1][..] {
                (*id, *kind) = (!*id, AAAA);
            }
            pair
        });
        Ok(Stub {
            socket,
            queries: pairs.collect(),
            turn: AtomicUsize::new(0),
        })
    }

    fn send(&self) -> Result<()> {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        Ok(self
            .socket
            .send(&self.queries[turn % self.queries.len()])
            .map(drop)?)
    }

    /// Returns the last address in the next response, if that is for A records.
    fn receive(&self) -> Result<Option<Ipv4Addr>> {
        let mut buffer = [0; 512];
        let len = self.socket.recv(&mut buffer).context("a query is lost")?;
        let [id, _, _, _, _, _, _, records, ..] = buffer;
        let is_ipv4 = id == self.queries[0][0];
        ensure!(
            is_ipv4 == (records > 0),
            "a wrong response: {:?}",
            &buffer[..len]
        );
        Ok(buffer[..len]
            .last_chunk()
            .filter(|_| is_ipv4)
            .map(|ip: &[u8; 4]| (*ip).into()))
    }

    /// In thousands of queries a second.
    fn rate(&self, length: Duration) -> Result<f64> {
        let (started, mut sent) = (Instant::now(), WINDOW);
        (0..WINDOW).try_for_each(|_| self.send())?;
        while started.elapsed() < length {
            self.receive()?;
            self.send()?;
            sent += 1;
        }
        (0..WINDOW).try_for_each(|_| self.receive().map(drop))?;
        Ok(sent as f64 / started.elapsed().as_secs_f64() / 1e3)
    }

    /// The median, in microseconds.
    fn latency(&self) -> Result<f64> {
        let mut times = Vec::new();
        for _ in 0..SINGLE_QUERIES {
            thread::sleep(PAUSE);
            let sent = Instant::now();
            self.send()?;
            self.receive()?;
            times.push(sent.elapsed().as_secs_f64() * 1e6);
        }
        Ok(Summary::of(&times).context("no times")?.median)
    }

    /// Asks for both families at once, as `getaddrinfo` does.
    fn resolve(&self) -> Result<Ipv4Addr> {
        (0..2).try_for_each(|_| self.send())?;
        self.receive()?.or(self.receive()?).context("no address")
    }
}

/// Returns the number of requests.
fn request_until(end: Instant) -> Result<u64> {
    let mut requests = 0;
    while Instant::now() < end {
        let ip = Stub::open(&[SERVICE])?.resolve()?;
        let (mut stream, mut response) =
            (TcpStream::connect((ip, PORT))?, String::with_capacity(1024));
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET /page HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut response)?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        requests += 1;
    }
    Ok(requests)
}
