//! Compares what this host serves with one of Swarm's services.

use std::collections::BTreeSet;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Service, ServicePort, is_same_name};
use overlay_dataplane::tables::VipRow;

use crate::client::SwarmService;

/// Describes the VIPs and ports that differ. `served` are the VIPs in the forwarding tables. Ports are
/// compared with the copy, against which the agent verifies its firewall.
pub fn differences(state: &ClusterState, theirs: &SwarmService, served: &[VipRow]) -> Vec<String> {
    let (name, mut found) = (&theirs.spec.name, Vec::new());
    let wanted = super::derive(state, theirs, &[]).service;
    for (vni, vip) in super::vips(state, theirs) {
        let row = served
            .iter()
            .filter(|row| row.vni == vni && is_same_name(&row.service, name))
            // Old tasks may have another VIP.
            .max_by_key(|row| row.ips.contains(&vip));
        let ours = match row.and_then(|row| row.ips.first()) {
            Some(ip) if *ip != vip => ip.to_string(),
            // Without a copy, a VIP only exists while a task announces it.
            None if wanted.is_some() => "none".to_owned(),
            _ => continue,
        };
        found.push(format!(
            "service '{name}' has the VIP {vip} in Swarm, but {ours} here"
        ));
    }
    let stored = state
        .service(name)
        .filter(|service| service.swarm.is_some());
    let (ours, swarms) = (single_ports(stored), single_ports(wanted.as_ref()));
    if let Some(port) = swarms
        .difference(&ours)
        .next()
        .filter(|_| !super::is_adding_network(theirs))
    {
        found.push(format!(
            "service '{name}' publishes {port} in Swarm, but not here"
        ));
    }
    if let Some(port) = ours.difference(&swarms).next() {
        found.push(format!(
            "service '{name}' publishes {port} here, but not in Swarm"
        ));
    }
    found
}

/// A service's ports one by one, so that a difference names the port and not its whole range.
fn single_ports(service: Option<&Service>) -> BTreeSet<String> {
    let ranges = service.into_iter().flat_map(|service| &service.publish);
    let ports = ranges.flat_map(ServicePort::singles);
    ports.map(|port| port.to_string()).collect()
}
