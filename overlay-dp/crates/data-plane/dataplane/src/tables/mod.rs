//! What this host knows about networks, endpoints and VTEPs, and which of it belongs in the BPF maps.
//!
//! Only the agent changes the tables. It passes on what it learns, in any order, and makes the
//! changes from [`Tables::poll_update`] in the maps, in the order they come. The slow path only
//! reads.
//!
//! - A network is in the maps only while this host has a port in it.
//! - The agent answers frames to the gateway's MAC, so this MAC is not in the FDB, unless this host
//!   has a router port in the network: then it is behind that port. The gateway's addresses, one
//!   per address family, are in the neighbour map, and the programs answer ARP and ND for them.
//! - If two endpoints claim the same MAC or address, the gateway comes first, then services, local
//!   ports, static entries and other hosts. Among equals, the first one counts until it withdraws.
//!   Claims of another host count only while its VTEP is known.
//! - The tasks and routers of an unreachable host stay in the maps for [`GRACE_PERIOD`], but give way
//!   to any other claim. They are not listed in [`Tables::fdb`].
//! - Which hosts have members of a multicast group is in no map, because only the slow path replicates.
//! - Encryption of a network is marked in three places: in its ports' entries, so that nothing they
//!   send leaves in the clear; in its MACs' entries, so that nothing received in the clear is
//!   accepted; and in its own entry, for frames without such an entry.
//! - A port's filter is written before the entries of the port and its MAC say that there is
//!   one, and is deleted after they no longer do.
//! - The rules that name an endpoint are written before its entries, and deleted after them.
//! - No entry ever refers to a missing one: a VTEP is written before the FDB entries behind it, and
//!   a port before its FDB entry. They are deleted in the opposite order.

mod claims;
mod difference;
mod ended;
mod filters;
mod groups;
mod input;
mod local;
mod moves;
mod names;
mod net;
mod other_networks;
mod paths;
mod policies;
mod port;
mod prefixes;
mod read;
mod record;
mod services;
mod stacks;
mod task_list;
mod unreachable;
mod updates;
mod vtep;

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_common::layout::{
    Config, PORT_BACKEND, PORT_ENCRYPTED, PORT_POLICED, PORT_REDIRECTS, PORT_ROUTER, VtepEntry,
};
use overlay_common::wire::{Family, Ip16};

pub use groups::GroupRow;
pub use input::{Error, LocalVtep, NextHop, StaticEntry};
pub use other_networks::OtherNetwork;
pub use policies::{NetPolicies, OwnPolicies};
pub use port::PortOptions;
pub use read::{FdbRow, Origin, VipRow, VtepRow};
pub use record::MAX_IPS;
pub use task_list::{PortTasks, PublishedAt};
pub use unreachable::{AgentState, GRACE_PERIOD};
pub use updates::{MapContents, MapUpdate};

use claims::Owner;
use filters::Filters;
use names::Names;
use net::Net;
use overlay_core::model::{Balancing, Endpoint, MacAddr, Network, Vni};
use port::{Port, Ports};
use prefixes::Prefixes;
use record::{Record, check};
use unreachable::Unreachable;
use updates::Updates;
use vtep::{Vtep, unresolved, vtep_key};

/// The forwarding tables.
#[derive(Debug)]
pub struct Tables {
    local: LocalVtep,
    /// `punt_ifindex` and `crypt_ifindex` are not known here, and are 0.
    config: Config,
    nets: BTreeMap<u32, Net>,
    vteps: BTreeMap<Ip16, Vtep>,
    statics: BTreeMap<(Vni, MacAddr), (Ip16, Record)>,
    unreachable: Unreachable,
    ports: Ports,
    prefixes: Prefixes,
    filters: Filters,
    names: Names,
    /// See [`Tables::set_fdb_complete`].
    is_fdb_complete: bool,
    /// Sequence number of the latest claim.
    seq: u64,
    updates: Updates,
}

impl Tables {
    /// Creates empty tables.
    ///
    /// # Errors
    /// Returns an error if `local.vtep` can't be a VTEP.
    pub fn new(local: LocalVtep) -> Result<Tables, Error> {
        Ok(Tables {
            config: Config {
                vtep: vtep_key(local.vtep)?,
                punt_ifindex: 0,
                crypt_ifindex: 0,
                data_port: local.data_port,
                esp_port: local.esp_port,
            },
            local,
            nets: BTreeMap::new(),
            vteps: BTreeMap::new(),
            statics: BTreeMap::new(),
            unreachable: Unreachable::default(),
            ports: Ports::new(),
            prefixes: Prefixes::default(),
            filters: Filters::default(),
            names: Names::default(),
            is_fdb_complete: true,
            seq: 0,
            updates: Updates::default(),
        })
    }

    /// This host's VTEP, ports and MTU.
    pub fn local(&self) -> LocalVtep {
        self.local
    }

    /// The next change to make in the maps; `None` when there is none left.
    pub fn poll_update(&mut self) -> Option<MapUpdate> {
        self.updates.pop()
    }

    /// Replaces the waiting updates with those that lead straight from `have` to the tables' present
    /// state. Maps that already carry traffic must not see the states in between.
    pub fn rebase_updates(&mut self, have: &MapContents) {
        while self.updates.pop().is_some() {}
        let updates = have.updates_to(&self.snapshot());
        self.updates.extend(updates.into_iter());
    }

    /// The next service whose [`Tables::backends`] may have changed, by network and name.
    pub fn poll_service(&mut self) -> Option<(Vni, String)> {
        self.updates.services.pop_first()
    }

    /// Changes whenever an update is queued. What the slow path found out under an older version
    /// may be wrong by now.
    pub fn version(&self) -> u64 {
        self.updates.queued()
    }

    /// Adds or changes a network.
    pub fn network_add(&mut self, network: Network) {
        let net = net_or_new(&mut self.nets, network.vni, &self.local);
        if net.network.as_ref() == Some(&network) {
            return;
        }
        net.set_encryption(network.encryption(), &mut self.ports, &mut self.updates);
        let old = net.gateway.take();
        let ips: Vec<IpAddr> = network.gateways().collect();
        let new = Record::new(network.gateway_mac(), &ips, old.as_ref(), &mut self.seq);
        net.replace(Owner::Gateway, old.as_ref(), Some(&new), &mut self.updates);
        net.gateway = Some(new);
        net.services.has_external_readiness = network.has_external_readiness();
        net.network = Some(network);
        net.set_router(net.router, &mut self.updates);
        net.activate(&self.ports, &mut self.updates);
        self.update_prefixes();
        self.update_public_subnets();
    }

    /// Removes a network. Its endpoints are kept, but not in the maps, until they are removed.
    pub fn network_remove(&mut self, vni: Vni) {
        self.evict_network(vni);
        let Some(net) = self.nets.get_mut(&vni.get()) else {
            return;
        };
        net.deactivate(&mut self.updates);
        let gateway = net.gateway.take();
        net.replace(Owner::Gateway, gateway.as_ref(), None, &mut self.updates);
        net.network = None;
        net.groups.clear();
        self.forget_net_if_empty(vni);
        self.update_prefixes();
        self.update_public_subnets();
    }

    /// Adds the VTEP of a host in the cluster.
    ///
    /// # Errors
    /// Returns an error if the address can't be another host's VTEP.
    pub fn vtep_add(&mut self, ip: IpAddr) -> Result<(), Error> {
        let key = self.remote_vtep(ip)?;
        let vtep = vtep_or_new(&mut self.vteps, key, self.config.vtep);
        if vtep.host {
            return Ok(());
        }
        if !vtep.is_known() {
            let update = MapUpdate::SetVtep(key, vtep.entry);
            self.updates.push(update);
        }
        vtep.host = true;
        for ((vni, _), record) in &mut vtep.endpoints {
            *record = record.renewed(&mut self.seq);
            let net = net_or_new(&mut self.nets, *vni, &self.local);
            net.replace(Owner::Host(key), None, Some(record), &mut self.updates);
        }
        Ok(())
    }

    /// Removes the VTEP of a host that has left, and everything that the host has announced.
    pub fn vtep_remove(&mut self, ip: IpAddr) {
        let Ok(key) = vtep_key(ip) else { return };
        self.evict_vtep(key);
        let Some(vtep) = self.vteps.get_mut(&key) else {
            return;
        };
        let endpoints = std::mem::take(&mut vtep.endpoints);
        if std::mem::take(&mut vtep.host) {
            self.forget_groups(key);
            for ((vni, _), record) in &endpoints {
                self.withdraw(*vni, Owner::Host(key), record);
            }
            self.forget_vtep_if_unknown(key);
        } else if !vtep.is_known() {
            self.vteps.remove(&key);
        }
        for ((vni, name), record) in &endpoints {
            self.remove_name(*vni, name, record);
        }
    }

    /// Sets the next hop to a VTEP; `None` if it is not, or no longer, resolved. It is removed with
    /// the VTEP. Does nothing if the VTEP is unknown.
    pub fn next_hop(&mut self, vtep: IpAddr, hop: Option<NextHop>) {
        let Ok(key) = vtep_key(vtep) else { return };
        let Some(vtep) = self.vteps.get_mut(&key).filter(|vtep| vtep.is_known()) else {
            return;
        };
        let src_ip = vtep::source(self.config.vtep, &key);
        let entry = match hop {
            Some(hop) => VtepEntry {
                src_ip,
                ifindex: hop.ifindex,
                mtu: hop.mtu,
                src_mac: hop.src_mac,
                dst_mac: hop.dst_mac,
            },
            None => unresolved(src_ip),
        };
        if entry != vtep.entry {
            vtep.entry = entry;
            self.updates.push(MapUpdate::SetVtep(key, entry));
        }
    }

    /// Adds an endpoint of the host with this VTEP, or changes the one that it has by the same name
    /// on the same network. Until the VTEP is known, the endpoint is only remembered.
    ///
    /// # Errors
    /// Returns an error if this can't be another host's VTEP, or if the endpoint's addresses are invalid.
    pub fn endpoint_up(&mut self, vtep: IpAddr, endpoint: &Endpoint) -> Result<(), Error> {
        let key = self.remote_vtep(vtep)?;
        check(endpoint.mac, &endpoint.ips)?;
        let retained = (key, endpoint.vni, endpoint.name.as_str().into());
        let (retained, name) = (self.unreachable.remove(&retained), (retained.1, retained.2));
        self.evict_claims(endpoint.vni, endpoint.mac, &endpoint.ips);
        let vtep = vtep_or_new(&mut self.vteps, key, self.config.vtep);
        let old = retained.or_else(|| vtep.endpoints.get(&name).cloned());
        if old.as_ref().is_some_and(|old| old.is_of(endpoint)) {
            return Ok(());
        }
        let mut new = Record::of_endpoint(endpoint, old.as_ref(), &mut self.seq);
        let is_doubted = vtep.agent.doubts_tasks(self.nets.get(&endpoint.vni.get()));
        new.health = new.health.with_silence(is_doubted);
        let is_known = vtep.host;
        vtep.endpoints.insert(name, new.clone());
        self.add_name(endpoint.vni, &endpoint.name, &new);
        if is_known {
            let net = net_or_new(&mut self.nets, endpoint.vni, &self.local);
            let owner = Owner::Host(key);
            net.replace(owner, old.as_ref(), Some(&new), &mut self.updates);
        }
        if let Some(old) = old {
            self.remove_name(endpoint.vni, &endpoint.name, &old);
        }
        Ok(())
    }

    /// Removes an endpoint of the host with this VTEP. Does nothing if the endpoint by that name
    /// has other addresses by now.
    pub fn endpoint_down(&mut self, vtep: IpAddr, endpoint: &Endpoint) {
        let Ok(key) = vtep_key(vtep) else { return };
        let Some(vtep) = self.vteps.get_mut(&key) else {
            return;
        };
        let name = (endpoint.vni, endpoint.name.as_str().into());
        let held = vtep.endpoints.get(&name);
        if !held.is_some_and(|held| held.is(endpoint.mac, &endpoint.ips)) {
            return;
        }
        let Some(record) = vtep.endpoints.remove(&name) else {
            return;
        };
        if vtep.host {
            self.withdraw(endpoint.vni, Owner::Host(key), &record);
        } else if !vtep.is_known() && vtep.endpoints.is_empty() {
            self.vteps.remove(&key);
        }
        self.remove_name(endpoint.vni, &endpoint.name, &record);
    }

    /// Adds a static entry, by which the user puts an endpoint behind a VTEP. Replaces an entry for
    /// the same MAC on the same network.
    ///
    /// # Errors
    /// Returns an error if this can't be another host's VTEP, or if the addresses are invalid.
    pub fn static_add(&mut self, entry: StaticEntry) -> Result<(), Error> {
        let key = self.remote_vtep(entry.vtep)?;
        check(entry.mac, &entry.ips)?;
        self.evict_claims(entry.vni, entry.mac, &entry.ips);
        let name = (entry.vni, entry.mac);
        if overlay_core::model::is_path_addr(entry.vtep) {
            return Err(Error::Vtep(entry.vtep));
        }
        let mut old = self.statics.get(&name);
        if old.is_some_and(|(vtep, old)| *vtep == key && old.is(entry.mac, &entry.ips)) {
            return Ok(());
        }
        if old.is_some_and(|(vtep, _)| *vtep != key) {
            self.static_remove(entry.vni, entry.mac);
            old = None;
        }
        let old = old.map(|(_, record)| record);
        let vtep = vtep_or_new(&mut self.vteps, key, self.config.vtep);
        if !vtep.is_known() {
            let update = MapUpdate::SetVtep(key, vtep.entry);
            self.updates.push(update);
        }
        if old.is_none() {
            vtep.statics += 1;
        }
        let new = Record::new(entry.mac, &entry.ips, old, &mut self.seq);
        let net = net_or_new(&mut self.nets, entry.vni, &self.local);
        net.replace(Owner::Static(key), old, Some(&new), &mut self.updates);
        self.statics.insert(name, (key, new));
        Ok(())
    }

    /// Sets a service's VIPs and MAC; without addresses, removes the service. Its backends are the
    /// endpoints that name it.
    ///
    /// # Errors
    /// Returns an error if no endpoint could have these addresses.
    pub fn service_set(
        &mut self,
        vni: Vni,
        name: &str,
        mac: MacAddr,
        ips: &[IpAddr],
    ) -> Result<(), Error> {
        check(mac, ips)?;
        if !ips.is_empty() {
            self.evict_claims(vni, mac, ips);
        }
        let net = net_or_new(&mut self.nets, vni, &self.local);
        net.set_vips(name, (mac, ips), &mut self.seq, &mut self.updates);
        self.forget_net_if_empty(vni);
        Ok(())
    }

    /// Sets how a service's VIPs choose their backends. That is kept until it is the default again.
    pub fn service_balance(&mut self, vni: Vni, name: &str, balancing: Balancing) {
        let net = net_or_new(&mut self.nets, vni, &self.local);
        let slots = net.services.set_balancing(name, balancing);
        if net.active {
            self.updates.extend(slots.into_iter());
        }
        self.forget_net_if_empty(vni);
    }

    /// Sets or removes the tasks in a network that are behind a service's published port.
    pub fn port_tasks_set(
        &mut self,
        (vni, at): (Vni, PublishedAt),
        service: &str,
        tasks: Option<&PortTasks>,
    ) {
        let net = net_or_new(&mut self.nets, vni, &self.local);
        let slots = net.services.set_port(service, at, tasks);
        if net.active {
            self.updates.extend(slots.into_iter());
        }
        self.forget_net_if_empty(vni);
    }

    /// Sets the policies of a network.
    pub fn policies_set(&mut self, vni: Vni, policies: NetPolicies) {
        let net = net_or_new(&mut self.nets, vni, &self.local);
        if net.policies != policies {
            net.policies = policies;
            for ifindex in net.ports.clone() {
                self.refilter(ifindex);
            }
        }
        self.forget_net_if_empty(vni);
    }

    /// Removes a static entry. Returns false if there was none.
    pub fn static_remove(&mut self, vni: Vni, mac: MacAddr) -> bool {
        let Some((key, record)) = self.statics.remove(&(vni, mac)) else {
            return false;
        };
        self.withdraw(vni, Owner::Static(key), &record);
        if let Some(vtep) = self.vteps.get_mut(&key) {
            vtep.statics -= 1;
        }
        self.forget_vtep_if_unknown(key);
        true
    }

    /// Adds an endpoint of this host behind a port. Replaces the endpoint that was there, if any.
    ///
    /// # Errors
    /// Returns an error if the ifindex is 0, or if the endpoint's addresses are invalid.
    pub fn port_up(&mut self, ifindex: u32, endpoint: &Endpoint) -> Result<(), Error> {
        self.port_up_with(ifindex, endpoint, PortOptions::default())
    }

    /// Same as [`Tables::port_up`], with options for the port.
    ///
    /// # Errors
    /// Same as [`Tables::port_up`].
    pub fn port_up_with(
        &mut self,
        ifindex: u32,
        endpoint: &Endpoint,
        mut options: PortOptions,
    ) -> Result<(), Error> {
        let prefixes = std::mem::take(&mut options.prefixes);
        self.set_port(ifindex, endpoint, options)?;
        self.set_prefixes(ifindex, prefixes);
        Ok(())
    }

    fn set_port(
        &mut self,
        ifindex: u32,
        endpoint: &Endpoint,
        options: PortOptions,
    ) -> Result<(), Error> {
        if ifindex == 0 {
            return Err(Error::Ifindex);
        }
        check(endpoint.mac, &endpoint.ips)?;
        self.evict_claims(endpoint.vni, endpoint.mac, &endpoint.ips);
        let record = Record::of_endpoint(endpoint, None, &mut self.seq);
        self.add_name(endpoint.vni, &endpoint.name, &record);
        let old = self.ports.get(&ifindex);
        let net = net_or_new(&mut self.nets, endpoint.vni, &self.local);
        let mut port = Port::new(endpoint, record, net.inner_mtu(), options);
        if endpoint.router {
            port.entry.flags |= PORT_ROUTER;
        }
        if self.local.redirects {
            port.entry.flags |= match endpoint.router {
                true => PORT_REDIRECTS,
                false => PORT_BACKEND,
            };
        }
        if net.encryption.seals() {
            port.entry.flags |= PORT_ENCRYPTED;
        }
        // With other floating addresses it is another port.
        let old = old.filter(|old| old.floating == port.floating);
        // An endpoint that keeps its network, MAC and addresses, but changes its service, for
        // example, must not lose traffic meanwhile: update it in place.
        if let Some(old) = old
            && old.vni == endpoint.vni
            && old.record.router == endpoint.router
            && old.record.is(endpoint.mac, &endpoint.ips)
            && let Some(net) = self.nets.get_mut(&endpoint.vni.get())
        {
            let record = Record::of_endpoint(endpoint, Some(&old.record), &mut self.seq);
            let mut port = Port { record, ..port };
            port.entry.flags |= old.entry.flags & PORT_POLICED;
            if old.entry != port.entry && net.active {
                self.updates.push(MapUpdate::SetPort(ifindex, port.entry));
            }
            if !old.record.is_of(endpoint) {
                let (owner, updates) = (Owner::Port(ifindex), &mut self.updates);
                net.replace(owner, Some(&old.record), Some(&port.record), updates);
            }
            let old = self.ports.insert(ifindex, port);
            self.refilter(ifindex);
            if let Some(old) = old {
                self.remove_name(old.vni, &old.name, &old.record);
            }
            return Ok(());
        }
        self.port_down(ifindex);
        let floating = port.floating_keys(ifindex).map(MapUpdate::SetFloating);
        self.updates.extend(floating);
        let net = net_or_new(&mut self.nets, endpoint.vni, &self.local);
        net.ports.insert(ifindex);
        if self
            .filters
            .set(ifindex, &port, (net, &self.names), &mut self.updates)
        {
            port.entry.flags |= PORT_POLICED;
            net.policed.insert(ifindex);
        }
        if net.active {
            let update = MapUpdate::SetPort(ifindex, port.entry);
            self.updates.push(update);
        }
        net.replace(
            Owner::Port(ifindex),
            None,
            Some(&port.record),
            &mut self.updates,
        );
        if endpoint.router {
            net.set_router(Some((ifindex, endpoint.mac)), &mut self.updates);
        }
        self.ports.insert(ifindex, port);
        net.activate(&self.ports, &mut self.updates);
        Ok(())
    }

    /// Removes a port.
    pub fn port_down(&mut self, ifindex: u32) {
        self.set_prefixes(ifindex, Vec::new());
        let Some(port) = self.ports.get(&ifindex) else {
            return;
        };
        let vni = port.vni;
        let Some(net) = self.nets.get_mut(&vni.get()) else {
            return;
        };
        if net.router.is_some_and(|(router, _)| router == ifindex) {
            net.set_router(None, &mut self.updates);
        }
        if net.ports.len() == 1 {
            net.deactivate(&mut self.updates);
        }
        let owner = Owner::Port(ifindex);
        net.replace(owner, Some(&port.record), None, &mut self.updates);
        if net.active {
            self.updates.push(MapUpdate::DelPort(ifindex));
        }
        net.policed.remove(&ifindex);
        self.filters.remove(ifindex, &mut self.updates);
        let floating = port.floating_keys(ifindex).map(MapUpdate::DelFloating);
        self.updates.extend(floating);
        net.ports.remove(&ifindex);
        if let Some(port) = self.ports.remove(&ifindex) {
            self.remove_name(vni, &port.name, &port.record);
        }
        self.forget_net_if_empty(vni);
    }

    fn withdraw(&mut self, vni: Vni, owner: Owner, record: &Record) {
        if let Some(net) = self.nets.get_mut(&vni.get()) {
            net.replace(owner, Some(record), None, &mut self.updates);
            self.forget_net_if_empty(vni);
        }
    }

    fn forget_net_if_empty(&mut self, vni: Vni) {
        if self.nets.get(&vni.get()).is_some_and(Net::is_empty) {
            self.nets.remove(&vni.get());
        }
    }

    /// Removes a VTEP from the maps if it is no longer known.
    fn forget_vtep_if_unknown(&mut self, key: Ip16) {
        if self.vtep_entry(&key).is_none() {
            self.replace_paths(&key, &[]);
        }
        let Some(vtep) = self.vteps.get_mut(&key).filter(|vtep| !vtep.is_known()) else {
            return;
        };
        self.updates.push(MapUpdate::DelVtep(key));
        if vtep.endpoints.is_empty() {
            self.vteps.remove(&key);
        } else {
            vtep.entry = unresolved(vtep.entry.src_ip);
        }
    }

    fn remote_vtep(&self, ip: IpAddr) -> Result<Ip16, Error> {
        let key = vtep_key(ip)?;
        if key == self.config.vtep {
            return Err(Error::OwnVtep(ip));
        }
        if !overlay_core::model::is_path_addr(ip) {
            self.check_family(ip, &key)?;
        }
        Ok(key)
    }

    fn check_family(&self, ip: IpAddr, key: &Ip16) -> Result<(), Error> {
        if Family::of(key) != Family::of(&self.config.vtep) {
            return Err(Error::OtherFamily(ip, self.local.vtep));
        }
        Ok(())
    }
}

fn net_or_new<'n>(nets: &'n mut BTreeMap<u32, Net>, vni: Vni, local: &LocalVtep) -> &'n mut Net {
    nets.entry(vni.get())
        .or_insert_with(|| Net::new(vni, local))
}

fn vtep_or_new(vteps: &mut BTreeMap<Ip16, Vtep>, key: Ip16, own: Ip16) -> &mut Vtep {
    let new = || Vtep::new(vtep::source(own, &key));
    vteps.entry(key).or_insert_with(new)
}
