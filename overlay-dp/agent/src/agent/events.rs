//! Handles the cluster's events, and what is due at each tick.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use overlay_cluster::Event;
use overlay_common::wire::{Ip16, ip16};
use overlay_core::model::{Endpoint, Host, HostId, Vni};
use overlay_core::tables::{Origin, Tables};

use super::{Agent, ExitReason};
use crate::bpf::Swept;

impl Agent {
    pub(super) async fn on_cluster(&mut self, event: Event) {
        if let Some(policies) = &self.network_policies {
            policies.look();
        }
        // Services, their endpoints or networks may have changed.
        self.egress.routers.due |= match &event {
            Event::MemberUp(_) | Event::MemberDown(_) | Event::Groups { .. } => false,
            // In a large network, dozens come and go in a second.
            Event::EndpointUp { endpoint, .. } | Event::EndpointDown { endpoint, .. } => {
                endpoint.service.is_some() || self.has_named_sources()
            }
            _ => true,
        };
        match event {
            Event::MemberUp(host) => {
                tracing::info!(host = %host.name, vtep = %host.vtep, "host up");
                self.add_vtep(host.vtep).await;
                self.recovery.sweep_due |= self.recovery.stale_kept;
                self.host_is_up(&host);
                self.encryption.keys.set_peer(host.id, host.vtep);
                let old = self.members.insert(host.id, host.clone());
                let moved = old.map(|old| old.vtep).filter(|old| *old != host.vtep);
                if let Some(old) = moved {
                    self.remove_vtep(old);
                    self.endpoints_again(&host);
                }
            }
            Event::MemberDown(id) => {
                tracing::warn!(host = %self.name_of(id), "host down: its endpoints stay while its data path answers");
                self.host_is_down(id);
            }
            Event::MemberLeft(id) => {
                tracing::info!(host = %self.name_of(id), "host left");
                // This ends encrypted traffic with it.
                self.encryption.keys.remove_peer(id);
                self.names.change(|names| names.host_gone(id));
                self.recovery.sweep_due |= self.recovery.stale_kept;
                if let Some(host) = self.members.remove(&id) {
                    self.remove_vtep(host.vtep);
                }
            }
            Event::NetworkAdded(network) => {
                tracing::info!(network = %network.name, vni = %network.vni, subnet = %network.subnet, "network added");
                self.names
                    .change(|names| names.network_set(network.clone()));
                self.tables.write().network_add(network);
            }
            Event::NetworkRemoved(network) => {
                tracing::info!(network = %network.name, "network removed");
                if let Err(error) = self.drop_statics_of(network.vni) {
                    tracing::error!("{error:#}");
                }
                self.names.change(|names| names.network_gone(network.vni));
                self.tables.write().network_remove(network.vni);
            }
            Event::StateChanged => {
                self.fit_vips();
                self.fit_policies();
                self.tell_again();
            }
            Event::HostsChanged => self.fit_idle_hosts(),
            Event::Expelled => self.end = Some(ExitReason::Expelled),
            Event::EndpointUp { host, endpoint } => {
                self.names
                    .change(|names| names.endpoint_up(host, &endpoint));
                if let Some(vtep) = self.vtep_of(host) {
                    self.endpoint_up(vtep, &endpoint);
                }
            }
            Event::Groups { host, vni, groups } => {
                if let Some(vtep) = self.vtep_of(host) {
                    self.tables.write().groups_set(vtep, vni, &groups);
                }
            }
            Event::EndpointDown { host, endpoint } => {
                self.names
                    .change(|names| names.endpoint_down(host, &endpoint));
                if let Some(vtep) = self.vtep_of(host) {
                    self.tables.write().endpoint_down(vtep, &endpoint);
                }
            }
        }
    }

    /// Adds a host's endpoints and groups to the tables again, because it has moved to another VTEP
    /// or is back.
    fn endpoints_again(&mut self, host: &Host) {
        for network in self.cluster.networks() {
            for (owner, endpoint) in self.cluster.endpoints(network.vni) {
                if owner == host.id {
                    self.names
                        .change(|names| names.endpoint_up(owner, &endpoint));
                    self.endpoint_up(host.vtep, &endpoint);
                }
            }
            for (owner, groups) in self.cluster.groups(network.vni) {
                if owner == host.id {
                    let mut tables = self.tables.write();
                    tables.groups_set(host.vtep, network.vni, &groups);
                }
            }
        }
    }

    /// Brings the tables in line with the cluster state and gossip: adds everything again, and
    /// removes what neither has.
    pub(super) async fn tables_again(&mut self) {
        let networks = self.cluster.networks();
        let agreed: HashSet<Vni> = networks.iter().map(|network| network.vni).collect();
        let gone = |tables: &Tables| -> Vec<Vni> {
            let all = tables.networks().map(|network| network.vni);
            all.filter(|vni| !agreed.contains(vni)).collect()
        };
        let gone = gone(&self.tables.read());
        for vni in gone {
            self.tables.write().network_remove(vni);
        }
        let mut told = HashSet::new();
        for network in networks {
            let endpoints = self.cluster.endpoints(network.vni).into_iter();
            told.extend(endpoints.map(|(host, endpoint)| (host, network.vni, endpoint.mac)));
            self.tables.write().network_add(network);
        }
        let members = self.cluster.members().into_iter();
        let hosts: HashMap<IpAddr, Host> = members
            .filter(|member| !member.me)
            .map(|member| (member.host.vtep, member.host))
            .collect();
        // VTEPs with surplus entries are removed first, and then added from scratch.
        let surplus = |tables: &Tables| -> HashSet<IpAddr> {
            let vteps = tables.vteps().filter(|vtep| vtep.host).map(|vtep| vtep.ip);
            let vteps = vteps.filter(|vtep| !hosts.contains_key(vtep));
            let rows = tables.fdb().filter_map(|row| match row.origin {
                Origin::Host(vtep) => Some((vtep, row.vni, row.mac)),
                Origin::Port(_) | Origin::Static(_) => None,
            });
            let rows = rows.filter(|(vtep, vni, mac)| {
                let host = hosts.get(vtep);
                host.is_some_and(|host| !told.contains(&(host.id, *vni, *mac)))
            });
            vteps.chain(rows.map(|(vtep, ..)| vtep)).collect()
        };
        let surplus = surplus(&self.tables.read());
        for vtep in surplus {
            self.remove_vtep(vtep);
        }
        for (vtep, host) in hosts {
            self.add_vtep(vtep).await;
            self.members.insert(host.id, host.clone());
            self.endpoints_again(&host);
        }
    }

    fn endpoint_up(&mut self, vtep: IpAddr, endpoint: &Endpoint) {
        if let Err(error) = self.tables.write().endpoint_up(vtep, endpoint) {
            tracing::warn!(endpoint = %endpoint.name, %error, "endpoint rejected");
        }
    }

    pub(super) fn name_of(&self, id: HostId) -> String {
        self.members
            .get(&id)
            .map_or_else(|| id.to_string(), |h| h.name.clone())
    }

    /// The VTEP of another host. `None` for this one, whose endpoints also come back as events.
    pub(super) fn vtep_of(&self, id: HostId) -> Option<IpAddr> {
        self.members
            .get(&id)
            .map(|h| h.vtep)
            .filter(|v| *v != self.uplink.addr)
    }

    pub(super) async fn on_tick(&mut self) {
        if !self.slow.is_running() {
            self.fail("the slow path stopped unexpectedly");
        }
        if !self.encryption.workers.are_running() {
            self.fail("a crypt worker stopped unexpectedly");
        }
        if !self.names.is_running() {
            self.fail("the name service stopped unexpectedly");
        }
        self.end_abandoned_try();
        self.warn_of_ipsec();
        self.egress.routers.lans = None;
        self.egress.routers.due = true;
        self.next_hops.keep_fresh(&self.host).await;
        self.next_hops.mark_all();
        self.next_hops.look_soon();
        // A VTEP with wrong checksums may have been removed.
        self.fit_checksums().await;
        // One full tick after the start, all hosts that are alive have announced their endpoints.
        if self.recovery.settled && self.recovery.sweep_due {
            self.recovery.sweep_due = false;
            self.sweep();
        }
        self.recovery.settled = true;
    }

    /// Removes entries of an earlier agent from the BPF maps, if nobody has confirmed them since.
    /// Those of a host that isn't alive stay until that host is forgotten.
    fn sweep(&mut self) {
        let mut silent = self.silent_vteps();
        let networks = self.state.networks().into_iter();
        for host in networks.flat_map(|vni| self.cluster.unheard(vni)) {
            // A host of a large network counts as alive even if no manager has told of it yet.
            let is_awaited = self.vtep_of(host).is_some_and(|ip| silent.insert(ip16(ip)));
            self.recovery.sweep_due |= is_awaited;
        }
        let keep = |ip: &Ip16| silent.contains(ip);
        match self.bpf.sweep(&self.tables.read(), keep) {
            Ok(Swept { removed, kept }) => {
                self.recovery.stale_kept = kept > 0;
                if removed > 0 {
                    tracing::info!(removed, "removed stale entries from the BPF maps");
                }
            }
            Err(error) => tracing::warn!("can't look for stale entries in the BPF maps: {error:#}"),
        }
    }
}
