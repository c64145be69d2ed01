//! Hosts behind NATs, in virtual time. A handshake is two round trips without retransmission.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use overlay_path::wire::{Channel, HEADER_LEN, Header};
use overlay_path::{Command, Keying, Link, Paths, Received, RelayAddr, Remote, StreamId, Target};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::nat::{Kind, Nat};

const RELAY_PORT: u16 = 4501;
/// How often hosts say which paths they need, as QUIC's keep-alives do.
const WANT_INTERVAL: Duration = Duration::from_secs(2);

pub struct Host {
    pub id: HostId,
    pub nat: Nat,
    pub is_relay: bool,
    /// `None` while it is down.
    pub paths: Option<Paths>,
    /// How often it was told that it is a clone.
    pub refused: u32,
    local: SocketAddr,
    instance: u64,
    /// The other end of each TCP connection, and who has used it.
    streams: BTreeMap<StreamId, (usize, StreamId, Option<HostId>)>,
    /// The hosts whose test packets have arrived.
    heard: BTreeSet<HostId>,
    handshakes: BTreeSet<([u8; 32], u8)>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Handshake {
    step: u8,
    from: HostId,
    instance: u64,
    key: [u8; 32],
}

enum Event {
    Udp(SocketAddr, SocketAddr, Vec<u8>),
    Tcp(usize, StreamId, Vec<u8>),
    Connect(usize, StreamId, SocketAddr),
    Closed(usize, StreamId),
    Want,
}

pub struct World {
    pub hosts: Vec<Host>,
    pub rng: StdRng,
    pub now: Instant,
    /// The share of UDP datagrams that is lost.
    pub loss: f64,
    /// The longest time from one host to another.
    pub delay: Duration,
    pub are_paths_wanted: bool,
    /// All datagrams so far.
    pub sent: u64,
    events: BTreeMap<(Instant, u64), Event>,
    scheduled: u64,
}

impl World {
    /// The first `relays` hosts are relays.
    pub fn new(seed: u64, kinds: &[Kind], relays: usize) -> World {
        let mut world = World {
            hosts: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            loss: 0.0,
            delay: Duration::from_millis(20),
            are_paths_wanted: true,
            sent: 0,
            events: BTreeMap::new(),
            scheduled: 0,
        };
        for (at, kind) in kinds.iter().enumerate() {
            let id = HostId(world.rng.random());
            world.add(id, *kind, at < relays);
        }
        (0..kinds.len()).for_each(|at| world.start(at));
        world.schedule(Duration::ZERO, Event::Want);
        world
    }

    /// Adds a host that is down.
    pub fn add(&mut self, id: HostId, kind: Kind, is_relay: bool) -> usize {
        let nat = Nat::new(kind, self.hosts.len() as u8);
        let ip = match kind {
            Kind::Public => nat.public,
            _ => Ipv4Addr::new(192, 168, 1, 10).into(),
        };
        self.hosts.push(Host {
            id,
            nat,
            is_relay,
            paths: None,
            refused: 0,
            local: SocketAddr::new(ip, RELAY_PORT),
            instance: 0,
            streams: BTreeMap::new(),
            heard: BTreeSet::new(),
            handshakes: BTreeSet::new(),
        });
        self.hosts.len() - 1
    }

    /// Starts a host, or restarts it without a word to anyone.
    pub fn start(&mut self, at: usize) {
        self.stop(at);
        let relays = self.hosts.iter().filter(|host| host.is_relay);
        let addrs = relays.map(|host| RelayAddr {
            udp: SocketAddr::new(host.nat.public, RELAY_PORT),
            tcp_port: Some(443),
        });
        let addrs: BTreeSet<RelayAddr> = addrs.collect();
        let host = &mut self.hosts[at];
        if !host.is_relay {
            host.local.set_port(self.rng.random_range(32768..60000));
        }
        host.instance = self.rng.random();
        let rng = StdRng::from_rng(&mut self.rng);
        let mut paths = Paths::new(host.id, host.local, rng, self.now);
        paths.set_relay(host.is_relay);
        paths.set_relay_addrs(&addrs, self.now);
        host.paths = Some(paths);
        self.want(at);
    }

    pub fn stop(&mut self, at: usize) {
        self.hosts[at].paths = None;
        self.hosts[at].streams.clear();
    }

    /// Makes a host's NAT forget all mappings, those of TCP too.
    pub fn flush(&mut self, at: usize) {
        self.hosts[at].nat.flush();
        self.hosts[at].streams.clear();
    }

    pub fn renumber(&mut self, at: usize) {
        self.hosts[at].nat.renumber();
        self.flush(at);
    }

    pub fn paths(&self, at: usize) -> &Paths {
        self.hosts[at].paths.as_ref().expect("the host runs")
    }

    /// All ordered pairs of hosts that run.
    pub fn pairs(&self) -> Vec<(usize, usize)> {
        let running = || (0..self.hosts.len()).filter(|at| self.hosts[*at].paths.is_some());
        let all = running().flat_map(|a| running().map(move |b| (a, b)));
        let differ = |(a, b): &(usize, usize)| self.hosts[*a].id != self.hosts[*b].id;
        all.filter(differ).collect()
    }

    /// Sends packets between all hosts ten times a second, until each has got one from each other.
    /// Returns those that are missing after `limit`.
    pub fn unreached(&mut self, limit: Duration) -> Vec<(usize, usize)> {
        let (end, mut missing) = (self.now + limit, self.pairs());
        self.hosts.iter_mut().for_each(|host| host.heard.clear());
        while !missing.is_empty() && self.now < end {
            for (from, to) in missing.clone() {
                if let Some(hop) = self.paths(from).hop(self.hosts[to].id, Channel::Esp) {
                    self.send(from, hop.link, hop.header.datagram(b"packet"));
                }
            }
            self.run(Duration::from_millis(100));
            missing.retain(|(from, to)| !self.hosts[*to].heard.contains(&self.hosts[*from].id));
        }
        missing
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.now + time;
        for _ in 0..10_000_000 {
            (0..self.hosts.len()).for_each(|at| self.carry_out(at));
            let running = self.hosts.iter().filter_map(|host| host.paths.as_ref());
            let event = self.events.first_key_value().map(|((at, _), _)| *at);
            let next = running.map(Paths::deadline).chain(event).min();
            self.now = next.map_or(end, |next| next.clamp(self.now, end));
            if self.now == end {
                return;
            }
            if event == Some(self.now) {
                let (_, event) = self.events.pop_first().expect("an event");
                self.handle(event);
            }
            for paths in self.hosts.iter_mut().filter_map(|it| it.paths.as_mut()) {
                if paths.deadline() <= self.now {
                    paths.tick(self.now);
                }
            }
        }
        panic!("time doesn't pass");
    }

    fn schedule(&mut self, delay: Duration, event: Event) {
        self.scheduled += 1;
        let key = (self.now + delay, self.scheduled);
        self.events.insert(key, event);
    }

    fn want(&mut self, at: usize) {
        let ids: Vec<HostId> = self.hosts.iter().map(|host| host.id).collect();
        if let Some(paths) = &mut self.hosts[at].paths {
            let wanted = ids.into_iter().filter(|_| self.are_paths_wanted);
            wanted.for_each(|id| paths.want(id, self.now));
        }
    }

    fn carry_out(&mut self, at: usize) {
        while let Some(command) = self.hosts[at].paths.as_mut().and_then(Paths::poll_command) {
            match command {
                Command::Send(link, datagram) => self.send(at, link, datagram),
                Command::Handshake(target) => {
                    let key = self.rng.random();
                    self.send_handshake(at, target, 0, key);
                }
                Command::Connect(id, to) => {
                    self.schedule(4 * self.delay, Event::Connect(at, id, to));
                }
                Command::Close(id) => {
                    if let Some(&(other, its, _)) = self.hosts[at].streams.get(&id) {
                        self.schedule(self.delay, Event::Closed(other, its));
                    }
                    self.schedule(Duration::ZERO, Event::Closed(at, id));
                }
                Command::Changed(..) => {}
            }
        }
    }

    fn send(&mut self, at: usize, link: Link, datagram: Vec<u8>) {
        self.sent += 1;
        let host = &mut self.hosts[at];
        match link.remote {
            Remote::Udp(to) => {
                let from = host.nat.outbound((host.local, to), &mut self.rng, self.now);
                if let Some(from) = from.filter(|_| !self.rng.random_bool(self.loss)) {
                    let delay = self.delay.mul_f64(self.rng.random_range(0.7..1.0));
                    self.schedule(delay, Event::Udp(from, to, datagram));
                }
            }
            Remote::Stream(id) => {
                if let Some(&(other, its, _)) = host.streams.get(&id) {
                    self.schedule(self.delay, Event::Tcp(other, its, datagram));
                }
            }
        }
    }

    fn handle(&mut self, event: Event) {
        let site = |to: SocketAddr| self.hosts.iter().position(|it| it.nat.public == to.ip());
        match event {
            Event::Udp(from, to, datagram) => {
                let Some(at) = site(to) else { return };
                let host = &self.hosts[at];
                if host.nat.inbound(from, to.port(), self.now) == Some(host.local.port()) {
                    self.receive(at, Remote::Udp(from), &datagram);
                }
            }
            Event::Tcp(at, id, datagram) => {
                if self.hosts[at].streams.contains_key(&id) {
                    self.receive(at, Remote::Stream(id), &datagram);
                }
            }
            Event::Connect(at, id, to) => {
                let Some(relay) = site(to) else { return };
                let Some(its) = self.hosts[relay].paths.as_mut().map(Paths::accept_stream) else {
                    return;
                };
                self.hosts[relay].streams.insert(its, (at, id, None));
                self.hosts[at].streams.insert(id, (relay, its, None));
                if let Some(paths) = &mut self.hosts[at].paths {
                    paths.stream_opened(id, self.now);
                }
            }
            Event::Closed(at, id) => {
                let host = &mut self.hosts[at];
                let user = host.streams.remove(&id).and_then(|(.., user)| user);
                if let Some(paths) = &mut host.paths {
                    paths.stream_closed(id, user, self.now);
                }
            }
            Event::Want => {
                (0..self.hosts.len()).for_each(|at| self.want(at));
                self.schedule(WANT_INTERVAL, Event::Want);
            }
        }
    }

    fn receive(&mut self, at: usize, remote: Remote, datagram: &[u8]) {
        let (host, link) = (&mut self.hosts[at], Link::from(remote));
        let Some(paths) = &mut host.paths else { return };
        let payload = &datagram[HEADER_LEN..];
        match paths.classify(link, datagram) {
            Err(_) => {}
            Ok(Received::Forward(hop)) => self.send(at, hop.link, hop.header.datagram(payload)),
            Ok(Received::Handshake) => self.handshake(at, Target::Relay(remote), payload),
            Ok(Received::Local { from, channel, way }) => match channel {
                Channel::Control => {
                    if paths.receive((from, way), link, payload, self.now).is_ok()
                        && let overlay_path::Way::Direct(Remote::Stream(id)) = way
                    {
                        host.streams.entry(id).and_modify(|it| it.2 = Some(from));
                    }
                }
                Channel::Quic => self.handshake(at, Target::Host(from), payload),
                _ => _ = host.heard.insert(from),
            },
        }
    }

    fn send_handshake(&mut self, at: usize, target: Target, step: u8, key: [u8; 32]) {
        let host = &self.hosts[at];
        let message = Handshake {
            step,
            from: host.id,
            instance: host.instance,
            key,
        };
        let payload = postcard::to_vec(&message).expect("it can be encoded");
        match target {
            Target::Relay(to) => self.send(at, to.into(), Header::Handshake.datagram(&payload)),
            Target::Host(host) => {
                for hop in self.paths(at).quic_hops(host) {
                    self.send(at, hop.link, hop.header.datagram(&payload));
                }
            }
        }
    }

    fn handshake(&mut self, at: usize, from: Target, payload: &[u8]) {
        let message: Handshake = postcard::from_bytes(payload).expect("a handshake");
        let (host, step) = (&mut self.hosts[at], message.step);
        // QUIC ignores the copies that other relays bring.
        if !host.handshakes.insert((message.key, step)) {
            return;
        }
        let keying = Keying {
            key: message.key,
            instance: message.instance,
            is_confirmed: step == 3,
        };
        let called = match from {
            Target::Relay(remote) if step == 3 => Some(remote),
            _ => None,
        };
        let paths = host.paths.as_mut().expect("the host runs");
        match step {
            2 | 3
                if paths
                    .keyed(message.from, &keying, called, self.now)
                    .is_err() =>
            {
                self.send_handshake(at, from, u8::MAX, message.key);
            }
            0..3 => self.send_handshake(at, from, step + 1, message.key),
            u8::MAX => host.refused += 1,
            _ => {}
        }
    }
}
