//! Finds the ports and subnets that both Swarm and the cluster want. Swarm says nothing about them.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnetwork::{IpNetwork, Ipv4Network};
use overlay_agent::UdpPorts;
use overlay_core::model::{Host, Network, overlap};
use overlay_core::shell;

use crate::SWARM_DRIVER;
use crate::client::{self, SwarmInfo};

/// Swarm's gossip port, which can't be changed, and its default data port.
const SWARM_PORTS: UdpPorts = UdpPorts::DEFAULT;
/// Swarm gives its first 4,096 networks subnets from this range, unless it was told otherwise.
const SWARM_POOL: Option<Ipv4Network> = Ipv4Network::new_checked(Ipv4Addr::new(10, 0, 0, 0), 12);
/// How long Swarm may take to allocate a new network.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Swarm's networks without a driver, by id, each with the time when it was first seen.
#[derive(Default)]
pub struct Unallocated(HashMap<String, Instant>);

impl Unallocated {
    /// Reports the networks that Swarm has failed to allocate. It shows neither the reason, nor the
    /// driver and subnet that they should have.
    pub fn report(&mut self, theirs: &[client::Network]) -> Vec<String> {
        let before = std::mem::take(&mut self.0);
        let ingress = theirs.iter().filter(|it| it.ingress);
        let ingress = ingress.flat_map(client::Network::subnets).next();
        let ingress = ingress.map_or(String::new(), |it| format!(" (ingress has {it})"));
        let mut problems = Vec::new();
        for network in theirs.iter().filter(|network| !network.is_allocated()) {
            let since = before
                .get(&network.id)
                .copied()
                .unwrap_or_else(Instant::now);
            self.0.insert(network.id.clone(), since);
            if since.elapsed() >= ALLOCATION_TIMEOUT {
                problems.push(format!(
                    "Swarm can't allocate network '{0}', so its tasks never start: run 'docker network \
                     rm {1}', and create it again with an IPv4 --subnet that overlaps none of Swarm's{ingress}",
                    network.name, shell::quote(&network.name)
                ));
            }
        }
        problems
    }
}

/// Describes the ports that this host holds although Swarm needs them.
pub fn of_ports(me: &Host, swarm: &SwarmInfo) -> Option<String> {
    let has_gossip = me.gossip_port == SWARM_PORTS.gossip;
    let has_data = match &swarm.cluster {
        Some(cluster) => cluster.data_path_port == me.data_port,
        // Workers aren't told the port. A swarm that has one conflict most likely has both.
        None => has_gossip && me.data_port == SWARM_PORTS.data,
    };
    let other = match me.data_port == UdpPorts::ALTERNATIVE.data {
        true => SWARM_PORTS.data,
        false => UdpPorts::ALTERNATIVE.data,
    };
    let gossip = format!(
        "restart the agents with --gossip-port {}",
        UdpPorts::ALTERNATIVE.gossip
    );
    let data = format!("create the swarm again with 'docker swarm init --data-path-port {other}'");
    let (ports, remedy) = match (has_gossip, has_data) {
        (false, false) => return None,
        (true, false) => (
            format!("port {}", me.gossip_port),
            format!("{gossip}, then restart Docker"),
        ),
        (false, true) => (format!("port {}", me.data_port), data),
        (true, true) => (
            format!("ports {} and {}", me.gossip_port, me.data_port),
            format!("{gossip}, and {data}"),
        ),
    };
    Some(format!(
        "its networking can't work, because overlay-dp already uses UDP {ports}: {remedy}"
    ))
}

/// Describes the cluster's networks that overlap those which Swarm has with other drivers.
pub fn of_subnets(ours: &[Network], theirs: &[client::Network]) -> impl Iterator<Item = String> {
    let theirs = theirs.iter().filter(|it| it.driver != SWARM_DRIVER);
    let subnets = theirs.flat_map(|it| it.subnets().map(move |subnet| (&it.name, subnet)));
    subnets.filter_map(|(name, subnet)| {
        let overlaps = |it: &&Network| it.subnets().any(|it| overlap(it.subnet, subnet));
        Some(format!(
            "its network '{name}' ({subnet}) overlaps the cluster's network '{}', so no container can \
             be on both: create one of them again with another --subnet",
            ours.iter().find(overlaps)?.name
        ))
    })
}

/// The subnets that the cluster's own new networks should leave to Swarm.
pub fn reserved(theirs: &[client::Network]) -> Vec<IpNetwork> {
    let used = theirs.iter().flat_map(client::Network::subnets);
    used.chain(SWARM_POOL.map(IpNetwork::V4)).collect()
}

#[cfg(test)]
mod tests {
    use overlay_core::model::HostId;
    use serde_json::json;

    use super::*;

    #[test]
    fn each_port_has_its_remedy() {
        let remedies = |data_port, gossip_port, swarms: Option<u16>| {
            let me = Host {
                id: HostId(1),
                name: "host1".to_owned(),
                vtep: [192, 0, 2, 1].into(),
                data_port,
                esp_port: 4500,
                control_port: 2377,
                gossip_port,
                manager: true,
            };
            let info =
                json!({"Cluster": swarms.map(|port| json!({"ID": "x", "DataPathPort": port}))});
            let text = of_ports(&me, &serde_json::from_value(info).unwrap()).unwrap_or_default();
            let all = [
                "--gossip-port 7947",
                "--data-path-port 4790",
                "--data-path-port 4789",
            ];
            all.map(|remedy| text.contains(remedy))
        };
        assert_eq!(remedies(4789, 7946, Some(4789)), [true, true, false]);
        assert_eq!(remedies(4789, 7946, None), [true, true, false]);
        assert_eq!(remedies(4789, 7946, Some(4790)), [true, false, false]);
        assert_eq!(remedies(4789, 7947, Some(4789)), [false, true, false]);
        assert_eq!(remedies(4790, 7947, Some(4790)), [false, false, true]);
        assert_eq!(remedies(4789, 7947, None), [false; 3]);
        assert_eq!(remedies(4790, 7947, Some(4789)), [false; 3]);
    }
}
