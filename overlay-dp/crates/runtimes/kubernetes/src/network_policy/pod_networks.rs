//! What the cluster knows about the networks that this host is in.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_cluster::Cluster;

/// The addresses around pods that rules need.
#[derive(Clone, Debug, Default)]
pub struct PodNetworks {
    /// The pods' own subnets.
    pub subnets: Vec<IpNetwork>,
    /// The gateways of these subnets.
    pub gateways: Vec<IpAddr>,
    /// The routers of all nodes.
    pub routers: Vec<Router>,
}

/// An address from which a node reaches pods, also for what it masquerades.
#[derive(Clone, Debug)]
pub struct Router {
    pub ip: IpAddr,
    /// The node's own address, by which policies know it.
    pub node: Option<IpAddr>,
}

/// Returns the names and addresses of all containers in this host's networks, and what is around
/// them.
pub fn look(cluster: &Cluster) -> (Vec<(String, Vec<IpAddr>)>, PodNetworks) {
    let members = cluster.members().into_iter();
    let nodes: HashMap<_, _> = members.map(|it| (it.host.id, it.host.vtep)).collect();
    let (mut named, mut around) = (Vec::new(), PodNetworks::default());
    // The kernel also gives each interface a link-local address.
    around.subnets.extend("fe80::/10".parse::<IpNetwork>().ok());
    for network in cluster.networks() {
        let endpoints = cluster.endpoints(network.vni);
        if endpoints.is_empty() {
            continue;
        }
        around.gateways.extend(network.gateways());
        let subnets = network.subnets().map(|family| family.subnet);
        around.subnets.extend(subnets);
        for (host, endpoint) in endpoints {
            if !endpoint.router {
                named.push((endpoint.name, endpoint.ips));
                continue;
            }
            around.routers.extend(endpoint.ips.iter().map(|ip| Router {
                ip: *ip,
                node: nodes.get(&host).copied(),
            }));
        }
    }
    (named, around)
}
