//! A cluster in virtual time: real `Swim`s, `ClusterView`s and sessions, on links that delay,
//! reorder and lose packets and can be cut, between hosts whose clocks differ. Everything follows
//! from a seed, and nobody sleeps. Used by the tests of `overlay-gossip` and by `benches/gossip.rs`.
//!
//! ```text
//!   host ── view, swim ───┐                          ┌── view, swim ─── host
//!            follower ── ask ──►  stream: reliable, in order  ──► leader
//!              leader ◄── tell ──  delayed by loss            ◄── follower
//!                swim ◄─► datagrams: lost, reordered           ◄─► swim
//! ```
//!
//! Neighbours have one connection. It closes after `IDLE` of silence, and whoever notices connects
//! again. The managers' Raft is a single state machine here, which a host reaches if it is
//! on the side of the majority.

mod agent;
mod faults;
mod host;
mod managers;
mod recovery;
mod wires;

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use overlay_core::cluster_state::{Command, Secrets, StateMachine, Version};
use overlay_core::format::Only;
use overlay_core::model::{Host, HostId};
use overlay_gossip::swim::Output;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use host::{Node, State, View};
use recovery::Claims;
pub use recovery::Snapshot;
use wires::Pair;
pub use wires::{Link, Traffic};

/// Nanoseconds of true time since the start.
pub type Nanos = u64;

/// Converts a duration to [`Nanos`].
pub fn nanos(duration: Duration) -> Nanos {
    duration.as_nanos() as Nanos
}

/// A connection closes after this much silence.
const IDLE: Duration = Duration::from_secs(8);
/// How often to look whether a connection is still needed.
const LINGER: Duration = Duration::from_secs(60);
/// How long a handshake takes.
const HANDSHAKE: Duration = Duration::from_millis(5);
/// A restarted host reports that it has settled after this long.
const SETTLE: Duration = Duration::from_secs(5);
/// How long the managers take to agree.
const COMMIT: Duration = Duration::from_millis(4);
/// How often a host checks its connections, at most.
const DIAL: Duration = Duration::from_millis(250);
const RETENTION: Duration = Duration::from_secs(600);

/// The cluster to simulate.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The number of hosts.
    pub hosts: usize,
    /// How many of the hosts, the first ones, are managers.
    pub managers: usize,
    /// The seed of all random events.
    pub seed: u64,
    /// Between hosts of one site.
    pub link: Link,
    /// Hosts take turns at being in one of so many sites, which are [far](Link::far) apart.
    pub sites: usize,
    /// Clocks are offset, and up to 1 % too fast or too slow.
    pub skew: bool,
    /// Agents remember what they were told, and check it.
    pub views: bool,
    /// Only so many hosts, the first, keep the endpoints of the others. All of them on each of
    /// thousands of hosts don't fit in one machine.
    pub followers: usize,
}

impl Spec {
    /// A cluster on a LAN, with up to three managers.
    pub fn new(hosts: usize, seed: u64) -> Spec {
        Spec {
            hosts,
            managers: hosts.min(3),
            seed,
            link: Link::lan(),
            sites: 1,
            skew: true,
            views: true,
            followers: hosts,
        }
    }

    fn link_between(&self, a: usize, b: usize) -> Link {
        match a % self.sites == b % self.sites {
            true => self.link,
            false => Link::far(),
        }
    }
}

enum Event {
    /// A host's SWIM timer is due.
    Timer(usize),
    Datagram {
        from: usize,
        to: usize,
        packet: Bytes,
    },
    /// The first frame of a channel arrives.
    Arrive {
        pair: (usize, usize),
        number: u64,
        channel: usize,
    },
    /// A leader's digest is due.
    Digest {
        pair: (usize, usize),
        number: u64,
        side: usize,
    },
    /// A connection closes now, unless it was used in the last [`IDLE`].
    Idle {
        pair: (usize, usize),
        number: u64,
    },
    /// A connection closes now, unless one of its ends needs it.
    Linger {
        pair: (usize, usize),
        number: u64,
    },
    /// A host connects with its new neighbours.
    Meet {
        host: usize,
        life: u64,
    },
    Dial {
        host: usize,
        life: u64,
    },
    /// A manager hears what the managers agreed on.
    Commit(usize),
    Settle {
        host: usize,
        life: u64,
    },
}

/// The cluster.
pub struct World {
    /// What is simulated.
    pub spec: Spec,
    /// The true time.
    pub now: Nanos,
    /// The source of all random events.
    pub rng: StdRng,
    queue: BinaryHeap<Reverse<(Nanos, u64)>>,
    events: HashMap<u64, Event>,
    number: u64,
    /// The hosts, by their number.
    pub nodes: Vec<Node>,
    index: HashMap<HostId, usize>,
    pairs: HashMap<(usize, usize), Pair>,
    /// Hosts of different groups can't reach each other.
    groups: Vec<u8>,
    /// Nor can these pairs.
    cuts: BTreeSet<(usize, usize)>,
    /// The state on which the managers have agreed.
    pub managers: StateMachine,
    /// The hosts that are managers in a version of the cluster state.
    managing: RefCell<(Version, Vec<usize>)>,
    raft_index: u64,
    claims: Claims,
    /// The policies that users have removed.
    revoked: BTreeSet<String>,
    /// The measurements so far.
    pub measured: Measured,
}

/// Measurements taken during the simulation.
#[derive(Default)]
pub struct Measured {
    /// When each endpoint was published, by name.
    pub published: HashMap<String, Nanos>,
    /// How long it took until each other host was told.
    pub convergence: Vec<Nanos>,
    /// When hosts were killed.
    pub died: BTreeMap<usize, Nanos>,
    /// How long it took until each other host was told.
    pub detection: Vec<Nanos>,
    /// How often a host was told that another is down which was running and reachable.
    pub false_downs: u64,
    /// How often the managers have taken in the state of returning hosts.
    pub merges: u64,
    /// How many events have been simulated.
    pub events: u64,
}

impl World {
    /// All hosts are members and run, but none has met another.
    pub fn new(spec: Spec) -> World {
        let mut rng = StdRng::seed_from_u64(spec.seed);
        let base = Instant::now() + Duration::from_secs(3600);
        let hosts: Vec<Host> = (0..spec.hosts)
            .map(|n| host(n, n < spec.managers))
            .collect();
        let ula = [0xfd, 0, 0, 0, 0, 1];
        let mut managers = StateMachine::new(hosts[0].clone(), Secrets::default(), ula, 1);
        let mut raft_index = 0;
        for host in &hosts[1..] {
            raft_index += 1;
            let add = Command::HostAddLarge {
                host: host.clone(),
                replace: None,
                since: Only,
            };
            managers.apply(raft_index, &add).unwrap();
        }
        // A simulation without views begins with [`World::populate`], which gives it to them.
        let state = match spec.views {
            true => Arc::new(managers.state().clone()),
            false => Arc::default(),
        };
        let nodes = hosts.iter();
        let nodes: Vec<Node> = nodes
            .map(|host| Node::new(host.id, &spec, base, state.clone(), &mut rng))
            .collect();
        let index = hosts.iter().enumerate();
        let mut world = World {
            spec,
            now: 0,
            rng,
            queue: BinaryHeap::new(),
            events: HashMap::new(),
            number: 0,
            index: index.map(|(n, host)| (host.id, n)).collect(),
            groups: vec![0; nodes.len()],
            nodes,
            cuts: BTreeSet::new(),
            pairs: HashMap::new(),
            managers,
            managing: RefCell::default(),
            raft_index,
            claims: Claims::default(),
            revoked: BTreeSet::new(),
            measured: Measured::default(),
        };
        for n in 0..spec.hosts {
            world.sign(n);
            world.begin(n);
        }
        world
    }

    fn begin(&mut self, n: usize) {
        let life = self.nodes[n].life;
        let spread = self.rng.random_range(0..nanos(DIAL));
        self.at(self.now + spread, Event::Dial { host: n, life });
        let settle = self.now + nanos(SETTLE);
        self.at(settle, Event::Settle { host: n, life });
        self.told(n);
    }

    fn at(&mut self, at: Nanos, event: Event) {
        self.number += 1;
        self.events.insert(self.number, event);
        self.queue.push(Reverse((at.max(self.now), self.number)));
    }

    /// Lets time pass.
    pub fn run(&mut self, time: Duration) {
        let end = self.now + nanos(time);
        while let Some(Reverse((at, number))) = self.queue.peek().copied() {
            if at > end {
                break;
            }
            self.queue.pop();
            self.now = at;
            self.measured.events += 1;
            if let Some(event) = self.events.remove(&number) {
                self.happen(event);
            }
        }
        self.now = end;
    }

    /// Lets time pass until `holds` succeeds; panics if that takes longer than `limit`. Returns how
    /// long it took.
    pub fn until(
        &mut self,
        what: &str,
        limit: Duration,
        holds: impl Fn(&World) -> Result<(), String>,
    ) -> Duration {
        let start = self.now;
        loop {
            match holds(self) {
                Ok(()) => return Duration::from_nanos(self.now - start),
                Err(problem) => assert!(
                    self.now - start < nanos(limit),
                    "seed {}: {what}: {problem}",
                    self.spec.seed
                ),
            }
            self.run(Duration::from_millis(50));
        }
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Timer(n) => self.tick(n),
            Event::Datagram { from, to, packet } => self.datagram(from, to, &packet),
            Event::Arrive {
                pair,
                number,
                channel,
            } => self.arrive(pair, number, channel),
            Event::Digest { pair, number, side } => self.digest(pair, number, side),
            Event::Idle { pair, number } => self.idle(pair, number),
            Event::Linger { pair, number } => self.linger(pair, number),
            Event::Meet { host, life } => {
                if self.nodes[host].life == life && self.runs(host) {
                    self.call_all(host);
                }
            }
            Event::Dial { host, life } => self.dial(host, life),
            Event::Commit(n) => self.hear_managers(n),
            Event::Settle { host, life } => {
                let node = &mut self.nodes[host];
                if node.life == life && node.state == State::Runs && node.known.own.settle() {
                    // By now the agent has asked its containers which groups they are in.
                    for vni in node.known.state().networks_of(node.id) {
                        self.tell_groups(host, vni);
                    }
                    self.poll_all(host);
                }
            }
        }
    }

    // SWIM.

    fn tick(&mut self, n: usize) {
        let now = self.now;
        let (spec, index) = (self.spec, &self.index);
        let node = &mut self.nodes[n];
        if node.state != State::Runs || node.timer != Some(now) {
            return;
        }
        node.timer = None;
        let local = node.local(now);
        let round_trip = |host| 2 * spec.link_between(n, index[&host]).delay;
        let state = node.known.state().clone();
        node.swim
            .tick(local, round_trip, |host| state.neighbours(host));
        self.pump_swim(n);
    }

    fn datagram(&mut self, from: usize, to: usize, packet: &[u8]) {
        if self.nodes[to].state != State::Runs || self.is_cut(from, to) {
            return;
        }
        let (sender, me) = (self.nodes[from].id, self.nodes[to].id);
        let node = &mut self.nodes[to];
        let now = node.local(self.now);
        let view = &node.known;
        let known = |id| id == me || view.is_peer(id);
        if !view.is_peer(sender) {
            return;
        }
        let taken = node.swim.receive(sender, packet, known, now);
        assert_eq!(taken, Ok(()), "packets of honest hosts are right");
        self.pump_swim(to);
    }

    /// Does what a host's SWIM asks for, and schedules its timer.
    fn pump_swim(&mut self, n: usize) {
        let mut heard = false;
        while let Some(output) = self.nodes[n].swim.poll() {
            let local = self.nodes[n].local(self.now);
            match output {
                Output::Up(host) => {
                    self.nodes[n].known.up(host);
                    heard = true;
                    if let Some(peer) = self.index.get(&host).copied() {
                        self.poll_with(n, peer);
                    }
                }
                Output::Down(host) => {
                    self.nodes[n].known.down(host, local);
                    heard = true;
                }
                Output::Silent { host, found } => {
                    let node = &mut self.nodes[n];
                    node.swim.warn(host, &node.known.concerned(host, found));
                }
                Output::Send(to, packet) => {
                    if let Some(to) = self.index.get(&to).copied() {
                        self.send_datagram(n, to, packet);
                    }
                }
            }
        }
        if heard {
            self.told(n);
        }
        let node = &mut self.nodes[n];
        if let Some(due) = node.swim.deadline() {
            let at = node.true_time(due).max(self.now + 1);
            if node
                .timer
                .is_none_or(|timer| at < timer || timer < self.now)
            {
                node.timer = Some(at);
                self.at(at, Event::Timer(n));
            }
        }
    }
}

/// The ids look like real ones, which are random.
fn host(n: usize, manager: bool) -> Host {
    let mixed = (n as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    Host {
        id: HostId(mixed ^ (mixed >> 29)),
        name: format!("host{n}"),
        vtep: Ipv4Addr::from_bits(0xc612_0000 + n as u32 + 1).into(),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
        manager,
    }
}
