//! Detaches the endpoints that have lost their network or their address in a recovery. Left alone,
//! they would be part of another network, or share an address with another host's endpoint.

use std::collections::HashSet;

use anyhow::Result;
use overlay_core::cluster_state::{Change, ClusterState, RecordFault, StateUpdate};
use overlay_core::model::{Endpoint, Vni};
use overlay_dataplane::Datapath;

use super::Ports;
use crate::local::copy;
use crate::local::{self, ContainerPort, Lookup};

const OTHER_NETWORK: &str = "its network no longer exists in the cluster";
const DUPLICATE_ADDRESS: &str = "an endpoint on another host has the lease of its address";

impl Ports {
    /// Handles a network that was added or removed. A network that is merely missing at the start
    /// doesn't count as removed, because the stored state may be outdated.
    pub(super) async fn on_network(&mut self, vni: Vni, is_removed: bool, datapath: &mut Datapath) {
        let is_displaced = |state: &ClusterState, endpoint: &Endpoint| {
            is_in_other_network(state, endpoint) || is_removed && state.network(vni).is_none()
        };
        self.detach_if([vni], OTHER_NETWORK, is_displaced, datapath)
            .await;
    }

    /// Handles an update of the cluster state.
    pub async fn on_state(&mut self, update: &StateUpdate, datapath: &mut Datapath) {
        self.follow_service_labels(update, datapath);
        copy::on_state(&mut self.store, update);
        let me = self.attacher.cluster.me().id;
        let may_take_ours = |change: &Change| match change {
            Change::Granted { vni, host, .. } if *host != me => {
                self.ports_of(*vni).next().is_some()
            }
            _ => false,
        };
        let may_have_taken = match update {
            StateUpdate::Nothing => return,
            StateUpdate::Changes { changes, .. } => changes.iter().any(may_take_ours),
            StateUpdate::Snapshot(_) => true,
        };
        self.may_have_duplicates |= may_have_taken;
        self.announce_pending();
        self.detach_duplicates(datapath).await;
    }

    /// Detaches the endpoints whose address is leased to another host and in use there. If it isn't
    /// in use, that host returns it, and this one gets it.
    pub async fn detach_duplicates(&mut self, datapath: &mut Datapath) {
        if !self.may_have_duplicates {
            return;
        }
        let lost = self.attacher.addresses.lost().into_iter();
        let networks: HashSet<Vni> = lost.map(|(vni, _)| vni).collect();
        self.may_have_duplicates = !networks.is_empty();
        let cluster = &self.attacher.cluster;
        let me = cluster.me().id;
        let endpoints = networks.iter().flat_map(|vni| cluster.endpoints(*vni));
        let remote = endpoints.filter(|(host, _)| *host != me);
        let taken: HashSet<_> = remote
            .filter_map(|(_, it)| Some((it.vni, *it.ips.first()?)))
            .collect();
        let is_duplicate = |state: &ClusterState, endpoint: &Endpoint| {
            matches!(
                state.check(me, endpoint),
                Err(RecordFault::NotGranted { .. })
            ) && endpoint
                .ips
                .iter()
                .any(|ip| taken.contains(&(endpoint.vni, *ip)))
        };
        self.detach_if(networks, DUPLICATE_ADDRESS, is_duplicate, datapath)
            .await;
    }

    /// Records the network's identity for ports of release 0.2.0 or earlier, and detaches the ports
    /// whose VNI now belongs to another network.
    pub(super) async fn identify_networks(&mut self, datapath: &mut Datapath) -> Result<()> {
        let ports = self.store.ports();
        let unidentified = ports.filter(|port| port.endpoint.network_id.is_none());
        let identified = self.attacher.cluster.state(|state| {
            let identify = |port: &ContainerPort| {
                let mut port = Box::new(port.clone());
                port.endpoint.network_id = Some(state.network(port.endpoint.vni)?.id());
                (!is_in_other_network(state, &port.endpoint)).then_some(local::Change::Port(port))
            };
            unidentified.filter_map(identify).collect()
        });
        self.save(identified).wait().await?;
        let networks: Vec<Vni> = self.store.networks().collect();
        self.detach_if(networks, OTHER_NETWORK, is_in_other_network, datapath)
            .await;
        Ok(())
    }

    fn ports_of(&self, vni: Vni) -> impl Iterator<Item = &ContainerPort> {
        let containers = self.store.find(&Lookup::Containers(vni));
        containers.chain(self.store.router(vni))
    }

    async fn detach_if(
        &mut self,
        networks: impl IntoIterator<Item = Vni>,
        reason: &str,
        test: impl Fn(&ClusterState, &Endpoint) -> bool,
        datapath: &mut Datapath,
    ) {
        let displaced: Vec<ContainerPort> = self.attacher.cluster.state(|state| {
            let ports = networks.into_iter().flat_map(|vni| self.ports_of(vni));
            let ports = ports.filter(|port| test(state, &port.endpoint));
            ports.cloned().collect()
        });
        for ContainerPort { endpoint, .. } in &displaced {
            if !endpoint.router {
                tracing::error!(container = %endpoint.name, ips = ?endpoint.ips, "container detached, because {reason}: attach it again");
            }
        }
        if !displaced.is_empty() {
            self.remove_quietly(&displaced, datapath).await;
        }
    }
}

/// Whether the endpoint's VNI belongs to another network than the one that it was attached to.
fn is_in_other_network(state: &ClusterState, endpoint: &Endpoint) -> bool {
    match state.network_of(endpoint) {
        Ok(network) => network.offset_of_endpoint(endpoint).is_none(),
        Err(fault) => matches!(fault, RecordFault::OtherNetwork(_)),
    }
}
