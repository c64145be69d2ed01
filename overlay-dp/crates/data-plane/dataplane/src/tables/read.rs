//! Read access to the tables: for users, for a restarted agent, and for the slow path.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_common::esp;
use overlay_common::layout::{
    Config, FdbEntry, FdbKey, FloatingKey, NeighbourEntry, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::redispatch::hold::Hold;
use overlay_common::service::{Peer, SlotKey};
use overlay_common::wire::Ip16;
use overlay_core::backends::{BackendSet, Health};
use overlay_core::model::{Balancing, MacAddr, Network, TaskSpec, Vni, ip_addr};

use super::claims::Owner;
use super::net::Net;
use super::record::Record;
use super::task_list::{PortTasks, PublishedAt};
use super::{MapContents, NetPolicies, NextHop, Tables};

/// Where a MAC is, and who says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A port of this host, by ifindex.
    Port(u32),
    /// The user, who says that it is behind this VTEP.
    Static(IpAddr),
    /// The host with this VTEP.
    Host(IpAddr),
}

/// A claim to a MAC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FdbRow {
    /// The network.
    pub vni: Vni,
    /// The MAC.
    pub mac: MacAddr,
    /// The addresses that go with it.
    pub ips: Vec<IpAddr>,
    /// Where it is, and who says so.
    pub origin: Origin,
    /// False if another claim to the same MAC comes first.
    pub effective: bool,
    /// Whether it is in the BPF map: it is effective, and this host has a port in the network.
    pub installed: bool,
    /// The next hop to its VTEP, if resolved.
    pub next_hop: Option<NextHop>,
}

/// A service's VIPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VipRow {
    /// The network.
    pub vni: Vni,
    /// Name of the service.
    pub service: String,
    /// The service's MAC.
    pub mac: MacAddr,
    /// At most one per address family.
    pub ips: Vec<IpAddr>,
    /// How they choose their backends.
    pub balancing: Balancing,
}

/// A VTEP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VtepRow {
    /// Its address on the underlay.
    pub ip: IpAddr,
    /// Whether it belongs to a host of the cluster.
    pub host: bool,
    /// Number of static entries behind it.
    pub statics: usize,
    /// Number of endpoints that its host has announced.
    pub endpoints: usize,
    /// The next hop to it, if resolved.
    pub next_hop: Option<NextHop>,
}

impl Tables {
    /// Everything that belongs in the maps, including updates that have not been polled yet.
    pub fn snapshot(&self) -> MapContents {
        self.deferred_snapshot()()
    }

    /// Takes a [`Tables::snapshot`] now, but leaves listing the services' slots, which is most of
    /// the work, to the returned function. Writers needn't wait for that.
    pub fn deferred_snapshot(&self) -> impl FnOnce() -> MapContents + Send + use<> {
        let active = || self.nets.values().filter(|net| net.active);
        let ports = active().flat_map(|net| net.port_entries(&self.ports));
        let fdb = active().flat_map(|net| net.fdb_entries(None));
        let neighbours = active().flat_map(|net| net.neighbour_entries(None));
        let vteps = self.vteps.iter().filter(|(_, vtep)| vtep.is_known());
        let slots: Vec<_> = active().map(|net| net.services.slots()).collect();
        let contents = MapContents {
            ports: ports.collect(),
            networks: active().map(|net| (net.vni.get(), net.entry)).collect(),
            fdb: fdb.collect(),
            neighbours: neighbours.collect(),
            floating: present(self.floating()),
            prefixes: present(self.prefixes.keys.iter().copied()),
            paths: present(self.paths()),
            vteps: vteps.map(|(ip, vtep)| (*ip, vtep.entry)).collect(),
            slots: HashMap::new(),
            filters: self.filters.ports.clone(),
            rules: self.filters.entries.clone(),
        };
        move || MapContents {
            slots: slots.into_iter().flatten().collect(),
            ..contents
        }
    }

    /// All claims to MACs: first those of ports, then the user's, then those of other hosts.
    /// Gateways and services are not included.
    pub fn fdb(&self) -> impl Iterator<Item = FdbRow> {
        let ports = self.ports.iter();
        let ports = ports.map(|(ifindex, p)| (p.vni, Owner::Port(*ifindex), &p.record));
        let statics = self.statics.iter();
        let statics =
            statics.map(|((vni, _), (vtep, record))| (*vni, Owner::Static(*vtep), record));
        let hosts = self.vteps.iter().filter(|(_, vtep)| vtep.host);
        let hosts = hosts.flat_map(|(ip, vtep)| {
            let endpoints = vtep.endpoints.iter();
            endpoints.map(|((vni, _), record)| (*vni, Owner::Host(*ip), record))
        });
        let all = ports.chain(statics).chain(hosts);
        all.filter_map(|(vni, owner, record)| self.fdb_row(vni, owner, record))
    }

    /// All services with VIPs.
    pub fn services(&self) -> impl Iterator<Item = VipRow> {
        let nets = self.nets.values();
        nets.flat_map(|net| {
            let all = net.services.with_vips();
            all.map(|(service, record)| VipRow {
                vni: net.vni,
                service: service.to_owned(),
                balancing: net.services.balancing(service),
                mac: record.mac,
                ips: record.ips.iter().map(|(ip, _)| ip_addr(ip)).collect(),
            })
        })
    }

    /// The addresses of a service's tasks, on all hosts. Link-local ones are left out.
    pub fn backends(&self, vni: Vni, service: &str) -> BackendSet<IpAddr> {
        let nets = self.nets.get(&vni.get()).into_iter();
        let all = nets.flat_map(|net| net.services.addresses(service));
        all.map(|(ip, health)| (ip_addr(ip), health)).collect()
    }

    /// The addresses of Swarm's tasks that have their own specs, for one service or for all.
    pub fn task_specs(
        &self,
        vni: Vni,
        service: Option<&str>,
    ) -> BackendSet<(IpAddr, Arc<TaskSpec>)> {
        let nets = self.nets.get(&vni.get()).into_iter();
        let all = nets.flat_map(|net| net.services.specs(service));
        all.map(|(ip, spec, health)| ((ip_addr(ip), Arc::clone(spec)), health))
            .collect()
    }

    /// Whether a service has any VIP in a network.
    pub fn has_vips(&self, vni: Vni, service: &str) -> bool {
        self.nets
            .get(&vni.get())
            .is_some_and(|net| net.services.has_vips(service))
    }

    /// The VIPs that Swarm's tasks announce in a network, each with the task's health and the
    /// service's name in lower case.
    pub fn task_vips(&self, vni: Vni) -> BTreeSet<(Health, &str, IpAddr)> {
        let nets = self.nets.get(&vni.get()).into_iter();
        let all = nets.flat_map(|net| net.services.task_vips());
        all.map(|(health, name, vip)| (health, name, ip_addr(&vip)))
            .collect()
    }

    /// Whether a VTEP is a host of the cluster.
    pub(crate) fn is_host(&self, vtep: &Ip16) -> bool {
        self.vteps.get(vtep).is_some_and(|vtep| vtep.host)
    }

    /// All known VTEPs except this host's own.
    pub fn vteps(&self) -> impl Iterator<Item = VtepRow> {
        let known = self.vteps.iter().filter(|(_, vtep)| vtep.is_known());
        known.map(|(ip, vtep)| VtepRow {
            ip: ip_addr(ip),
            host: vtep.host,
            statics: vtep.statics,
            endpoints: vtep.endpoints.len(),
            next_hop: next_hop(&vtep.entry),
        })
    }

    /// The largest packet that a container on `network` may send, in bytes.
    pub fn mtu_of(&self, network: &Network) -> u32 {
        let mtu = self.local.mtu.min(network.mtu_limit().unwrap_or(u32::MAX));
        match network.encryption().is_prepared() {
            true => esp::inner_mtu(mtu),
            false => mtu,
        }
    }

    /// Whether this host has a port in an encrypted network, or has any port and reaches a host by
    /// its path address.
    pub fn needs_keys(&self) -> bool {
        let first = overlay_common::wire::ip16(overlay_core::model::HostId(0).path_addr());
        let next = self.vteps.range(first..).next();
        let has_path = next.is_some_and(|(ip, _)| overlay_common::wire::is_path_addr(ip));
        self.nets
            .values()
            .any(|net| net.active && (has_path || net.encryption.is_prepared()))
    }

    /// The encryption of each network that has both a port here and an endpoint behind a VTEP.
    pub fn shared_with(
        &self,
        vtep: IpAddr,
    ) -> impl Iterator<Item = overlay_core::model::Encryption> {
        let vtep = overlay_common::wire::ip16(vtep);
        let nets = self.nets.values();
        let shared = nets.filter(move |net| net.active && net.vteps.contains_key(&vtep));
        shared.map(|net| net.encryption)
    }

    /// All networks that exist.
    pub fn networks(&self) -> impl Iterator<Item = &Network> {
        self.nets.values().filter_map(|net| net.network.as_ref())
    }

    /// The network with this VNI.
    pub fn network(&self, vni: Vni) -> Option<&Network> {
        self.nets.get(&vni.get())?.network.as_ref()
    }

    /// The map's entry for a port.
    pub fn port_entry(&self, ifindex: u32) -> Option<&PortEntry> {
        let port = self.ports.get(&ifindex)?;
        self.active(port.vni.get()).map(|_| &port.entry)
    }

    /// The map's entry for a network.
    pub fn network_entry(&self, vni: u32) -> Option<&NetworkEntry> {
        self.active(vni).map(|net| &net.entry)
    }

    /// The map's entry for a MAC.
    pub fn fdb_entry(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.active(key.vni())?.fdb(MacAddr(key.mac()))
    }

    /// The map's entry for an address.
    pub fn neighbour_entry(&self, vni: u32, ip: Ip16) -> Option<&NeighbourEntry> {
        self.active(vni)?.neighbour(ip)
    }

    /// The map's keys for the floating addresses that ports may use.
    pub fn floating(&self) -> impl Iterator<Item = FloatingKey> {
        let ports = self.ports.iter();
        ports.flat_map(|(ifindex, port)| port.floating_keys(*ifindex))
    }

    /// The floating addresses of the ports that are in the maps, each with its port.
    pub(crate) fn floating_ports(&self) -> impl Iterator<Item = (u32, &PortEntry, Ip16)> {
        let ports = self.ports.iter();
        let ports =
            ports.filter(|(_, p)| !p.floating.is_empty() && self.active(p.vni.get()).is_some());
        ports
            .flat_map(|(ifindex, port)| port.floating.iter().map(|ip| (*ifindex, &port.entry, *ip)))
    }

    /// Whether the container behind a port may use a floating address.
    pub fn may_use(&self, ifindex: u32, ip: &Ip16) -> bool {
        let port = self.ports.get(&ifindex);
        port.is_some_and(|port| port.floating.contains(ip))
    }

    /// The services that are to be held and lack ready tasks, by identity.
    pub fn held_services(&self) -> BTreeMap<u32, Hold> {
        let nets = self.nets.values();
        nets.flat_map(|net| net.services.held()).collect()
    }

    /// What [`Tables::port_tasks_set`] has set.
    pub fn port_tasks(&self) -> impl Iterator<Item = ((Vni, PublishedAt), &str, &PortTasks)> {
        self.nets.values().flat_map(|net| {
            let ports = net.services.ports();
            ports.map(|(at, service, tasks)| ((net.vni, at), service, tasks))
        })
    }

    /// The map's entry for a slot of a service's table.
    pub fn slot_entry(&self, key: &SlotKey) -> Option<&Peer> {
        self.active(key.vni())?.services.slot(key)
    }

    /// Whether a VIP has a ready backend.
    pub(crate) fn has_slots(&self, vni: u32, vip: Ip16) -> bool {
        self.slot_entry(&SlotKey::new(vni, vip, 0)).is_some()
    }

    /// The policies of a network, unless it has none.
    pub fn policies_of(&self, vni: Vni) -> Option<&NetPolicies> {
        let policies = &self.nets.get(&vni.get())?.policies;
        (!policies.is_empty()).then_some(policies)
    }

    /// The networks that have policies, with these.
    pub fn policies(&self) -> impl Iterator<Item = (Vni, &NetPolicies)> {
        let nets = self.nets.values().filter(|net| !net.policies.is_empty());
        nets.map(|net| (net.vni, &net.policies))
    }

    /// The VIPs of the service with this MAC, if its network is in the maps.
    pub(crate) fn vips(&self, vni: u32, mac: MacAddr) -> impl Iterator<Item = &Ip16> {
        let nets = self.active(vni).into_iter();
        nets.flat_map(move |net| net.services.vips(mac))
    }

    /// The map's entry for a VTEP.
    pub fn vtep_entry(&self, ip: &Ip16) -> Option<&VtepEntry> {
        let vtep = self.vteps.get(ip).filter(|vtep| vtep.is_known())?;
        Some(&vtep.entry)
    }

    /// The programs' configuration, but with 0 as ifindex of the punt link and the crypt link.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The network with this VNI, if it is in the maps.
    pub(crate) fn active_network(&self, vni: u32) -> Option<&Network> {
        self.active(vni)?.network.as_ref()
    }

    /// The ports of a network, if it is in the maps.
    pub(crate) fn flood_ports(&self, vni: u32) -> impl Iterator<Item = u32> {
        let nets = self.active(vni).into_iter();
        nets.flat_map(|net| net.ports.iter().copied())
    }

    /// The ports that get a broadcast or multicast `frame`. The host's own port gets no broadcasts:
    /// each would go through the host's whole network stack, on every host, and hardly anything
    /// there listens.
    pub(crate) fn ports_for(&self, vni: u32, frame: &[u8]) -> impl Iterator<Item = u32> {
        let router = self.active(vni).and_then(|net| net.router);
        let left_out = router.filter(|_| frame.starts_with(&[0xff; 6]));
        self.flood_ports(vni)
            .filter(move |port| left_out.is_none_or(|(router, _)| *port != router))
    }

    /// The VTEPs that have an endpoint in a network, if it is in the maps.
    pub(crate) fn flood_vteps(&self, vni: u32) -> impl Iterator<Item = (&Ip16, &VtepEntry)> {
        let nets = self.active(vni).into_iter();
        let vteps = nets.flat_map(|net| net.vteps.keys());
        vteps.filter_map(|ip| Some((ip, self.vtep_entry(ip)?)))
    }

    pub(super) fn active(&self, vni: u32) -> Option<&Net> {
        self.nets.get(&vni).filter(|net| net.active)
    }

    fn fdb_row(&self, vni: Vni, owner: Owner, record: &Record) -> Option<FdbRow> {
        let net = self.nets.get(&vni.get())?;
        let (rank, _) = net.macs.best(record.mac)?;
        let effective = rank == owner.rank(record.mac_seq);
        Some(FdbRow {
            vni,
            mac: record.mac,
            ips: record.ips.iter().map(|(ip, _)| ip_addr(ip)).collect(),
            origin: match owner {
                Owner::Gateway | Owner::Service => return None,
                Owner::Port(ifindex) => Origin::Port(ifindex),
                Owner::Static(vtep) => Origin::Static(ip_addr(&vtep)),
                Owner::Host(vtep) => Origin::Host(ip_addr(&vtep)),
            },
            effective,
            installed: effective && net.active && !record.is_abandoned,
            next_hop: owner
                .vtep()
                .and_then(|vtep| next_hop(self.vtep_entry(&vtep)?)),
        })
    }
}

/// The contents of a map that serves as a set.
fn present<K: Eq + Hash>(keys: impl Iterator<Item = K>) -> HashMap<K, u32> {
    keys.map(|key| (key, MapContents::PRESENT)).collect()
}

fn next_hop(entry: &VtepEntry) -> Option<NextHop> {
    (entry.ifindex != 0).then_some(NextHop {
        ifindex: entry.ifindex,
        src_mac: entry.src_mac,
        dst_mac: entry.dst_mac,
        mtu: entry.mtu,
    })
}
