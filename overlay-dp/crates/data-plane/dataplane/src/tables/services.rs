//! The services of one network: their VIPs, and which backend has which slot of their tables.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_common::redispatch::hold::Hold;
use overlay_common::service::{Peer, RESERVED_SLOTS, SLOTS, STICKY, SlotKey};
use overlay_common::wire::{Family, Ip16, UNSPECIFIED, ip16};
use overlay_core::backends::{BackendSet, Health};
use overlay_core::model::{Balancing, MacAddr, TaskSpec, Vni};
use overlay_core::policy::identity;

use super::claims::Owner;
use super::record::Record;
use super::task_list::{PortTasks, PublishedAt, Slots};
use super::updates::MapUpdate;
use crate::{clock, maglev};

#[derive(Debug)]
pub(super) struct Services {
    vni: u32,
    /// See [`Network::has_external_readiness`](overlay_core::model::Network::has_external_readiness). It is set before any VIP.
    pub has_external_readiness: bool,
    /// By [`key`].
    all: BTreeMap<String, Service>,
    /// The published ports that lead into the network, each with its service's name.
    ports: BTreeMap<PublishedAt, (String, PortTasks, Slots)>,
}

#[derive(Debug, Default)]
struct Service {
    /// Claims for its VIPs, by the service's name as it was spelt; empty while only backends are
    /// known. Release 0.1.0 allowed names that differ only in case. Swarm's tasks keep their VIP when
    /// their service is created again, so a name may have several MACs.
    vips: BTreeMap<(Box<str>, MacAddr), Record>,
    /// Backends by MAC, VTEP and claim. For a while, an endpoint that moves may be known behind both
    /// VTEPs, and one that was replaced beside its successor.
    backends: Backends,
    balancing: Balancing,
    /// The slots of each VIP.
    tables: BTreeMap<Ip16, Slots>,
}

type Backends = BTreeMap<(MacAddr, Ip16, u64), Backend>;

#[derive(Debug)]
struct Backend {
    /// Without link-local addresses.
    ips: Box<[Ip16]>,
    health: Health,
    own_vip: Option<Ip16>,
    spec: Option<Arc<TaskSpec>>,
}

impl Backend {
    fn earlier_vips(&self) -> impl Iterator<Item = Ip16> {
        self.spec
            .iter()
            .flat_map(|spec| spec.earlier_vips())
            .map(ip16)
    }

    /// Whether it is behind one of its service's VIPs. A task with its own spec is only behind its own.
    fn is_behind(&self, vip: &Record) -> bool {
        let mut own = self.own_vip.into_iter().chain(self.earlier_vips());
        self.spec.is_none() || own.any(|ip| vip.seq_of(ip).is_some())
    }
}

impl Service {
    /// The backends that may get connections. A task of Swarm gets none before it has been ready, even
    /// if no other is. From then on it has its service's VIP.
    fn candidates(
        &self,
        has_external_readiness: bool,
    ) -> impl Iterator<Item = (&(MacAddr, Ip16, u64), &Backend)> {
        let all = self.backends.iter();
        all.filter(move |(_, it)| {
            !has_external_readiness || it.health < Health::Failing || it.own_vip.is_some()
        })
    }
}

impl Services {
    pub fn new(vni: Vni) -> Services {
        Services {
            vni: vni.get(),
            has_external_readiness: false,
            all: BTreeMap::new(),
            ports: BTreeMap::new(),
        }
    }

    /// Whether no service is known.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty() && self.ports.is_empty()
    }

    /// A service's claims with this MAC.
    pub fn vips_of(&self, name: &str, mac: MacAddr) -> Option<&Record> {
        self.all.get(&key(name))?.vips.get(&(name.into(), mac))
    }

    /// Whether a service has any VIP.
    pub fn has_vips(&self, name: &str) -> bool {
        self.all
            .get(&key(name))
            .is_some_and(|service| !service.vips.is_empty())
    }

    /// The services with VIPs, and their claims.
    pub fn with_vips(&self) -> impl Iterator<Item = (&str, &Record)> {
        let all = self.all.values().flat_map(|service| &service.vips);
        all.map(|((name, _), record)| (&**name, record))
    }

    /// The addresses of a service's backends.
    pub fn addresses(&self, name: &str) -> impl Iterator<Item = (&Ip16, Health)> + use<'_> {
        let service = self.all.get(&key(name)).into_iter();
        let backends = service.flat_map(|service| service.candidates(self.has_external_readiness));
        backends.flat_map(|(_, backend)| backend.ips.iter().map(|ip| (ip, backend.health)))
    }

    /// The addresses of the tasks that have their own specs, for one service or for all.
    pub fn specs(
        &self,
        name: Option<&str>,
    ) -> impl Iterator<Item = (&Ip16, &Arc<TaskSpec>, Health)> + use<'_> {
        let services = match name.map(key) {
            Some(name) => self.all.range(name.clone()..=name),
            None => self.all.range::<String, _>(..),
        };
        let tasks = services.flat_map(|(_, service)| service.backends.values());
        tasks.flat_map(|task| {
            task.ips
                .iter()
                .filter_map(|ip| Some((ip, task.spec.as_ref()?, task.health)))
        })
    }

    /// The VIPs that Swarm's tasks announce, with the task's health and its service's [`key`]. Swarm may
    /// assign a service's earlier VIP again, so that one ranks like a withdrawn task's.
    pub fn task_vips(&self) -> impl Iterator<Item = (Health, &str, Ip16)> {
        self.all.iter().flat_map(|(name, service)| {
            service.backends.values().flat_map(|task| {
                let earlier = task.earlier_vips().filter(|vip| Some(*vip) != task.own_vip);
                let current = task.own_vip.map(|vip| (task.health, name.as_str(), vip));
                earlier
                    .map(|vip| (Health::Withdrawn, name.as_str(), vip))
                    .chain(current)
            })
        })
    }

    /// The VIPs of the service with this MAC.
    pub fn vips(&self, mac: MacAddr) -> impl Iterator<Item = &Ip16> {
        let vips = self.all.values().flat_map(|s| s.vips.values());
        let vips = vips.filter(move |record| record.mac == mac);
        vips.flat_map(|record| record.ips.iter().map(|(ip, _)| ip))
    }

    /// Replaces a service's claims. Returns the old ones, and the map updates that follow.
    pub fn set_vips(
        &mut self,
        name: &str,
        mac: MacAddr,
        new: Option<Record>,
    ) -> (Option<Record>, Vec<MapUpdate>) {
        let service = self.all.entry(key(name)).or_default();
        let old = match new {
            Some(new) => service.vips.insert((name.into(), mac), new),
            None => service.vips.remove(&(name.into(), mac)),
        };
        (old, self.renew(&key(name)))
    }

    /// How a service's VIPs choose their backends.
    pub fn balancing(&self, name: &str) -> Balancing {
        let service = self.all.get(&key(name));
        service.map(|it| it.balancing).unwrap_or_default()
    }

    /// Sets that. Returns the map updates that follow.
    pub fn set_balancing(&mut self, name: &str, balancing: Balancing) -> Vec<MapUpdate> {
        if self.balancing(name) == balancing {
            return Vec::new();
        }
        self.all.entry(key(name)).or_default().balancing = balancing;
        self.renew(&key(name))
    }

    /// Replaces an endpoint's claims with others of the same owner. Returns the map updates that follow.
    pub fn replace(
        &mut self,
        owner: Owner,
        old: Option<&Record>,
        new: Option<&Record>,
    ) -> Vec<MapUpdate> {
        let of = |record: Option<&Record>| record?.service.as_deref().map(key);
        let (before, after) = (of(old), of(new));
        let behind = owner.vtep().unwrap_or(UNSPECIFIED);
        if let (Some(old), Some(name)) = (old, &before)
            && let Some(service) = self.all.get_mut(name)
        {
            service.backends.remove(&(old.mac, behind, old.mac_seq));
        }
        if let (Some(new), Some(name)) = (new.filter(|new| !new.is_abandoned), &after) {
            let service = self.all.entry(name.clone()).or_default();
            let ips = new.ips.iter().map(|(ip, _)| *ip);
            let backend = Backend {
                ips: ips.filter(|ip| !is_link_local(ip)).collect(),
                health: new.health,
                own_vip: new.own_vip,
                spec: new.task_spec.clone(),
            };
            service
                .backends
                .insert((new.mac, behind, new.mac_seq), backend);
        }
        let mut updates = Vec::new();
        for name in before
            .iter()
            .chain(after.iter().filter(|_| before != after))
        {
            updates.extend(self.renew(name));
        }
        updates
    }

    /// The published ports, each with its service and its tasks.
    pub fn ports(&self) -> impl Iterator<Item = (PublishedAt, &str, &PortTasks)> {
        let all = self.ports.iter();
        all.map(|(at, (service, tasks, _))| (*at, service.as_str(), tasks))
    }

    /// Sets or removes the tasks behind a service's published port. Returns the map updates that follow.
    pub fn set_port(
        &mut self,
        service: &str,
        at: PublishedAt,
        tasks: Option<&PortTasks>,
    ) -> Vec<MapUpdate> {
        let mut now = Slots::default();
        let before = match tasks {
            Some(tasks) => {
                let before = self.ports.get(&at).filter(|(owner, ..)| owner == service);
                let before = before.map(|(.., slots)| slots);
                now = Slots::of_port(service, tasks).holding(tasks.hold, before, clock::now());
                let port = (service.to_owned(), tasks.clone(), now.clone());
                self.ports.insert(at, port)
            }
            // Another service may have taken the port over.
            None if self
                .ports
                .get(&at)
                .is_some_and(|(owner, ..)| owner == service) =>
            {
                self.ports.remove(&at)
            }
            None => None,
        };
        let before = before.map(|(.., slots)| slots).unwrap_or_default();
        now.updates_from(&before, self.vni, at.name())
    }

    /// See [`Tables::held_services`](super::Tables::held_services).
    pub fn held(&self) -> impl Iterator<Item = (u32, Hold)> {
        let all = self.all.iter();
        let of_vips =
            all.flat_map(|(name, service)| service.tables.values().map(move |slots| (name, slots)));
        let of_ports = self.ports.values().map(|(name, _, slots)| (name, slots));
        let all = of_vips.chain(of_ports);
        all.filter(|(_, slots)| !slots.has_tasks())
            .filter_map(|(name, slots)| Some((identity(name), slots.hold()?)))
    }

    /// All slots. The iterator shares the tables, and so is cheap to create.
    pub fn slots(&self) -> impl Iterator<Item = (SlotKey, Peer)> + Send + use<> {
        let tables = self.tables().map(|(name, slots)| (name, slots.clone()));
        let (tables, vni) = (Vec::from_iter(tables), self.vni);
        let entries = move |(name, slots): (Ip16, Slots)| slots.entries(vni, name);
        tables.into_iter().flat_map(entries)
    }

    /// The value of a slot.
    pub fn slot(&self, key: &SlotKey) -> Option<&Peer> {
        let (_, slots) = self.tables().find(|(name, _)| *name == key.vip())?;
        slots.get(key.slot())
    }

    /// The slots of all VIPs and published ports, by the address in their keys.
    fn tables(&self) -> impl Iterator<Item = (Ip16, &Slots)> {
        let of_vips = self.all.values().flat_map(|service| &service.tables);
        let of_ports = self
            .ports
            .iter()
            .map(|(at, (.., slots))| (at.name(), slots));
        of_vips.map(|(vip, slots)| (*vip, slots)).chain(of_ports)
    }

    /// Recomputes the tables of the service with this [`key`]. Returns the changes.
    fn renew(&mut self, name: &str) -> Vec<MapUpdate> {
        let (vni, has_external_readiness) = (self.vni, self.has_external_readiness);
        let Some(service) = self.all.get_mut(name) else {
            return Vec::new();
        };
        let vips = service
            .vips
            .values()
            .flat_map(|record| record.ips.iter().map(move |(vip, _)| (*vip, record)));
        let slots = |(vip, record)| {
            (
                vip,
                slots(name, (vip, record), service, has_external_readiness),
            )
        };
        let now: BTreeMap<Ip16, Slots> = vips.map(slots).collect();
        let (mut updates, none) = (Vec::new(), Slots::default());
        let gone = service.tables.keys().filter(|vip| !now.contains_key(*vip));
        for vip in now.keys().chain(gone) {
            let [before, now] = [&service.tables, &now].map(|all| all.get(vip).unwrap_or(&none));
            updates.extend(now.updates_from(before, vni, *vip));
        }
        service.tables = now;
        if service.vips.is_empty()
            && service.backends.is_empty()
            && service.balancing == Balancing::default()
        {
            self.all.remove(name);
        }
        updates
    }
}

/// Service names ignore case.
fn key(name: &str) -> String {
    name.to_ascii_lowercase()
}

/// The slots of a VIP of the service `name`. With an empty list, the programs refuse connections without the agent.
fn slots(
    name: &str,
    (vip, claims): (Ip16, &Record),
    service: &Service,
    has_external_readiness: bool,
) -> Slots {
    let fits = |ip: &&Ip16| Family::of(ip) == Family::of(&vip);
    let peer = |((mac, vtep, _), backend): (&(MacAddr, Ip16, u64), &Backend)| {
        let ip = backend
            .ips
            .iter()
            .find(fits)
            .filter(|_| backend.is_behind(claims))?;
        let peer = Peer {
            ip: *ip,
            mac: mac.0,
            port: [0; 2],
        };
        Some(((peer, *vtep == UNSPECIFIED), backend.health))
    };
    let mut all: BackendSet<(Peer, bool)> = service
        .candidates(has_external_readiness)
        .filter_map(peer)
        .collect();
    if service.balancing.is_passing_only {
        all.drain_failing();
    }
    let ready = |all: &BackendSet<(Peer, bool)>| {
        let mut peers: Vec<Peer> = all.ready().map(|(peer, _)| *peer).collect();
        peers.dedup_by_key(|peer| peer.mac);
        peers
    };
    let mut standby = ready(&all);
    if service.balancing.prefer_local {
        all.prefer(|(_, is_local)| *is_local);
    }
    let peers = ready(&all);
    // The backends are sorted by their MACs.
    standby.retain(|other| {
        peers
            .binary_search_by_key(&other.mac, |peer| peer.mac)
            .is_err()
    });
    // MACs are unique among a network's endpoints, and the same on all hosts.
    let names: Vec<String> = peers.iter().map(|p| MacAddr(p.mac).to_string()).collect();
    let slots = match peers.len() {
        // The first slots stand in for all others.
        1 => vec![0; RESERVED_SLOTS as usize],
        _ => maglev::table(&names, SLOTS as usize),
    };
    let mut table: Vec<Peer> = slots.into_iter().map(|i| peers[i]).collect();
    if let Some(first) = table.first_mut().filter(|_| service.balancing.sticky) {
        first.port = STICKY;
    }
    let list = (&[&peers[..], &standby].concat()[..], peers.len());
    let slots = Slots::new(table, list, name, service.balancing.sticky);
    slots.holding(
        service.balancing.hold,
        service.tables.get(&vip),
        clock::now(),
    )
}

fn is_link_local(ip: &Ip16) -> bool {
    ip[0] == 0xfe && ip[1] & 0xc0 == 0x80
}
