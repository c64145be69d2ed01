//! One host: its clock, its agent and its containers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Endpoint, HostId, NetworkId, Stack, Vni};
use overlay_core::multicast::Group;
use overlay_gossip::swim::Id;
use overlay_gossip::{ClusterView, Event, Swim};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::wires::Traffic;
use super::{Nanos, RETENTION, Spec};

/// Whether the agent runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The agent runs.
    Runs,
    /// The agent doesn't run, but the data path does.
    Stopped,
    /// The whole host is without power.
    Dark,
}

/// Other hosts' endpoints, as an agent knows them.
pub type View = BTreeMap<(Vni, HostId, String), Endpoint>;

/// A simulated host.
pub struct Node {
    /// The host's ID.
    pub id: HostId,
    /// Whether its agent runs.
    pub state: State,
    /// Its failure detector.
    pub swim: Swim,
    /// Its view of the cluster.
    pub known: ClusterView,
    /// Rises with each start of the agent.
    pub life: u64,
    /// The containers' endpoints.
    pub has: BTreeMap<(Vni, String), Endpoint>,
    /// The policies that the agent enforces, by name; empty without [`Spec::views`].
    pub policies: BTreeMap<String, NetworkId>,
    /// Offsets in use.
    pub used: BTreeMap<Vni, BTreeSet<u32>>,
    /// What the agent was told; empty without [`Spec::views`].
    pub view: View,
    /// Groups with members on other hosts, as the agent was told; empty without [`Spec::views`].
    pub groups: BTreeMap<(Vni, HostId), BTreeSet<Group>>,
    /// Hosts that are up, as the agent was told; empty without [`Spec::views`].
    up: BTreeSet<HostId>,
    /// Without [`Spec::views`], how many endpoints of others the agent knows.
    pub count: i64,
    /// When it got its first container in each network, unless it had one from the beginning.
    pub joined: BTreeMap<Vni, Nanos>,
    networks: BTreeSet<Vni>,
    remembers: bool,
    /// See [`Spec::followers`].
    pub follows: bool,
    /// Peers with a connection.
    pub linked: BTreeSet<usize>,
    /// Those of them that wait for news of large networks.
    pub waiting: BTreeSet<usize>,
    /// There may be a peer to connect to.
    pub lonely: bool,
    /// When to call each peer again, and the pause before that.
    pub calls: BTreeMap<usize, (Nanos, Nanos)>,
    /// When SWIM's timer is due.
    pub timer: Option<Nanos>,
    /// What it has sent so far.
    pub sent: Traffic,
    base: Instant,
    /// Local nanoseconds per true second.
    rate: u64,
}

impl Node {
    pub(crate) fn new(
        id: HostId,
        spec: &Spec,
        base: Instant,
        state: Arc<ClusterState>,
        rng: &mut StdRng,
    ) -> Node {
        let (offset, rate) = if spec.skew {
            let rate = rng.random_range(990_000_000..=1_010_000_000);
            (Duration::from_millis(rng.random_range(0..3_600_000)), rate)
        } else {
            (Duration::ZERO, 1_000_000_000)
        };
        let swim = Swim::new(Id::new(id, 1), StdRng::seed_from_u64(rng.random()));
        let known = ClusterView::new(id, state, 1, RETENTION, base + offset);
        let mut node = Node {
            id,
            state: State::Runs,
            swim,
            known,
            life: 1,
            has: BTreeMap::new(),
            policies: BTreeMap::new(),
            used: BTreeMap::new(),
            view: BTreeMap::new(),
            up: BTreeSet::new(),
            groups: BTreeMap::new(),
            count: 0,
            joined: BTreeMap::new(),
            networks: BTreeSet::new(),
            remembers: spec.views,
            follows: true,
            linked: BTreeSet::new(),
            waiting: BTreeSet::new(),
            lonely: true,
            calls: BTreeMap::new(),
            timer: None,
            sent: Traffic::default(),
            base: base + offset,
            rate,
        };
        // There is an event for each other host: too many to keep until all hosts are here.
        while let Some(event) = node.known.poll_event() {
            node.hear(event);
        }
        node
    }

    /// Starts a new process with the old one's cluster state.
    pub fn restart(&mut self, spec: &Spec, now: Nanos, seed: u64) {
        let state = self.known.state().clone();
        let signature = self.known.state_id().signature;
        let removed: Vec<HostId> = self.known.removed().collect();
        // Real hosts take this number from the clock, so it exceeds any life of the old process.
        self.life = (self.swim.me().life() + 1).max(self.life + 1);
        let id = Id::new(self.id, self.life);
        self.swim = Swim::new(id, StdRng::seed_from_u64(seed));
        self.known = ClusterView::new(self.id, state, self.life, RETENTION, self.local(now));
        self.known.resume(signature, &removed);
        self.known.set_interest(self.interest());
        self.state = State::Runs;
        self.view.clear();
        self.groups.clear();
        self.up.clear();
        self.count = 0;
        self.networks.clear();
        self.calls.clear();
        self.lonely = true;
        self.remembers = spec.views;
    }

    /// What this host's clock shows at `now`.
    pub fn local(&self, now: Nanos) -> Instant {
        let elapsed = u128::from(now) * u128::from(self.rate) / 1_000_000_000;
        self.base + Duration::from_nanos(elapsed as u64)
    }

    /// When this host's clock shows `local`.
    pub fn true_time(&self, local: Instant) -> Nanos {
        let elapsed = local.saturating_duration_since(self.base).as_nanos();
        (elapsed * 1_000_000_000).div_ceil(u128::from(self.rate)) as Nanos
    }

    /// Whether it has a container in this network.
    pub fn is_in(&self, vni: Vni) -> bool {
        let first = (vni, String::new());
        let next = self.has.range(first..).next();
        next.is_some_and(|((of, _), _)| *of == vni)
    }

    /// The groups that its containers in a network have joined.
    pub fn joined_groups(&self, vni: Vni) -> BTreeSet<Group> {
        let names = self.has.keys().filter(|(of, _)| *of == vni);
        let group = |name: &str| {
            let sum = name.bytes().fold(0_u8, u8::wrapping_add);
            Group::new([239, 1, 1, sum % 5].into())
        };
        names.filter_map(|(_, name)| group(name)).collect()
    }

    /// The networks in which it has containers.
    pub fn networks(&self) -> BTreeSet<Vni> {
        self.has.keys().map(|(vni, _)| *vni).collect()
    }

    /// The networks whose endpoints it keeps.
    pub fn interest(&self) -> BTreeSet<Vni> {
        match self.follows {
            true => self.networks(),
            false => BTreeSet::new(),
        }
    }

    /// Whether it must know if another host is alive.
    pub fn depends_on(&self, host: HostId) -> bool {
        let shares = |vni| self.known.state().grants(host, vni).next().is_some();
        self.known.is_neighbour(host) || self.interest().into_iter().any(shares)
    }

    /// The first offset that is granted to it and not in use.
    pub fn free_offset(&self, vni: Vni) -> Option<u32> {
        let used = self.used.get(&vni);
        let granted = self.known.state().granted(self.id, vni);
        let mut all = granted.iter().flat_map(|range| range.first..=range.last);
        all.find(|offset| used.is_none_or(|used| !used.contains(offset)))
    }

    /// A new container, at a free address.
    pub fn container(&mut self, vni: Vni, name: &str) -> (String, Endpoint) {
        let offset = self.free_offset(vni).unwrap();
        self.used.entry(vni).or_default().insert(offset);
        let network = self.known.state().network(vni).unwrap();
        let endpoint = Endpoint {
            name: name.to_owned(),
            vni,
            mac: network.mac_at(offset),
            ips: network.address_at(offset),
            aliases: Vec::new(),
            service: None,
            router: false,
            unready: false,
            network_id: Some(network.id()),
            swarm_vip: None,
            assigned: None,
            task_spec: None,
            stack: Stack::None,
        };
        (name.to_owned(), endpoint)
    }

    /// Whether another host is up, as the agent was told.
    pub fn considers_up(&self, host: HostId) -> bool {
        match self.remembers {
            true => self.up.contains(&host),
            false => self.known.is_up(host),
        }
    }

    /// Takes an event, which must fit the earlier ones. Returns a host that has just gone down.
    pub fn hear(&mut self, event: Event) -> Option<HostId> {
        let id = self.id;
        match event {
            Event::EndpointUp { .. } if !self.remembers => self.count += 1,
            Event::EndpointDown { .. } if !self.remembers => self.count -= 1,
            Event::MemberDown(host) if !self.remembers => return Some(host),
            _ if !self.remembers => {}
            Event::MemberUp(host) => {
                self.up.insert(host.id);
            }
            Event::MemberDown(host) => {
                assert!(self.up.remove(&host), "{id}: {host} was not up");
                return Some(host);
            }
            Event::MemberLeft(host) => {
                self.up.remove(&host);
                let left = self.view.keys().find(|(_, owner, _)| *owner == host);
                assert_eq!(left, None, "{id}: {host} left endpoints");
            }
            Event::NetworkAdded(network) => {
                assert!(self.networks.insert(network.vni), "{id}: {network:?} twice");
            }
            Event::NetworkRemoved(network) => {
                assert!(self.networks.remove(&network.vni));
                let left = self.view.keys().find(|(vni, ..)| *vni == network.vni);
                assert_eq!(left, None, "{id}: {network:?} left endpoints");
            }
            Event::EndpointUp { host, endpoint } => {
                assert!(self.networks.contains(&endpoint.vni));
                let key = (endpoint.vni, host, endpoint.name.clone());
                let ip = endpoint.ips[0];
                let taken = self.view.range((endpoint.vni, HostId(0), String::new())..);
                let mut taken = taken.take_while(|((vni, ..), _)| *vni == endpoint.vni);
                let double = taken.find(|((_, owner, _), e)| *owner != host && e.ips[0] == ip);
                assert_eq!(double, None, "{id}: {ip} is at two hosts");
                let before = self.view.insert(key, endpoint);
                assert_eq!(before, None, "{id}: up twice");
            }
            Event::EndpointChanged { host, endpoint } => {
                let key = (endpoint.vni, host, endpoint.name.clone());
                let before = self.view.insert(key, endpoint);
                assert!(before.is_some(), "{id}: changed, but was not up");
            }
            Event::EndpointDown { host, endpoint } => {
                let key = (endpoint.vni, host, endpoint.name.clone());
                let before = self.view.remove(&key);
                assert_eq!(before, Some(endpoint), "{id}: down, but was not so");
            }
            Event::Groups { host, vni, groups } => {
                assert!(self.networks.contains(&vni) || groups.is_empty());
                match groups.is_empty() {
                    true => self.groups.remove(&(vni, host)),
                    false => self.groups.insert((vni, host), groups),
                };
            }
            Event::MemberUnreachable(_) | Event::MemberResynced { .. } => {}
            Event::StateChanged | Event::HostsChanged | Event::Expelled => {}
        }
        None
    }
}
