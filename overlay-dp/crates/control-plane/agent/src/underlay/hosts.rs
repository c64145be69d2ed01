//! The other hosts: copies their VTEPs, endpoints and groups to the tables.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use overlay_cluster::Event;
use overlay_core::model::{Endpoint, Host, HostId, Vni};
use overlay_dataplane::Datapath;
use overlay_dataplane::tables::{Origin, Tables};

use super::Underlay;

/// How long a host may have been cut off before it is reported down.
const DETECTION_TIME: Duration = Duration::from_secs(3);

impl Underlay {
    /// Fills the tables with the hosts that are known at the start. `others` are further VTEPs that
    /// the tables have.
    pub async fn load_hosts(&mut self, mut others: Vec<IpAddr>, datapath: &Datapath) {
        for member in self.cluster.members().into_iter().filter(|it| !it.me) {
            if self.insert_vtep(member.host.vtep, datapath) {
                others.push(member.host.vtep);
            }
            self.peers.set_host(member.host);
        }
        others.sort_unstable();
        others.dedup();
        // All at once, so that the kernel is asked only once about a route that many VTEPs share.
        self.resolve(others, datapath).await;
    }

    /// Handles an event of the cluster.
    pub async fn on_cluster(&mut self, event: &Event, datapath: &mut Datapath) {
        self.cluster_lans.on_cluster(event);
        match event {
            Event::MemberUp(host) => self.on_host_up(host, datapath).await,
            Event::MemberDown(id) => {
                tracing::warn!(host = %self.name_of(*id), "host down: its endpoints stay while its data path answers");
                self.peers
                    .update(|table, now| table.on_agent_down(*id, now));
                if let Some(vtep) = self.vtep_of(*id) {
                    self.reconcile_agent_state(vtep, datapath);
                }
            }
            Event::MemberUnreachable(id) => {
                if let Some(vtep) = self.vtep_of(*id) {
                    let now = self.started.elapsed();
                    datapath.mark_unreachable(vtep, now);
                }
            }
            Event::MemberResynced { host, vni } => {
                if let Some(vtep) = self.vtep_of(*host) {
                    datapath.finish_resync(vtep, *vni);
                    self.peers.update(|table, now| table.on_resync(*host, now));
                }
            }
            Event::MemberLeft(id) => {
                let host = self.peers.update(|table, _| table.remove_host(*id));
                // The cluster state no longer has its name.
                let name = host.as_ref().map_or(id.to_string(), |it| it.name.clone());
                tracing::info!(host = %name, "host left");
                if let Some(host) = host {
                    self.remove_vtep(host.vtep, datapath);
                }
            }
            Event::HostsChanged => {
                // Hosts with which this one needs no connection are probed less often.
                let members = self.cluster.members().into_iter();
                let idle = members.filter(|member| !member.me && !member.neighbour);
                let idle = idle.map(|it| it.host.vtep).collect();
                self.peers
                    .update(|table, now| table.probes.set_idle(idle, now));
            }
            Event::EndpointUp { host, endpoint } | Event::EndpointChanged { host, endpoint } => {
                if let Some(vtep) = self.vtep_of(*host) {
                    endpoint_up(vtep, endpoint, datapath);
                }
            }
            Event::EndpointDown { host, endpoint } => {
                if let Some(vtep) = self.vtep_of(*host) {
                    datapath.remove_endpoint(vtep, endpoint);
                }
            }
            Event::Groups { host, vni, groups } => {
                if let Some(vtep) = self.vtep_of(*host) {
                    datapath.set_groups(vtep, *vni, groups);
                }
            }
            Event::NetworkAdded(_)
            | Event::NetworkRemoved(_)
            | Event::StateChanged
            | Event::Expelled => {}
        }
    }

    /// The host that has a VTEP.
    pub fn host_at(&self, vtep: IpAddr) -> Option<Host> {
        self.peers
            .read(|table| Some(table.peers_at(vtep).next()?.host().clone()))
    }

    /// The name of the host that has a VTEP, as it is shown to users.
    pub fn host_name_at(&self, vtep: IpAddr) -> String {
        let host = self.host_at(vtep);
        host.map_or("-".to_owned(), |host| host.name)
    }

    /// Brings the tables in line with the cluster state and gossip: adds everything again, and
    /// removes what neither has.
    pub async fn reload_tables(&mut self, datapath: &mut Datapath) {
        let networks = self.cluster.networks();
        let agreed: HashSet<Vni> = networks.iter().map(|network| network.vni).collect();
        let gone = |tables: &Tables| -> Vec<Vni> {
            let all = tables.networks().map(|network| network.vni);
            all.filter(|vni| !agreed.contains(vni)).collect()
        };
        let gone = gone(&self.tables.read());
        for vni in gone {
            datapath.remove_network(vni);
        }
        let mut announced = HashSet::new();
        for network in networks {
            let endpoints = self.cluster.endpoints(network.vni).into_iter();
            announced.extend(endpoints.map(|(host, endpoint)| (host, network.vni, endpoint.mac)));
            datapath.add_network(network);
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
                host.is_some_and(|host| !announced.contains(&(host.id, *vni, *mac)))
            });
            vteps.chain(rows.map(|(vtep, ..)| vtep)).collect()
        };
        let surplus = surplus(&self.tables.read());
        for vtep in surplus {
            self.remove_vtep(vtep, datapath);
        }
        self.next_hops.mark_all();
        for (vtep, host) in hosts {
            self.peers.set_host(host.clone());
            self.add_vtep(vtep, datapath).await;
            self.reload_endpoints(&host, datapath);
        }
    }

    /// Withdraws the endpoints of a host when neither its agent nor its data path answers. They
    /// come back when the host does. Its tasks drain meanwhile: see `Tables::host_unreachable`.
    pub(super) fn withdraw_host(&self, id: HostId) {
        if self.vtep_of(id).is_some() {
            tracing::warn!(host = %self.name_of(id), "host dead: its data path does not answer, its endpoints are withdrawn");
            self.cluster.forget_host(id);
        }
    }

    /// Gives up a host's private address. An [`Event::MemberUp`] with its path address follows.
    pub(super) fn fall_back_to_nat_path(&self, id: HostId) {
        if let Some(address) = self.vtep_of(id)
            && self.cluster.state(|state| state.nat_traversal().is_some())
            && self.cluster.prefer_path(id)
        {
            let silent_s = self.peers.silent_for(id).map(|time| time.as_secs());
            tracing::warn!(host = %self.name_of(id), %address, silent_s, "tunnel packets don't reach its private address: using NAT traversal");
        }
    }

    async fn on_host_up(&mut self, host: &Host, datapath: &mut Datapath) {
        tracing::info!(host = %host.name, vtep = %host.vtep, "host up");
        // This comes first, because the peer's state decides whether it gets a next hop.
        let moved_from = self.peers.set_host(host.clone());
        self.add_vtep(host.vtep, datapath).await;
        if let Some(downtime) = self
            .peers
            .update(|table, now| table.on_agent_up(host.id, now))
        {
            datapath.slow().host_returned(downtime + DETECTION_TIME);
            self.reconcile_agent_state(host.vtep, datapath);
        }
        if let Some(old) = moved_from {
            self.remove_vtep(old, datapath);
            self.reload_endpoints(host, datapath);
            // Another host may have taken over the old address while this one was down.
            if let Some(heir) = self.host_at(old) {
                self.add_vtep(heir.vtep, datapath).await;
                self.reload_endpoints(&heir, datapath);
            }
        }
        if self.uplink.holder != self.uplink.name {
            // The route to this host may name another uplink.
            self.next_hops.look_soon();
        }
    }

    async fn add_vtep(&mut self, vtep: IpAddr, datapath: &Datapath) {
        if self.insert_vtep(vtep, datapath) {
            self.find_next_hop(vtep, datapath).await;
        }
    }

    /// Adds a host's VTEP to the tables. Returns false if they reject it.
    fn insert_vtep(&mut self, vtep: IpAddr, datapath: &Datapath) -> bool {
        let taken = datapath.add_vtep(vtep);
        if let Err(error) = &taken {
            tracing::warn!(%vtep, %error, "VTEP rejected");
        }
        self.reconcile_agent_state(vtep, datapath);
        taken.is_ok()
    }

    /// Drains the tasks of a host whose agent has become silent, or stops draining them.
    pub(super) fn on_silence(&self, id: HostId, is_silent: bool, datapath: &Datapath) {
        if is_silent {
            tracing::info!(host = %self.name_of(id), "host stays down: new connections prefer other hosts' tasks");
        }
        if let Some(vtep) = self.vtep_of(id) {
            self.reconcile_agent_state(vtep, datapath);
        }
    }

    fn reconcile_agent_state(&self, vtep: IpAddr, datapath: &Datapath) {
        datapath.set_agent_state(vtep, self.peers.read(|table| table.agent_state(vtep)));
    }

    fn remove_vtep(&mut self, vtep: IpAddr, datapath: &Datapath) {
        datapath.remove_vtep(vtep);
        self.forget_if_unknown(vtep);
    }

    /// Adds a host's endpoints and groups to the tables again, for example because it has moved to
    /// another VTEP.
    fn reload_endpoints(&self, host: &Host, datapath: &mut Datapath) {
        for network in self.cluster.networks() {
            for (owner, endpoint) in self.cluster.endpoints(network.vni) {
                if owner == host.id {
                    endpoint_up(host.vtep, &endpoint, datapath);
                }
            }
            for (owner, groups) in self.cluster.groups(network.vni) {
                if owner == host.id {
                    datapath.set_groups(host.vtep, network.vni, &groups);
                }
            }
        }
    }

    fn name_of(&self, id: HostId) -> String {
        self.cluster.state(|state| state.host_label(id))
    }

    /// The VTEP of another host. `None` for this one.
    fn vtep_of(&self, id: HostId) -> Option<IpAddr> {
        let vtep = self.peers.read(|table| table.vtep_of(id));
        vtep.filter(|vtep| *vtep != self.uplink.addr)
    }
}

fn endpoint_up(vtep: IpAddr, endpoint: &Endpoint, datapath: &mut Datapath) {
    if let Err(error) = datapath.add_endpoint(vtep, endpoint) {
        tracing::warn!(endpoint = %endpoint.name, %error, "endpoint rejected");
    }
}
