//! Extends the rule sets of a port to the interfaces that Docker adds to its container: one on the
//! gateway bridge if no network offers a gateway, one in Swarm's ingress network for published ports, and
//! those in other drivers' networks.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::NetnsSpec;
use overlay_common::policy::Direction;
use overlay_core::model::Network;
use overlay_dataplane::Datapath;

use crate::desired::{Delta, Desired, Port};
use crate::egress::Egress;
use crate::filters::Filter;
use crate::filters::bridge::BridgeFilter;
use crate::filters::sandbox::SandboxFilter;
use crate::local::{Bridge, BridgeIps};

/// Follows the rule sets in the tables, and passes them on to the firewall.
#[derive(Default)]
pub struct DockerInterfaces {
    /// By the ifindex of each port whose container is on the bridge.
    bridged: BTreeMap<u32, Bridged>,
    /// The ports that have changed since the last [`DockerInterfaces::apply`].
    stale: BTreeSet<u32>,
}

struct Bridged {
    /// Identifies the container. It is the port's first namespace, because records change one by one.
    sandbox: String,
    filter: BridgeFilter,
}

impl DockerInterfaces {
    /// Records the change of a container's port.
    pub fn on_port(&mut self, delta: &Delta<u32, Port>) {
        self.stale.insert(delta.key);
    }

    /// Sets the filters of the ports whose records or rule sets have changed.
    pub fn apply(&mut self, desired: &Desired, datapath: &Datapath, egress: &mut Egress) {
        self.stale.append(&mut datapath.take_refiltered());
        let mut has_bridge_changed = false;
        for ifindex in std::mem::take(&mut self.stale) {
            let Some(wanted @ Port { port, policies, .. }) = desired.ports.get(&ifindex) else {
                has_bridge_changed |= self.bridged.remove(&ifindex).is_some();
                continue;
            };
            let tables = datapath.tables().read();
            // A port that the tables have lost keeps its last filters.
            let Some(sets) = tables.rule_sets(ifindex) else {
                continue;
            };
            let network = tables.network(port.endpoint.vni).into_iter();
            let subnets = network
                .flat_map(Network::subnets)
                .map(|family| family.subnet)
                .collect();
            let (filter, mut exempted) = (Filter { sets, subnets }, Vec::new());
            drop(tables);
            if let Some(bridge) = port.bridge.clone() {
                let before = self.bridged.remove(&ifindex);
                let sandbox = before.map_or(port.local.netns.clone(), |before| before.sandbox);
                let netns = match port.netns {
                    NetnsSpec::Pid(pid) => Some(NetnsSpec::Pid(pid)),
                    _ => port.sandbox.clone().map(NetnsSpec::Path),
                };
                let filter = BridgeFilter {
                    bridge,
                    filter: filter.clone(),
                    netns,
                };
                let bridged = Bridged { sandbox, filter };
                if let BridgeIps::NoneOf(others) = self.interface_of(&bridged).ips {
                    exempted = others;
                }
                self.bridged.insert(ifindex, bridged);
                has_bridge_changed = true;
            }
            let filters_mesh_clients = wanted.filtered_mesh_ip.is_some();
            let mesh_ip = port
                .mesh_ip
                .filter(|_| filters_mesh_clients || filter.enforces(Direction::Egress));
            let has_directions =
                !policies.container_wide.is_empty() || !policies.audited.is_empty();
            let foreign = Vec::from_iter(
                port.labels
                    .foreign_networks()
                    .filter(|_| has_directions)
                    .cloned(),
            );
            // Otherwise the container may look up names for the sake of another network.
            let decides_names = port.docker.is_some()
                && (wanted.governs_outside()
                    || !wanted.is_internal && port.labels.foreign_networks().next().is_none());
            let refusing = policies
                .dns
                .as_ref()
                .filter(|rules| decides_names && rules.refuses_others);
            let allowed_names = refusing.map(|rules| rules.allowed.clone());
            let is_needed = !filter.sets.is_empty()
                && (mesh_ip.is_some()
                    || !exempted.is_empty()
                    || !foreign.is_empty()
                    || port.bridge.is_some() && filter.enforces(Direction::Egress)
                    || allowed_names.is_some());
            let inside = SandboxFilter {
                filter,
                mesh_ip,
                filters_mesh_clients,
                exempted,
                foreign,
                allowed_names,
                enforced: policies.container_wide.clone(),
                audited: policies.audited.clone(),
            };
            egress.set_sandbox_filter(wanted, is_needed.then_some(inside));
        }
        if has_bridge_changed {
            let filtered = self
                .bridged
                .iter()
                .filter(|(_, port)| !port.filter.filter.sets.is_empty());
            let filters = filtered.map(|(ifindex, port)| {
                let bridge = self.interface_of(port);
                (
                    *ifindex,
                    BridgeFilter {
                        bridge,
                        ..port.filter.clone()
                    },
                )
            });
            egress.set_bridge_filters(filters.collect());
        }
    }

    /// A port's interface on the bridge. A joining container can't have the address of another one here,
    /// which may have got it after Docker's listing.
    fn interface_of(&self, port: &Bridged) -> Bridge {
        let mut bridge = port.filter.bridge.clone();
        if let BridgeIps::NoneOf(exempted) = &mut bridge.ips {
            for other in self.bridged.values() {
                if let BridgeIps::Known(ips) = &other.filter.bridge.ips
                    && other.sandbox != port.sandbox
                {
                    exempted.extend(ips);
                }
            }
        }
        bridge
    }
}
