//! The forwarding tables' lock, and the changes that other components can make to them.
//!
//! Only `datapath` can take the write lock. A change needs the [`Datapath`], and reaches the
//! BPF maps with the next [`Datapath::flush`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_core::model::{Balancing, Endpoint, MacAddr, Network, Vni};
use overlay_core::multicast::Group;
use overlay_core::policy::Resolved;
use overlay_core::rules::RuleSets;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Datapath;
use crate::tables::{
    AgentState, Error, NetPolicies, NextHop, OtherNetwork, OwnPolicies, PortTasks, PublishedAt,
    StaticEntry, Tables,
};

/// A read-only handle to the forwarding tables.
pub type SharedTables = Arc<TablesLock>;

/// The forwarding tables, which any thread may read.
pub struct TablesLock(RwLock<Tables>);

impl TablesLock {
    pub(super) fn new(tables: Tables) -> TablesLock {
        TablesLock(RwLock::new(tables))
    }

    /// Locks the tables for reading. Drop the guard before asking the [`Datapath`] for a change.
    pub fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.0.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Tables> {
        self.0.write()
    }
}

impl Datapath {
    /// Adds or changes a network.
    pub fn add_network(&self, network: Network) {
        self.tables.write().network_add(network);
    }

    /// Removes a network.
    pub fn remove_network(&self, vni: Vni) {
        self.tables.write().network_remove(vni);
    }

    /// See [`Tables::floating_set`].
    pub fn set_floating(&self, vni: Vni, ips: &[IpAddr]) {
        self.tables.write().floating_set(vni, ips);
    }

    /// Sets the containers' MTU on unencrypted networks, in bytes.
    pub fn set_inner_mtu(&self, mtu: u32) {
        self.tables.write().set_mtu(mtu);
    }

    /// Adds another host's VTEP.
    ///
    /// # Errors
    /// Returns an error if the address can't be another host's VTEP.
    pub fn add_vtep(&self, vtep: IpAddr) -> Result<(), Error> {
        self.tables.write().vtep_add(vtep)
    }

    /// Removes another host's VTEP, with its endpoints and groups.
    pub fn remove_vtep(&self, vtep: IpAddr) {
        self.tables.write().vtep_remove(vtep);
    }

    /// Sets a VTEP's next hop, and the ifindexes on which its tunnel packets may arrive.
    pub fn set_route(&self, vtep: IpAddr, next_hop: Option<NextHop>, interfaces: &[u32]) {
        let mut tables = self.tables.write();
        tables.paths_set(vtep, interfaces);
        tables.next_hop(vtep, next_hop);
    }

    /// See [`Tables::set_agent_state`].
    pub fn set_agent_state(&self, vtep: IpAddr, state: AgentState) {
        self.tables.write().set_agent_state(vtep, state);
    }

    /// Starts to drain the tasks and routers behind a VTEP. See [`Tables::host_unreachable`].
    pub fn mark_unreachable(&self, vtep: IpAddr, now: Duration) {
        self.tables.write().host_unreachable(vtep, now);
    }

    /// See [`Tables::abandon_tasks`].
    pub fn abandon_tasks(&self, vtep: IpAddr) {
        self.tables.write().abandon_tasks(vtep);
    }

    /// Removes the draining endpoints that a returned host has not announced again in a network.
    pub fn finish_resync(&self, vtep: IpAddr, vni: Vni) {
        self.tables.write().host_resynced(vtep, vni);
    }

    /// Removes the draining endpoints whose grace period is over. `now` is on the same clock as for
    /// [`Datapath::mark_unreachable`].
    pub fn expire_unreachable(&self, now: Duration) {
        self.tables.write().expire_unreachable(now);
    }

    /// Removes another host's endpoint.
    pub fn remove_endpoint(&self, vtep: IpAddr, endpoint: &Endpoint) {
        self.tables.write().endpoint_down(vtep, endpoint);
    }

    /// Sets the multicast groups of a network that have members behind a VTEP.
    pub fn set_groups(&self, vtep: IpAddr, vni: Vni, groups: &BTreeSet<Group>) {
        self.tables.write().groups_set(vtep, vni, groups);
    }

    /// Adds a static FDB entry, or replaces the one for its MAC.
    ///
    /// # Errors
    /// Returns an error if its VTEP or its addresses are invalid.
    pub fn add_static(&self, entry: StaticEntry) -> Result<(), Error> {
        self.tables.write().static_add(entry)
    }

    /// Removes a static FDB entry.
    pub fn remove_static(&self, vni: Vni, mac: MacAddr) {
        self.tables.write().static_remove(vni, mac);
    }

    /// Sets a service's VIP.
    ///
    /// # Errors
    /// Returns an error if no endpoint could have these addresses.
    pub fn set_vip(
        &self,
        vni: Vni,
        service: &str,
        mac: MacAddr,
        ips: &[IpAddr],
    ) -> Result<(), Error> {
        self.tables.write().service_set(vni, service, mac, ips)
    }

    /// Sets how a service's VIP chooses its backends, from now on or once it has one.
    pub fn set_balancing(&self, vni: Vni, service: &str, balancing: Balancing) {
        self.tables.write().service_balance(vni, service, balancing);
    }

    /// Removes a service's VIP.
    pub fn remove_vip(&self, vni: Vni, service: &str, mac: MacAddr) {
        // Only addresses can be rejected.
        let _ = self.set_vip(vni, service, mac, &[]);
        if !self.tables.read().has_vips(vni, service) {
            self.set_balancing(vni, service, Balancing::default());
        }
    }

    /// See [`Tables::port_tasks_set`].
    pub fn set_port_tasks(
        &self,
        port: (Vni, PublishedAt),
        service: &str,
        tasks: Option<&PortTasks>,
    ) {
        self.tables.write().port_tasks_set(port, service, tasks);
    }

    /// Takes the next service whose backends may have changed, by network and name.
    pub fn next_changed_service(&self) -> Option<(Vni, String)> {
        self.tables.write().poll_service()
    }

    /// Takes the ifindexes of the ports whose rule sets may have changed.
    pub fn take_refiltered(&self) -> BTreeSet<u32> {
        self.tables.write().take_refiltered()
    }

    /// Sets a network's policies.
    pub fn set_policies(&self, vni: Vni, policies: NetPolicies) {
        self.tables.write().policies_set(vni, policies);
    }

    /// Sets the policies in the labels of a port's container.
    pub fn set_own_policies(&self, ifindex: u32, own: Option<OwnPolicies>) {
        self.tables.write().own_policies_set(ifindex, own);
    }

    /// Sets the other networks whose policies a port's traffic with the outside must pass.
    pub fn set_other_networks(&self, ifindex: u32, others: Vec<OtherNetwork>) {
        self.tables.write().other_networks_set(ifindex, others);
    }

    /// Sets the addresses behind the DNS names in a port's policies.
    pub fn set_resolved(&self, ifindex: u32, resolved: Resolved) {
        self.tables.write().resolved_set(ifindex, resolved);
    }

    /// Sets the rules that ports have besides those of their networks, by ifindex.
    pub fn set_port_rules(&self, rules: BTreeMap<u32, RuleSets>) {
        self.tables.write().port_rules_set(rules);
    }
}
