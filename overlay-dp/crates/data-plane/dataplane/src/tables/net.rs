//! One network: the claims made in it, and the updates that follow when they change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_common::esp;
use overlay_common::layout::{
    FDB_BACKEND, FDB_ROUTER, FDB_UNREACHABLE, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey,
    NetworkEntry, PORT_ENCRYPTED, PORT_POLICED, PortEntry,
};
use overlay_common::wire::Ip16;
use overlay_core::backends::Health;
use overlay_core::model::{Encryption, MacAddr, Network, Vni};
use overlay_core::multicast::Group;
use overlay_core::policy::identity;

use super::claims::{Claims, Class, Owner};
use super::ended::Ended;
use super::input::LocalVtep;
use super::policies::NetPolicies;
use super::port::{Port, Ports};
use super::record::Record;
use super::services::Services;
use super::updates::{MapUpdate, Updates};

#[derive(Debug)]
pub(super) struct Net {
    pub vni: Vni,
    /// `None` while only its endpoints are known.
    pub network: Option<Network>,
    /// The gateway's claims, while `network` is known.
    pub gateway: Option<Record>,
    /// Ifindex of this host's router port, and the MAC behind it.
    pub router: Option<(u32, MacAddr)>,
    /// The MTU if the network weren't encrypted; see [`Net::inner_mtu`].
    pub mtu: u32,
    /// See [`LocalVtep::redirects`].
    redirects: bool,
    /// As it was when the network was last known.
    pub encryption: Encryption,
    pub entry: NetworkEntry,
    /// The value is `None` for the gateway's MAC while there is no router port, and for an abandoned
    /// task. These are not in the FDB.
    pub macs: Claims<MacAddr, Option<FdbEntry>>,
    pub ips: Claims<Ip16, NeighbourEntry>,
    /// Number of endpoints behind each VTEP, never 0.
    pub vteps: BTreeMap<Ip16, usize>,
    /// Number of static entries among these.
    pub statics: BTreeMap<Ip16, usize>,
    /// The VTEPs of hosts that have reported members of a group.
    pub groups: BTreeSet<(Group, Ip16)>,
    pub ports: BTreeSet<u32>,
    pub services: Services,
    pub ended: Ended,
    pub policies: NetPolicies,
    /// The ports with a filter.
    pub policed: BTreeSet<u32>,
    /// Whether it is in the maps.
    pub active: bool,
}

impl Net {
    pub fn new(vni: Vni, local: &LocalVtep) -> Net {
        let LocalVtep { mtu, redirects, .. } = *local;
        Net {
            vni,
            network: None,
            gateway: None,
            router: None,
            mtu,
            redirects,
            encryption: Encryption::Off,
            entry: NetworkEntry::closed(mtu),
            macs: Claims::default(),
            ips: Claims::default(),
            vteps: BTreeMap::new(),
            statics: BTreeMap::new(),
            groups: BTreeSet::new(),
            ports: BTreeSet::new(),
            services: Services::new(vni),
            ended: Ended::default(),
            policies: NetPolicies::default(),
            policed: BTreeSet::new(),
            active: false,
        }
    }

    /// Whether nothing is known about the network any more.
    pub fn is_empty(&self) -> bool {
        self.network.is_none()
            && self.ports.is_empty()
            && self.macs.is_empty()
            && self.ips.is_empty()
            && self.services.is_empty()
            && self.groups.is_empty()
            && self.policies.is_empty()
            && self.ended.floating.is_empty()
    }

    pub fn fdb_key(&self, mac: MacAddr) -> FdbKey {
        FdbKey::new(self.vni.get(), mac.0)
    }

    pub fn neighbour_key(&self, ip: Ip16) -> NeighbourKey {
        NeighbourKey::new(self.vni.get(), ip)
    }

    /// Whether somebody else claims the record's MAC or one of its addresses, too.
    pub fn is_contested(&self, record: &Record) -> bool {
        let mut ips = record.ips.iter();
        self.macs.is_contested(record.mac) || ips.any(|(ip, _)| self.ips.is_contested(*ip))
    }

    /// Replaces the claims in `old` with those in `new`, both made by `owner`. New entries are
    /// written before old ones are deleted, and claims that are in both stay untouched.
    pub fn replace(
        &mut self,
        owner: Owner,
        old: Option<&Record>,
        new: Option<&Record>,
        updates: &mut Updates,
    ) {
        if let Some(new) = new {
            let before = self.fdb(new.mac).copied();
            let rank = owner.rank(new.mac_seq);
            let is_asked =
                new.service.is_some() || (self.redirects && !new.router && owner != Owner::Service);
            let backend = if is_asked { FDB_BACKEND } else { 0 };
            let router = if new.router { FDB_ROUTER } else { 0 };
            let unreachable = match new.health {
                Health::Unreachable => FDB_UNREACHABLE,
                Health::Passing
                | Health::Unconfirmed
                | Health::Failing
                | Health::FailingUnconfirmed
                | Health::Withdrawn => 0,
            };
            let entry = match owner {
                Owner::Gateway => self.gateway_entry(),
                _ if new.is_abandoned => None,
                _ => owner.fdb_entry().map(|entry| {
                    let policed =
                        matches!(owner, Owner::Port(port) if self.policed.contains(&port));
                    let entry = entry.with(backend | router | unreachable).policed(policed);
                    entry.identified(new.identity)
                }),
            };
            let entry = entry.map(|entry| with_encryption(entry, self.encryption));
            self.macs.set(new.mac, rank, entry);
            self.tell_mac(new.mac, before, updates);
            let entry = NeighbourEntry {
                mac: new.mac.0,
                _zero: [0; 2],
            };
            for (ip, seq) in &new.ips {
                let before = self.neighbour(*ip).copied();
                self.ips.set(*ip, owner.rank(*seq), entry);
                self.tell_ip(*ip, before, updates);
            }
        }
        let active = self.active;
        let services = old.into_iter().chain(new);
        let services = services.filter_map(|record| record.service.as_deref());
        let services = services.map(|name| (self.vni, name.to_owned()));
        updates.services.extend(services);
        let backends = self.services.replace(owner, old, new);
        updates.extend(backends.into_iter().filter(|_| active));
        if let Some(old) = old {
            let kept = |ip: Ip16| new.is_some_and(|new| new.seq_of(ip).is_some());
            for (ip, seq) in old.ips.iter().filter(|(ip, _)| !kept(*ip)) {
                let before = self.neighbour(*ip).copied();
                self.ips.unset(*ip, owner.rank(*seq));
                self.tell_ip(*ip, before, updates);
            }
            if new.is_none_or(|new| new.mac != old.mac) {
                let before = self.fdb(old.mac).copied();
                self.macs.unset(old.mac, owner.rank(old.mac_seq));
                self.tell_mac(old.mac, before, updates);
            }
        }
        self.record_end(old, new);
        if let Some(vtep) = owner.vtep() {
            let (before, after) = (old.is_some(), new.is_some());
            count(&mut self.vteps, vtep, before, after);
            if matches!(owner, Owner::Static(_)) {
                count(&mut self.statics, vtep, before, after);
            }
        }
    }

    /// Remembers the addresses of a task or VIP that has left the FDB, and forgets those that are in use again.
    fn record_end(&mut self, old: Option<&Record>, new: Option<&Record>) {
        if let Some(old) = old.filter(|old| old.identity != 0 && self.fdb(old.mac).is_none()) {
            let is_lost = old.health == Health::Unreachable || new.unwrap_or(old).is_abandoned;
            for (ip, _) in &old.ips {
                self.ended.insert(*ip, old.mac.0, is_lost);
            }
        }
        if let Some(new) = new.filter(|new| !new.is_abandoned) {
            new.ips.iter().for_each(|(ip, _)| self.ended.remove(ip));
        }
    }

    /// Sets a service's VIPs behind a MAC; none if they are gone.
    pub fn set_vips(
        &mut self,
        name: &str,
        (mac, ips): (MacAddr, &[IpAddr]),
        seq: &mut u64,
        updates: &mut Updates,
    ) {
        let old = self.services.vips_of(name, mac);
        if old.map_or(ips.is_empty(), |old| old.is(mac, ips)) {
            return;
        }
        let new = (!ips.is_empty()).then(|| Record {
            identity: identity(name),
            ..Record::new(mac, ips, old, seq)
        });
        let (old, slots) = self.services.set_vips(name, mac, new.clone());
        // A service's MAC may be in the maps only while its table is there.
        let (set, deleted): (Vec<_>, Vec<_>) = slots
            .into_iter()
            .filter(|_| self.active)
            .partition(|slot| matches!(slot, MapUpdate::SetSlot(..)));
        updates.extend(set.into_iter());
        self.replace(Owner::Service, old.as_ref(), new.as_ref(), updates);
        updates.extend(deleted.into_iter());
    }

    /// Records whether a port has a filter, in its entry and in that of its MAC.
    pub fn set_policed(&mut self, ifindex: u32, port: &mut Port, is: bool, updates: &mut Updates) {
        let has_changed = match is {
            true => self.policed.insert(ifindex),
            false => self.policed.remove(&ifindex),
        };
        if !has_changed {
            return;
        }
        port.entry.flags ^= PORT_POLICED;
        if self.active {
            updates.push(MapUpdate::SetPort(ifindex, port.entry));
        }
        let Record { mac, mac_seq, .. } = port.record;
        let before = self.fdb(mac).copied();
        let entry = self.macs.get_mut(mac, Owner::Port(ifindex).rank(mac_seq));
        if let Some(entry) = entry.and_then(Option::as_mut) {
            *entry = entry.policed(is);
        }
        self.tell_mac(mac, before, updates);
    }

    /// Sets or removes this host's router port. While there is one, the gateway's MAC is behind it.
    pub fn set_router(&mut self, router: Option<(u32, MacAddr)>, updates: &mut Updates) {
        self.router = router;
        let entry = self.network_entry();
        // Set the network's entry first, because frames that the FDB sends to the router port need it.
        if entry != self.entry && router.is_some() {
            self.set_entry(entry, updates);
        }
        if let Some(gateway) = &self.gateway {
            let (mac, rank) = (gateway.mac, Owner::Gateway.rank(gateway.mac_seq));
            let before = self.fdb(mac).copied();
            self.macs.set(mac, rank, self.gateway_entry());
            self.tell_mac(mac, before, updates);
        }
        if entry != self.entry {
            self.set_entry(entry, updates);
        }
    }

    /// The largest packet that its containers may send, in bytes.
    pub fn inner_mtu(&self) -> u32 {
        match self.encryption.is_prepared() {
            true => esp::inner_mtu(self.mtu),
            false => self.mtu,
        }
    }

    /// Sets the MTU for unencrypted networks, in bytes; see [`Net::inner_mtu`].
    pub fn set_mtu(&mut self, mtu: u32, ports: &mut Ports) {
        self.mtu = mtu;
        self.entry.mtu = self.inner_mtu();
        self.fit_ports(ports);
    }

    /// Updates all entries in place, so that no frame is lost.
    pub fn set_encryption(&mut self, to: Encryption, ports: &mut Ports, updates: &mut Updates) {
        if self.encryption == to {
            return;
        }
        self.encryption = to;
        for entry in self.macs.values_mut().flatten() {
            *entry = with_encryption(*entry, to);
        }
        self.fit_ports(ports);
        self.set_entry(self.network_entry(), updates);
        if self.active {
            let set = |(ifindex, entry)| MapUpdate::SetPort(ifindex, entry);
            updates.extend(self.port_entries(ports).map(set));
            let set = |(key, entry)| MapUpdate::SetFdb(key, entry);
            updates.extend(self.fdb_entries(None).map(set));
        }
    }

    fn fit_ports(&self, ports: &mut Ports) {
        for ifindex in &self.ports {
            if let Some(port) = ports.get_mut(ifindex) {
                port.entry.mtu = self.inner_mtu();
                port.entry.flags &= !PORT_ENCRYPTED;
                if self.encryption.seals() {
                    port.entry.flags |= PORT_ENCRYPTED;
                }
            }
        }
    }

    fn set_entry(&mut self, entry: NetworkEntry, updates: &mut Updates) {
        self.entry = entry;
        if self.active {
            updates.push(MapUpdate::SetNetwork(self.vni.get(), entry));
        }
    }

    fn gateway_entry(&self) -> Option<FdbEntry> {
        let (ifindex, _) = self.router?;
        Some(with_encryption(FdbEntry::gateway(ifindex), self.encryption))
    }

    fn network_entry(&self) -> NetworkEntry {
        let mut entry = NetworkEntry::closed(self.inner_mtu());
        entry.encrypted = self.encryption.seals().into();
        entry.mixed = self.encryption.is_mixed().into();
        if let (Some((_, mac)), Some(network)) = (self.router, &self.network) {
            entry.router = mac.0;
            for family in network.subnets() {
                match family.subnet {
                    IpNetwork::V4(subnet) => {
                        entry.net4 = subnet.network().octets();
                        entry.mask4 = subnet.mask().octets();
                    }
                    IpNetwork::V6(subnet) => {
                        entry.net6 = subnet.network().octets();
                        entry.mask6 = subnet.mask().octets();
                    }
                }
            }
        }
        entry
    }

    pub fn fdb(&self, mac: MacAddr) -> Option<&FdbEntry> {
        self.macs.best(mac)?.1.as_ref()
    }

    pub fn neighbour(&self, ip: Ip16) -> Option<&NeighbourEntry> {
        Some(self.ips.best(ip)?.1)
    }

    fn tell_mac(&self, mac: MacAddr, before: Option<FdbEntry>, updates: &mut Updates) {
        let now = self.fdb(mac).copied();
        if self.active && now != before {
            let key = self.fdb_key(mac);
            updates.push(match now {
                Some(entry) => MapUpdate::SetFdb(key, entry),
                None => MapUpdate::DelFdb(key),
            });
        }
    }

    fn tell_ip(&self, ip: Ip16, before: Option<NeighbourEntry>, updates: &mut Updates) {
        let now = self.neighbour(ip).copied();
        if self.active && now != before {
            let key = self.neighbour_key(ip);
            let mac = |entry: Option<NeighbourEntry>| entry.map(|entry| entry.mac);
            updates.moves.note(key, mac(before), mac(now));
            updates.push(match now {
                Some(entry) => MapUpdate::SetNeighbour(key, entry),
                None => MapUpdate::DelNeighbour(key),
            });
        }
    }

    /// Puts the network in the maps if it belongs there now: first what is behind other VTEPs, then
    /// the network itself, then its ports and what is behind them.
    pub fn activate(&mut self, ports: &Ports, updates: &mut Updates) {
        if self.active || self.network.is_none() || self.ports.is_empty() {
            return;
        }
        self.active = true;
        let set = |(key, peer)| MapUpdate::SetSlot(key, peer);
        updates.extend(self.services.slots().map(set));
        let vni = self.vni.get();
        for local in [false, true] {
            if local {
                updates.push(MapUpdate::SetNetwork(vni, self.entry));
                let set = |(ifindex, entry)| MapUpdate::SetPort(ifindex, entry);
                updates.extend(self.port_entries(ports).map(set));
            }
            let set = |(key, entry)| MapUpdate::SetFdb(key, entry);
            updates.extend(self.fdb_entries(Some(local)).map(set));
            for (key, entry) in self.neighbour_entries(Some(local)) {
                updates.moves.note(key, None, Some(entry.mac));
                updates.push(MapUpdate::SetNeighbour(key, entry));
            }
        }
    }

    /// Takes the network out of the maps, in the opposite order.
    pub fn deactivate(&mut self, updates: &mut Updates) {
        if !self.active {
            return;
        }
        for local in [true, false] {
            let delete = |(key, _)| MapUpdate::DelNeighbour(key);
            updates.extend(self.neighbour_entries(Some(local)).map(delete));
            let delete = |(key, _)| MapUpdate::DelFdb(key);
            updates.extend(self.fdb_entries(Some(local)).map(delete));
            if local {
                updates.extend(self.ports.iter().copied().map(MapUpdate::DelPort));
                updates.push(MapUpdate::DelNetwork(self.vni.get()));
            }
        }
        let delete = |(key, _)| MapUpdate::DelSlot(key);
        updates.extend(self.services.slots().map(delete));
        self.active = false;
    }

    pub fn port_entries<'a>(
        &'a self,
        ports: &'a Ports,
    ) -> impl Iterator<Item = (u32, PortEntry)> + 'a {
        let entry = |ifindex: &u32| Some((*ifindex, ports.get(ifindex)?.entry));
        self.ports.iter().filter_map(entry)
    }

    /// The network's entries in the FDB map. `local` selects those behind ports, or all the others.
    pub fn fdb_entries(&self, local: Option<bool>) -> impl Iterator<Item = (FdbKey, FdbEntry)> {
        self.macs.winners().filter_map(move |(mac, class, entry)| {
            let at_port = matches!(class, Class::Port | Class::Gateway);
            let wanted = local.is_none_or(|local| local == at_port);
            wanted.then_some((self.fdb_key(mac), (*entry)?))
        })
    }

    /// The network's entries in the neighbour map; see [`Net::fdb_entries`].
    pub fn neighbour_entries(
        &self,
        local: Option<bool>,
    ) -> impl Iterator<Item = (NeighbourKey, NeighbourEntry)> {
        self.ips.winners().filter_map(move |(ip, class, entry)| {
            let wanted = local.is_none_or(|local| local == (class == Class::Port));
            wanted.then_some((self.neighbour_key(ip), *entry))
        })
    }
}

/// Updates the number of entries behind a VTEP after one was added or removed.
fn count(vteps: &mut BTreeMap<Ip16, usize>, vtep: Ip16, before: bool, after: bool) {
    if after && !before {
        *vteps.entry(vtep).or_default() += 1;
    } else if before && !after {
        match vteps.get_mut(&vtep) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                vteps.remove(&vtep);
            }
        }
    }
}

fn with_encryption(entry: FdbEntry, encryption: Encryption) -> FdbEntry {
    let entry = entry.encrypted(encryption.seals());
    entry.mixed(encryption.is_mixed())
}
