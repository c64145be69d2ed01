//! The desired state of one port, service, router, or network's policies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_api::{PortProtocol, Publish};
use overlay_core::backends::{BackendSet, State};
use overlay_core::cluster_state::ClusterState;
use overlay_core::health::HealthCheck;
use overlay_core::model::{Endpoint, MacAddr, Network, ServicePort, Vni, is_same_name, overlap};
use overlay_core::policy::PortRange;
use overlay_core::tables::NetPolicies;

use super::bridge::{self, BridgeFilter};
use super::swarm::Announcements;
use crate::local::{ContainerPort, LocalState, Lookup, why_no_router};

/// Everything that the desired state depends on.
pub struct Inputs<'a> {
    /// The cluster state.
    pub state: &'a ClusterState,
    /// This host's ports.
    pub local: &'a LocalState,
    /// The subnets that the host itself is in, with their interfaces.
    pub lans: &'a [(IpNetwork, String)],
    /// The networks that get a router even without containers here.
    pub connect: &'a [String],
    /// The tasks of a service, on all hosts.
    pub backends: &'a dyn Fn(Vni, &str) -> BackendSet<IpAddr>,
    /// The VIPs that Swarm's tasks announce in a network.
    pub swarm_vips: &'a dyn Fn(Vni) -> Announcements,
}

/// A container's port.
#[derive(Clone, Debug, PartialEq)]
pub struct Port {
    /// Its record.
    pub port: ContainerPort,
    /// The health check of its service.
    pub check: Option<HealthCheck>,
    /// The container's ports that are published, for it or for its service.
    pub served: BTreeSet<(PortProtocol, PortRange)>,
    /// The container's networks: this port's, then the others in the order of their ports.
    pub networks: Vec<Vni>,
    /// Whether the container is only on internal networks.
    pub is_isolated: bool,
    /// What may reach the container through Docker's gateway bridge, if not everything may.
    pub bridge_filter: Option<BridgeFilter>,
}

/// A service.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Its network.
    pub vni: Vni,
    /// Its virtual IP, unless it uses DNS round robin.
    pub vip: Option<Vip>,
    /// The ports that it publishes on every host.
    pub ports: Vec<ServicePort>,
    /// The backends of each of these ports, in the same order on all hosts.
    pub backends: Vec<Vec<Backend>>,
    /// Its network's gateways, which show the address families to publish in.
    pub gateways: Vec<IpAddr>,
}

/// A service's virtual IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vip {
    /// The MAC address in ARP and neighbour replies. It is the same on all hosts.
    pub mac: MacAddr,
    /// One address per family, IPv4 first.
    pub ips: Vec<IpAddr>,
}

/// A container that a published port leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The container's address.
    pub ip: IpAddr,
    /// Whether it keeps the connections that it has, but gets no new ones.
    pub draining: bool,
}

/// The host's own port in a network, for egress and published ports.
#[derive(Clone, Debug, PartialEq)]
pub struct Router {
    /// The network, if it needs a router here.
    pub needed_by: Option<Network>,
    /// Why it can't have one, if so.
    pub conflict: Option<String>,
    /// Its port, if it exists.
    pub port: Option<ContainerPort>,
}

impl Vip {
    pub(super) fn at(network: &Network, offset: u32) -> Vip {
        Vip {
            mac: network.mac_at(offset),
            ips: network.address_at(offset),
        }
    }
}

impl Router {
    /// The network, if the router should exist.
    pub fn wanted(&self) -> Option<&Network> {
        self.needed_by.as_ref().filter(|_| self.conflict.is_none())
    }
}

/// The health check of an endpoint's service.
pub fn health_check(state: &ClusterState, endpoint: &Endpoint) -> Option<HealthCheck> {
    let service = state.service_on(endpoint.vni, endpoint.service.as_deref()?)?;
    service.check.clone()
}

impl Inputs<'_> {
    pub(super) fn port(&self, ifindex: u32) -> Option<Port> {
        let port = self.local.port_at(ifindex);
        let port = port.filter(|port| !port.endpoint.router)?;
        let endpoint = &port.endpoint;
        let mut mappings = port.publish.clone();
        if endpoint.service.is_some() {
            let services = self.state.services().filter(|it| !it.publish.is_empty());
            let its = services.filter(|it| it.vni == endpoint.vni && endpoint.is_task_of(&it.name));
            mappings.extend(its.flat_map(|it| &it.publish).copied().map(Publish::from));
        }
        let served = mappings.iter().map(|it| (it.protocol, it.ports()));
        let is_internal = |port: &ContainerPort| {
            let network = self.state.network(port.endpoint.vni);
            network.is_some_and(|network| network.internal)
        };
        let siblings = || self.local.find(&Lookup::Netns(port.local.netns.clone()));
        let others = siblings().map(|it| it.endpoint.vni);
        let mut networks = vec![endpoint.vni];
        networks.extend(others.filter(|vni| *vni != endpoint.vni));
        Some(Port {
            port: port.clone(),
            check: health_check(self.state, endpoint),
            served: served.collect(),
            networks,
            is_isolated: siblings().all(is_internal),
            bridge_filter: bridge::filter(self.state, port),
        })
    }

    pub(super) fn service(&self, name: &str) -> Option<Service> {
        let service = self.state.service(name)?;
        let network = self.state.network(service.vni);
        let vip = |(network, offset)| Vip::at(network, offset);
        let mut backends = Vec::new();
        if !service.publish.is_empty() {
            let tasks = (self.backends)(service.vni, name);
            backends.extend(service.publish.iter().map(|port| backends_of(&tasks, port)));
        }
        Some(Service {
            vni: service.vni,
            vip: network.zip(service.vip).map(vip),
            ports: service.publish.clone(),
            backends,
            gateways: network.into_iter().flat_map(Network::gateways).collect(),
        })
    }

    pub(super) fn router(&self, vni: Vni) -> Option<Router> {
        let is_used = |network: &Network| {
            let (mut connect, mut services) = (self.connect.iter(), self.state.services());
            self.local.find(&Lookup::Containers(vni)).next().is_some()
                || connect.any(|name| is_same_name(name, &network.name))
                || services.any(|service| service.vni == vni && !service.publish.is_empty())
        };
        let network = self.state.network(vni);
        let network = network.filter(|it| why_no_router(it).is_none() && is_used(it));
        let port = self.local.router(vni).cloned();
        (network.is_some() || port.is_some()).then(|| Router {
            conflict: network.and_then(|network| self.conflict(network)),
            needed_by: network.cloned(),
            port,
        })
    }

    /// Describes how a network overlaps a LAN that this host is in. The host keeps using the LAN.
    fn conflict(&self, network: &Network) -> Option<String> {
        let (subnet, (lan, interface)) = network.subnets().find_map(|family| {
            let mut lans = self.lans.iter();
            let lan = lans.find(|(lan, _)| overlap(*lan, family.subnet))?;
            Some((family.subnet, lan))
        })?;
        Some(format!(
            "network '{}' has {subnet}, which overlaps this host's network {lan} (dev {interface}): its containers \
             here reach each other, but nothing outside; create the network with another --subnet",
            network.name
        ))
    }
}

/// The policies of a network, if it has any.
pub fn policies(state: &ClusterState, vni: Vni) -> Option<NetPolicies> {
    let policies = state.policies().filter(|policy| policy.vni == vni);
    let all = NetPolicies {
        policies: policies.cloned().collect(),
        deny: state.denies(vni),
    };
    (!all.is_empty()).then_some(all)
}

fn backends_of(tasks: &BackendSet<IpAddr>, port: &ServicePort) -> Vec<Backend> {
    let mut all: Vec<(&IpAddr, State)> = tasks.states(port.protocol).collect();
    // A task that moves is known on two hosts for a while. Its better state counts.
    all.sort_unstable();
    all.dedup_by_key(|(ip, _)| *ip);
    all.retain(|(_, state)| *state != State::Gone);
    let backend = |(ip, state): (&IpAddr, State)| Backend {
        ip: *ip,
        draining: state == State::Draining,
    };
    all.into_iter().map(backend).collect()
}
