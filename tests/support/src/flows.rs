//! Light traffic that is sent all the time, and counted where it arrives. IPv4 only.
//!
//! Each flow has a UDP stream and attempts at TCP connections, and may have a running TCP
//! connection. Raw sockets in the server's namespace count every packet for its port, also those
//! that no socket accepts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::net::{self, AddressFamily, RecvFlags, SocketFlags, SocketType, ipproto};

use crate::ns::Ns;
use crate::process::wait_until;

const INTERVAL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(20);
/// The rounds after which no packet that was sent before is still under way.
const SETTLE_ROUNDS: u64 = 4;

/// What a flow sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Only the client sends.
    OneWay,
    /// The server also streams, over UDP and over a running TCP connection.
    Streams,
    /// The same, but the server has closed its TCP listener, and the client's UDP socket is connected.
    Connected,
}

/// The ends of a flow.
#[derive(Clone, Debug)]
pub struct FlowSpec {
    /// The client's namespace.
    pub client: Ns,
    /// Its port, or 0 for any. Its connection attempts use the next but one.
    pub client_port: u16,
    /// The server's namespace.
    pub server: Ns,
    /// Where the client sends to. No other flow to this server has the same port.
    pub to: SocketAddr,
    /// What it sends.
    pub style: Style,
}

/// What a flow has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The datagrams that the client has tried to send.
    pub sent: u64,
    /// The datagrams that have reached the server's namespace.
    pub datagrams: u64,
    /// The SYNs that have.
    pub syns: u64,
    /// The other TCP segments that have.
    pub segments: u64,
    /// The connections that the server has accepted.
    pub accepted: u64,
    /// The bytes that the server has read from the running connection.
    pub server_read: u64,
    /// The bytes that the client has read from it.
    pub client_read: u64,
    /// The datagrams that the client has received.
    pub replies: u64,
}

impl Counts {
    /// The packets that have reached the server's namespace.
    pub fn arrived(&self) -> u64 {
        self.datagrams + self.syns + self.segments
    }
}

/// One thread that sends all flows, until this is dropped.
#[derive(Default)]
pub struct Flows(Arc<Mutex<Shared>>);

#[derive(Default)]
struct Shared {
    flows: Vec<Flow>,
    /// The raw sockets of each server's namespace.
    taps: HashMap<String, [OwnedFd; 2]>,
    rounds: u64,
}

struct Flow {
    spec: FlowSpec,
    counts: Counts,
    udp_client: UdpSocket,
    udp_server: UdpSocket,
    /// The client, as the server sees it.
    heard: Option<SocketAddr>,
    connecting: OwnedFd,
    listener: Option<TcpListener>,
    /// The client's and the server's end.
    running: Option<(TcpStream, TcpStream)>,
}

impl Flows {
    /// Starts the thread, without flows.
    pub fn start() -> Flows {
        let flows = Flows::default();
        let shared = Arc::downgrade(&flows.0);
        thread::spawn(move || {
            while let Some(flows) = shared.upgrade().map(Flows) {
                flows.lock().round();
                thread::sleep(INTERVAL);
            }
        });
        flows
    }

    /// Adds a flow, and returns its index.
    ///
    /// # Errors
    /// Returns an error if a port is taken, or the running connection can't be opened.
    pub fn add(&self, spec: FlowSpec) -> Result<usize> {
        let name = spec.server.name().to_owned();
        if let Entry::Vacant(place) = self.lock().taps.entry(name) {
            let tap = |protocol| socket(SocketType::RAW, protocol, SocketFlags::NONBLOCK);
            let open = || Ok([tap(ipproto::TCP)?, tap(ipproto::UDP)?]);
            place.insert(spec.server.within(open)?);
        }
        let flow = Flow::open(spec.clone()).with_context(|| spec.describe())?;
        let mut shared = self.lock();
        shared.flows.push(flow);
        Ok(shared.flows.len() - 1)
    }

    /// What a flow has done so far.
    pub fn counts(&self, index: usize) -> Counts {
        self.lock().flows[index].counts
    }

    /// A flow's ends, for messages.
    pub fn describe(&self, index: usize) -> String {
        self.lock().flows[index].spec.describe()
    }

    /// Waits until `is_done` accepts the counts of each of these flows. It also gets those from before.
    ///
    /// # Errors
    /// Returns an error with the flow and its counts if that takes 20 s.
    pub fn wait(
        &self,
        what: &str,
        indices: &[usize],
        is_done: impl Fn(&Counts, &Counts) -> bool,
    ) -> Result<()> {
        let before: Vec<Counts> = indices.iter().map(|it| self.counts(*it)).collect();
        for (&index, before) in indices.iter().zip(before) {
            let now = || self.counts(index);
            wait_until(what, TIMEOUT, || is_done(&before, &now())).with_context(|| {
                format!("{}: from {before:?} to {:?}", self.describe(index), now())
            })?;
        }
        Ok(())
    }

    /// Waits until all flows have sent a few more packets, and earlier ones are counted.
    ///
    /// # Errors
    /// Returns an error if the thread has stopped.
    pub fn settle(&self) -> Result<()> {
        let end = self.lock().rounds + SETTLE_ROUNDS;
        wait_until("the flows send", TIMEOUT, || self.lock().rounds >= end)
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FlowSpec {
    fn describe(&self) -> String {
        let (client, server) = (self.client.label(), self.server.label());
        let (port, to, style) = (self.client_port, self.to, self.style);
        format!("{client}:{port} to {server} at {to} ({style:?})")
    }
}

impl Shared {
    fn round(&mut self) {
        self.flows.iter_mut().for_each(Flow::exchange);
        let mut packet = [0; 40];
        for (server, tap) in self
            .taps
            .iter()
            .flat_map(|(ns, it)| [(ns, &it[0]), (ns, &it[1])])
        {
            while net::recv(tap, &mut packet, RecvFlags::empty()).is_ok() {
                let port = u16::from_be_bytes([packet[22], packet[23]]);
                let is_for = |it: &FlowSpec| it.to.port() == port && it.server.name() == server;
                if let Some(flow) = self.flows.iter_mut().find(|it| is_for(&it.spec)) {
                    // The IP protocol, and TCP's flags.
                    match (packet[9], packet[33]) {
                        (17, _) => flow.counts.datagrams += 1,
                        (_, 2) => flow.counts.syns += 1,
                        _ => flow.counts.segments += 1,
                    }
                }
            }
        }
        self.rounds += 1;
    }
}

impl Flow {
    fn open(spec: FlowSpec) -> Result<Flow> {
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let (served, port) = (any(spec.to.port()), spec.client_port);
        let listen = || Ok((TcpListener::bind(served)?, UdpSocket::bind(served)?));
        let (listener, udp_server) = spec.server.within(listen)?;
        let (udp_client, connecting, stream) = spec.client.within(|| {
            let tcp = |port, flags| {
                let socket = socket(SocketType::STREAM, ipproto::TCP, flags)?;
                net::bind(&socket, &any(port))?;
                anyhow::Ok(socket)
            };
            let connecting = tcp(if port == 0 { 0 } else { port + 2 }, SocketFlags::NONBLOCK)?;
            let stream = tcp(port, SocketFlags::empty())?;
            Ok((UdpSocket::bind(any(port))?, connecting, stream))
        })?;
        let mut running = None;
        if spec.style != Style::OneWay {
            let client = TcpStream::from(stream);
            client.set_write_timeout(Some(TIMEOUT))?;
            net::connect(&client, &spec.to)?;
            let server = listener.accept()?.0;
            for end in [&client, &server] {
                end.set_nonblocking(true)?;
                end.set_nodelay(true)?;
            }
            running = Some((client, server));
        }
        if spec.style == Style::Connected {
            udp_client.connect(spec.to)?;
        }
        listener.set_nonblocking(true)?;
        udp_client.set_nonblocking(true)?;
        udp_server.set_nonblocking(true)?;
        Ok(Flow {
            listener: (spec.style != Style::Connected).then_some(listener),
            spec,
            counts: Counts::default(),
            udp_client,
            udp_server,
            heard: None,
            connecting,
            running,
        })
    }

    /// Reads what has come, and sends once more. Sending fails while a link is down.
    fn exchange(&mut self) {
        let (counts, mut room) = (&mut self.counts, [0; 1024]);
        while let Ok((_, from)) = self.udp_server.recv_from(&mut room) {
            self.heard = Some(from);
        }
        while self.udp_client.recv(&mut room).is_ok() {
            counts.replies += 1;
        }
        while self.listener.as_ref().is_some_and(|it| it.accept().is_ok()) {
            counts.accepted += 1;
        }
        // The server comes first, so that a new filter is likely to see a reply before a request.
        if let Some((client, server)) = &mut self.running {
            for (end, read) in [
                (server, &mut counts.server_read),
                (client, &mut counts.client_read),
            ] {
                *read += end.read(&mut room).unwrap_or(0) as u64;
                let _ = end.write(b".");
            }
            if let Some(client) = self.heard {
                let _ = self.udp_server.send_to(b".", client);
            }
        }
        let _ = self.udp_client.send_to(b".", self.spec.to);
        counts.sent += 1;
        let _ = net::connect_unspec(&self.connecting);
        let _ = net::connect(&self.connecting, &self.spec.to);
    }
}

fn socket(kind: SocketType, protocol: net::Protocol, flags: SocketFlags) -> Result<OwnedFd> {
    let flags = flags | SocketFlags::CLOEXEC;
    let family = AddressFamily::INET;
    Ok(net::socket_with(family, kind, flags, Some(protocol))?)
}
