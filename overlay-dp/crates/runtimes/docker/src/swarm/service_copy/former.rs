//! Finds the ports and the network that only a service's old tasks have, while Swarm updates it.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Ingress, Network, Service, ServicePort, Vni};

use crate::client::{ServiceTask, SwarmService};
use crate::port_ranges::join_ranges;

/// Whether the service has left a network that its ports have led through.
pub fn has_left_network(state: &ClusterState, theirs: &SwarmService) -> bool {
    let has_left = |vni| {
        theirs
            .spec
            .attachments()
            .all(|own| super::find(state, &own.target).is_none_or(|network| network.vni != vni))
    };
    state
        .service(&theirs.spec.name)
        .is_some_and(|stored| stored.port_networks().any(has_left))
}

/// The ports that the service has lost since its last complete update, each with the addresses that it was
/// limited to. Hosts only serve them while a task has them.
pub fn removed_ports(
    stored: &Service,
    theirs: &SwarmService,
) -> Vec<(ServicePort, Option<Vec<IpNetwork>>)> {
    let is_updating = !theirs.update_status.is_complete();
    let Some(swarm) = stored
        .swarm
        .as_ref()
        .filter(|swarm| is_updating && swarm.matches_id(Some(&theirs.id)))
    else {
        return Vec::new();
    };
    let key = |port: &ServicePort| (port.protocol, port.host_port);
    let current = BTreeSet::from_iter(
        super::ingress_ports(theirs, &mut Vec::new())
            .iter()
            .map(key),
    );
    let mut removed = BTreeMap::new();
    for range in stored.all_ports() {
        let mut ports = range.singles();
        ports.retain(|port| !current.contains(&key(port)));
        for part in join_ranges(&ports, |_| ()) {
            removed.insert(
                key(&part),
                (part, swarm.bind.get(&range.host_port).cloned()),
            );
        }
    }
    removed.into_values().collect()
}

/// A network that the service's ports have led through, and that only its old tasks are still on.
pub fn network(
    state: &ClusterState,
    stored: &Service,
    current: &[&Network],
    tasks: &[ServiceTask],
) -> Option<Vni> {
    stored.port_networks().find(|vni| {
        let ids = state.network(*vni).and_then(Network::swarm_ids);
        stored.has_ports()
            && state.ingress(*vni) == Some(Ingress::Overlay)
            && current.iter().all(|network| network.vni != *vni)
            && ids
                .is_some_and(|(_, id)| tasks.iter().any(|task| task.is_on_node() && task.is_on(id)))
    })
}
