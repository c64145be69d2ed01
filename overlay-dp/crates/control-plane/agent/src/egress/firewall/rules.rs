//! What the host's network stack has to do for the networks here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_api::{PortProtocol, Publish};
use overlay_core::model::SubnetAlias;
use overlay_core::rules::RuleSet;

pub use crate::desired::Backend;
use crate::filters::bridge::BridgeFilters;

/// The input from which the nftables table, sysctls and routing rules follow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The networks with a router here.
    pub routers: Vec<EgressInterface>,
    /// Published ports, with the backends that each leads to.
    pub published: Vec<(Publish, Vec<Backend>)>,
    /// The options of those ports that have any.
    pub port_options: BTreeMap<Publish, PortOptions>,
    /// Ports whose open connections to these backends go on, even if they are no longer published.
    pub kept: Vec<(Publish, Vec<Backend>)>,
    /// The addresses under which the host reaches its containers, each with the ifindex of its port.
    pub containers: BTreeSet<(IpAddr, u32)>,
    /// Whether containers keep their addresses when another program, such as Kubernetes' kube-proxy,
    /// redirects their connections to containers of the same network.
    pub redirects: bool,
    /// The services' virtual IPs, which only matter if `redirects` is set.
    pub vips: Vec<IpAddr>,
    /// What may reach containers through Docker's gateway bridge, by the ifindex of their ports.
    pub bridge_filters: BridgeFilters,
    /// The addresses of the pods that have network policies, each with the id of its egress rules.
    /// Like the next field, this only matters if `redirects` is set.
    pub pods: BTreeMap<IpAddr, Option<u64>>,
    /// These egress rules, by their ids.
    pub rule_sets: BTreeMap<u64, Arc<RuleSet>>,
    /// Whether to trace the packets that policies deny.
    pub is_watched: bool,
}

/// How a published port treats new connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortOptions {
    /// Whether it is a service's, so that the programs choose the backend.
    pub is_balanced: bool,
    /// Whether the client's address alone chooses the backend.
    pub is_sticky: bool,
    /// If set, it refuses connections to those of the host's addresses that are in none of these.
    pub bind: Option<Vec<IpNetwork>>,
}

impl PortOptions {
    /// Whether the port answers at this address of the host.
    pub fn is_bound_to(&self, ip: IpAddr) -> bool {
        let bind = self.bind.as_ref();
        bind.is_none_or(|all| all.iter().any(|it| it.contains(ip)))
    }
}

/// The host's interface in a network, for egress and published ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EgressInterface {
    /// The host's side of the router port.
    pub ifname: String,
    /// The network's subnets.
    pub subnets: Vec<IpNetwork>,
    /// Those of them that the host reaches under aliases.
    pub aliases: Vec<SubnetAlias>,
    /// Whether containers open connections through it. Swarm's tasks use Docker's bridge instead.
    pub has_egress: bool,
}

impl Rules {
    /// Whether the host needs no change.
    pub fn is_empty(&self) -> bool {
        self.routers.is_empty() && self.published.is_empty() && self.bridge_filters.is_empty()
    }

    /// The aliases under which the host reaches containers.
    pub fn aliases(&self) -> Vec<SubnetAlias> {
        self.routers
            .iter()
            .flat_map(|router| router.aliases.clone())
            .collect()
    }
}

impl EgressInterface {
    /// The destinations that the host routes to this interface: each subnet, or its alias.
    pub fn routes(&self) -> impl Iterator<Item = IpNetwork> {
        self.subnets
            .iter()
            .map(|subnet| self.alias_of(*subnet).unwrap_or(*subnet))
    }

    /// The subnets without an alias.
    pub fn routed_subnets(&self) -> impl Iterator<Item = IpNetwork> {
        self.subnets
            .iter()
            .copied()
            .filter(|subnet| self.alias_of(*subnet).is_none())
    }

    fn alias_of(&self, subnet: IpNetwork) -> Option<IpNetwork> {
        Some(
            self.aliases
                .iter()
                .find(|entry| entry.subnet == subnet)?
                .alias,
        )
    }

    /// Whether the network has IPv6 addresses.
    pub fn has_ipv6(&self) -> bool {
        self.subnets.iter().any(IpNetwork::is_ipv6)
    }
}

/// Whether a packet with this protocol number and address of the host is for a published port.
pub fn is_addressed(publish: &Publish, protocol: u8, to: SocketAddr) -> bool {
    let is_at = |ip: IpAddr| ip == to.ip() || (ip.is_unspecified() && ip.is_ipv6() == to.is_ipv6());
    number_of(publish.protocol) == protocol
        && publish.host_ports().contains(to.port())
        && publish.host_ip.is_none_or(is_at)
}

/// A protocol's number in IP headers.
pub fn number_of(protocol: PortProtocol) -> u8 {
    match protocol {
        PortProtocol::Tcp => overlay_common::wire::PROTO_TCP,
        PortProtocol::Udp => overlay_common::wire::PROTO_UDP,
        PortProtocol::Sctp => overlay_common::wire::PROTO_SCTP,
    }
}
