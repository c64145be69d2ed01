//! Keeps track of how the other hosts are reached, from the kernel's events and from probes, and of
//! which hosts are dead.

use std::net::IpAddr;

use overlay_api::DataPath;
use overlay_cluster::MemberState;
use overlay_common::wire::ip16;
use overlay_core::model::{Host, HostId, overlap};
use overlay_host::HostEvent;

use super::Agent;
use super::next_hops::Outcome;
use super::probe::Report;

impl Agent {
    pub(super) async fn add_vtep(&mut self, vtep: IpAddr) {
        if self.take_vtep(vtep) {
            self.find_way(vtep).await;
        }
    }

    /// Adds a host's VTEP to the tables. Returns false if they reject it.
    pub(super) fn take_vtep(&mut self, vtep: IpAddr) -> bool {
        let taken = self.tables.write().vtep_add(vtep);
        if let Err(error) = &taken {
            tracing::warn!(%vtep, %error, "VTEP rejected");
        }
        taken.is_ok()
    }

    /// Sets a VTEP's next hop in the tables. Looks it up now if the VTEP is new.
    pub(super) async fn find_way(&mut self, vtep: IpAddr) {
        match self.next_hops.next_hop(vtep) {
            // The tables may have lost it in the meantime.
            Some(next_hop) => self.tables.write().next_hop(vtep, Some(next_hop)),
            None => self.resolve(vec![vtep]).await,
        }
    }

    pub(super) fn remove_vtep(&mut self, vtep: IpAddr) {
        self.tables.write().vtep_remove(vtep);
        self.forget_if_unknown(vtep);
    }

    /// Forgets how to reach a VTEP if no host or static entry uses it any more.
    pub(super) fn forget_if_unknown(&mut self, vtep: IpAddr) {
        if self.tables.read().vtep_entry(&ip16(vtep)).is_none() {
            self.next_hops.forget(vtep);
            self.prober.forget(vtep);
        }
    }

    /// Looks up the next hops of VTEPs now, and starts to probe VTEPs that are new.
    pub(super) async fn resolve(&mut self, vteps: Vec<IpAddr>) {
        let src = self.uplink.addr;
        let outcomes = self.next_hops.resolve(&self.host, vteps, src).await;
        for outcome in outcomes {
            let Outcome {
                vtep,
                next_hop,
                moved,
                cleared,
            } = outcome;
            self.tables.write().next_hop(vtep, next_hop);
            if let Some(mtu) = moved {
                self.prober.watch(vtep, mtu);
            }
            if cleared {
                self.doubt(&|other| other == vtep);
            }
        }
    }

    /// Handles the changes on the host that have been collected.
    pub(super) async fn on_changes(&mut self) {
        let marked = self.next_hops.take_marked();
        self.check_uplink().await;
        self.resolve(marked).await;
    }

    pub(super) async fn on_host(&mut self, event: HostEvent) {
        self.next_hops.on_host(&event);
        self.uplink_event(&event);
        match event {
            HostEvent::LinkGone { ifindex, name } => {
                if self.links.contains(&ifindex) {
                    self.fail(format!(
                        "{name}, one of the agent's own interfaces, is gone"
                    ));
                }
                self.moved_to_container(&name).await;
                self.port_gone(ifindex).await;
            }
            HostEvent::Overrun => {
                self.egress.routers.lans = None;
                self.find_dead_ports().await;
            }
            HostEvent::Address { .. } => self.egress.routers.lans = None,
            HostEvent::Route(to) => {
                if self.members.values().any(|host| to.contains(host.vtep)) {
                    self.guard_tunnels().await;
                }
                // A LAN that overlaps one of the networks may have appeared or gone.
                self.egress.routers.due |= self.cluster.state(|state| {
                    let mut subnets = state.networks().flat_map(|network| network.subnets());
                    subnets.any(|family| overlap(to, family.subnet))
                });
            }
            _ => {}
        }
    }

    /// Handles the prober's reports: path MTUs, dead hosts, and VTEPs where checksums arrive wrong.
    pub(super) async fn on_probes(&mut self) {
        for (vtep, report) in self.prober.news() {
            let next_hop = self.next_hops.path_mtu(vtep, report.mtu);
            self.tables.write().next_hop(vtep, next_hop);
            let host = self.members.values().find(|host| host.vtep == vtep);
            if report.dead
                && let Some(id) = host.map(|host| host.id)
            {
                self.host_is_dead(id);
            }
            self.look_for_neighbour(vtep, &report).await;
        }
        self.fit_checksums().await;
    }

    /// A VTEP on our own link that no longer answers may have moved to another machine, with
    /// another MAC address. The kernel would find that out by itself, but not soon.
    async fn look_for_neighbour(&self, vtep: IpAddr, report: &Report) {
        let silent = report.path == DataPath::Silent || report.dead;
        let Some(hop) = self.next_hops.hop(vtep).filter(|hop| hop.gateway == vtep) else {
            return;
        };
        if silent && let Err(error) = self.host.look_again(hop.gateway, hop.ifindex).await {
            tracing::debug!(%vtep, %error, "can't look up the VTEP again");
        }
    }

    /// Has the hosts with which this one needs no connection probed seldom, and not asked for keys.
    pub(super) fn fit_idle_hosts(&self) {
        let members = self.cluster.members();
        self.encryption.keys.set_idle(&members);
        let idle = members
            .iter()
            .filter(|member| !member.me && !member.neighbour);
        self.prober
            .set_idle(idle.map(|member| member.host.vtep).collect());
    }

    /// Handles a host whose agent doesn't answer. The prober finds out whether its data path does.
    pub(super) fn host_is_down(&self, id: HostId) {
        if let Some(vtep) = self.vtep_of(id) {
            self.prober.suspect(vtep);
        }
    }

    /// Handles a host whose agent answers.
    pub(super) fn host_is_up(&self, host: &Host) {
        self.prober.trust(host.vtep);
    }

    /// Withdraws the endpoints of a host when neither its agent nor its data path answers. They
    /// come back when the host does.
    fn host_is_dead(&self, id: HostId) {
        let Some(vtep) = self.vtep_of(id) else {
            return;
        };
        // If the problem is on this side, no host answers, which says nothing about them.
        if self.uplink_watch.problem.is_some() || self.next_hops.is_blocked(vtep) {
            return;
        }
        tracing::warn!(host = %self.name_of(id), "host dead: its data path does not answer, its endpoints are withdrawn");
        self.cluster.forget_host(id);
    }

    /// Probes the hosts again whose agents don't answer, because a problem on this side is over.
    pub(super) fn doubt(&self, which: &dyn Fn(IpAddr) -> bool) {
        for member in self.cluster.members() {
            let vtep = member.host.vtep;
            if !member.me && member.state == MemberState::Down && which(vtep) {
                self.prober.trust(vtep);
                self.prober.suspect(vtep);
            }
        }
    }
}
