//! The desired state of one port, service, router, or network's policies.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_api::{PortProtocol, Publish};
use overlay_core::backends::BackendSet;
use overlay_core::cluster_state::ClusterState;
use overlay_core::health::HealthCheck;
use overlay_core::model::{
    self, Balancing, Endpoint, Ingress, MacAddr, Network, ServicePort, SubnetAlias, SwarmService,
    Vni, is_same_name, overlap,
};
use overlay_core::policy::{PolicyDirection, PortRange};
use overlay_dataplane::tables::{NetPolicies, OtherNetwork};

use super::policies::PortPolicies;
use super::published::{ReadyTasks, TaskSpecs};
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
    /// Whether this host is a node of Docker Swarm. Only those publish the ports of its services.
    pub is_swarm_node: bool,
    /// Docker's ids of the [networks that Swarm has removed](crate::local::released).
    pub released: &'a BTreeSet<String>,
    /// The tasks of a service, on all hosts.
    pub backends: &'a dyn Fn(Vni, &str) -> BackendSet<IpAddr>,
    /// The tasks in a network that have their own specs, for one service or for all.
    pub task_specs: &'a dyn Fn(Vni, Option<&str>) -> TaskSpecs,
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
    /// Those, and the ones that lead through another of the container's networks.
    pub published: BTreeSet<(PortProtocol, PortRange)>,
    /// The ports of the host that lead to this container alone.
    pub publish: Vec<Publish>,
    /// The addresses under which the host reaches it. Empty if the host has no route to it.
    pub host_ips: Vec<IpAddr>,
    /// The container's networks: this port's, then the others in the order of their ports.
    pub networks: Vec<Vni>,
    /// Whether the container is only on internal networks.
    pub is_isolated: bool,
    /// Whether this port's network is internal.
    pub is_internal: bool,
    /// The ifindexes of the container's ports, including this one.
    pub siblings: Vec<u32>,
    /// Its policies.
    pub policies: PortPolicies,
    /// The other networks whose policies its traffic with the outside must pass.
    pub other_networks: Vec<OtherNetwork>,
    /// Its address in Docker's ingress network, unless its network leaves published ports to Docker.
    pub filtered_mesh_ip: Option<IpAddr>,
}

/// A service.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Its network.
    pub vni: Vni,
    /// Its virtual IP, unless it uses DNS round robin.
    pub vip: Option<Vip>,
    /// The ports that this host publishes for it.
    pub ports: Vec<ServicePort>,
    /// The backends of each of these ports, in the same order on all hosts.
    pub backends: Vec<Vec<Backend>>,
    /// The tasks that get new connections to these ports.
    pub ready: ReadyTasks,
    /// Its network's gateways, which show the address families to publish in.
    pub gateways: Vec<IpAddr>,
    /// Whether a client's address alone chooses the backend of these ports.
    pub is_sticky: bool,
    /// See [`model::Service::port_networks`].
    pub port_networks: Vec<Vni>,
    /// Set if it belongs to Docker Swarm.
    pub swarm: Option<SwarmService>,
}

/// A service's virtual IP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Vip {
    /// The MAC address in ARP and neighbour replies. It is the same on all hosts.
    pub mac: MacAddr,
    /// One address per family, IPv4 first.
    pub ips: Vec<IpAddr>,
    /// How it chooses its backends.
    pub balancing: Balancing,
}

/// A container that a published port leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Backend {
    /// The address under which the host reaches the container.
    pub ip: IpAddr,
    /// What the host translates to: a container's own address, or one that stands for a task's service.
    pub via: IpAddr,
    /// The container's port, or the first of its range. A service's tasks may differ during an update.
    pub port: u16,
    /// Whether it keeps the connections that it has, but gets no new ones.
    pub draining: bool,
}

/// The host's own port in a network, for egress and published ports.
#[derive(Clone, Debug, PartialEq)]
pub struct Router {
    /// The network, if it needs a router here.
    pub needed_by: Option<Network>,
    /// The subnets that the host must not route, and reaches under aliases instead.
    pub aliased: Vec<IpNetwork>,
    /// Describes a LAN of the host that overlaps a subnet which the host would otherwise route.
    pub conflict: Option<String>,
    /// Its port, if it exists.
    pub port: Option<ContainerPort>,
}

impl Port {
    /// Whether the port's policies apply to everything that its container sends to the outside.
    pub fn governs_outside(&self) -> bool {
        if self.port.labels.foreign_networks().next().is_some() {
            self.policies
                .container_wide
                .contains(&PolicyDirection::Egress)
        } else {
            self.port.bridge.is_some()
        }
    }
}

impl Vip {
    pub(super) fn at(network: &Network, offset: u32, balancing: Balancing) -> Vip {
        Vip {
            balancing,
            mac: network.mac_at(offset),
            ips: network.address_at(offset),
        }
    }
}

impl Router {
    /// The port, if the router is needed and has its aliases.
    pub fn ready_port(&self) -> Option<&ContainerPort> {
        let port = self.needed_by.as_ref().and(self.port.as_ref());
        port.filter(|port| port.aliased_subnets() == self.aliased)
    }
}

/// The health check of an endpoint's service.
pub fn health_check(state: &ClusterState, endpoint: &Endpoint) -> Option<HealthCheck> {
    let name = endpoint.service.as_deref()?;
    match state.network(endpoint.vni)?.is_swarm() {
        // Swarm's services may have tasks in several networks.
        true => state
            .service(name)?
            .swarm
            .as_ref()?
            .check
            .as_deref()
            .cloned(),
        false => state.service_on(endpoint.vni, name)?.check.clone(),
    }
}

impl Inputs<'_> {
    pub(super) fn port(&self, ifindex: u32) -> Option<Port> {
        let port = self.local.port_at(ifindex);
        let port = port.filter(|port| !port.endpoint.router)?;
        let endpoint = &port.endpoint;
        let (mut mappings, mut publish) = (Vec::new(), port.publish.clone());
        if endpoint.service.is_some() {
            let services = self.state.services();
            for service in services
                .filter(|it| it.leads_through(endpoint.vni) && endpoint.is_task_of(&it.name))
            {
                let own = endpoint
                    .task_spec
                    .as_ref()
                    .map_or(&service.publish, |spec| &spec.ports);
                let ports: Vec<Publish> = own.iter().copied().map(Publish::from).collect();
                // A UDP server replies through one interface only, so Docker's ports with the same target
                // have to lead through ours as well.
                let is_shared = |dockers: &&Publish| {
                    ports.iter().any(|ours| {
                        ours.protocol == dockers.protocol && ours.ports().contains(dockers.port)
                    })
                };
                if self.local.router(endpoint.vni).is_some() {
                    publish.extend(port.bridge_udp_ports.iter().filter(is_shared).cloned());
                }
                mappings.extend(ports.into_iter().filter(|_| self.is_published(service)));
            }
        }
        let aliases = self.route_to(endpoint.vni);
        let host_ips = port
            .routable_ips()
            .filter_map(|ip| Some(SubnetAlias::apply(aliases?, ip)));
        let served = mappings
            .iter()
            .chain(&publish)
            .map(|it| (it.protocol, it.ports()));
        let is_internal = |port: &ContainerPort| {
            let network = self.state.network(port.endpoint.vni);
            network.is_some_and(|network| network.internal)
        };
        let siblings = || self.local.find(&Lookup::Netns(port.local.netns.clone()));
        let others = siblings().map(|it| it.endpoint.vni);
        let mut networks = vec![endpoint.vni];
        networks.extend(others.filter(|vni| *vni != endpoint.vni));
        let policies = PortPolicies::derive(self.state, port);
        let of_task = endpoint.task_spec.iter().flat_map(|spec| &spec.ports);
        let elsewhere = of_task
            .map(|port| Publish::from(*port))
            .chain(siblings().flat_map(|sibling| sibling.publish.clone()))
            .map(|publish| (publish.protocol, publish.ports()));
        let published = BTreeSet::from_iter(served.clone().chain(elsewhere));
        // With Docker, users don't choose the network that carries a port or the default route. A task has an address in
        // Docker's ingress network from its start, while its ports may be known later here than on other hosts.
        let may_carry_ports = !published.is_empty() || port.mesh_ip.is_some();
        let mut other_networks = Vec::new();
        for sibling in siblings().filter(|it| port.docker.is_some() && it.ifindex() != ifindex) {
            for mut other in PortPolicies::derive(self.state, sibling).for_outside {
                let applies = if other.direction == PolicyDirection::Ingress {
                    may_carry_ports
                } else {
                    other.resolver = Some(sibling.ifindex());
                    !policies.for_outside.iter().any(|own| own.is_like(&other))
                };
                other_networks.extend(applies.then_some(other));
            }
        }
        // The check of one of Swarm's tasks begins afresh each time that Swarm takes the task for ready.
        let may_get_ready = !endpoint.unready
            || port.awaits_check
            || !self
                .state
                .network(endpoint.vni)
                .is_some_and(Network::has_external_readiness);
        Some(Port {
            port: port.clone(),
            check: health_check(self.state, endpoint).filter(|_| may_get_ready),
            served: served.collect(),
            published,
            publish,
            host_ips: host_ips.collect(),
            networks,
            is_internal: is_internal(port),
            is_isolated: siblings().all(is_internal),
            filtered_mesh_ip: port
                .mesh_ip
                .filter(|_| self.state.ingress(endpoint.vni) == Some(Ingress::Overlay)),
            siblings: siblings().map(ContainerPort::ifindex).collect(),
            policies,
            other_networks,
        })
    }

    pub(super) fn service(&self, name: &str) -> Option<Service> {
        let service = self.state.service(name)?;
        let network = self.state.network(service.vni);
        let vip = |(network, offset)| Vip::at(network, offset, service.effective_balancing());
        let aliases = self.route_to(service.vni);
        let is_published = self.is_published(service);
        let mut swarm = service.swarm.clone();
        let (mut ports, mut backends, mut ready) = (Vec::new(), Vec::new(), ReadyTasks::new());
        if service.has_ports() && (is_published || aliases.is_some()) {
            for part in self.published_ports(service, is_published) {
                if let Some((swarm, bind)) = swarm.as_mut().zip(part.bind) {
                    swarm.bind.insert(part.port.host_port, bind);
                }
                ports.push(part.port);
                backends.push(part.backends);
                ready.extend(part.ready);
            }
        }
        if let Some(swarm) = swarm.as_mut().filter(|_| !is_published) {
            // The ports are Docker's again. Those connections that we have translated go on.
            swarm.bind.clear();
            backends
                .iter_mut()
                .flatten()
                .for_each(|it| it.draining = true);
        }
        Some(Service {
            vni: service.vni,
            vip: network.zip(service.vip).map(vip),
            ports,
            backends,
            ready,
            gateways: network.into_iter().flat_map(Network::gateways).collect(),
            port_networks: service.port_networks().collect(),
            is_sticky: service.balancing.sticky,
            swarm,
        })
    }

    /// Whether this host takes new connections to ports of a service.
    fn is_published(&self, service: &model::Service) -> bool {
        let is_ours = || {
            self.is_swarm_node
                && !self.is_released(service.vni)
                && self.state.ingress(service.vni) == Some(Ingress::Overlay)
        };
        service.has_ports() && (service.swarm.is_none() || is_ours())
    }

    fn is_released(&self, vni: Vni) -> bool {
        let ids = self.state.network(vni).and_then(Network::swarm_ids);
        ids.is_some_and(|(_, id)| self.released.contains(id))
    }

    pub(super) fn router(&self, vni: Vni) -> Option<Router> {
        let is_needed = |network: &&Network| {
            let has_egress = why_no_router(network).is_none()
                && (self.local.find(&Lookup::Containers(vni)).next().is_some()
                    || self
                        .connect
                        .iter()
                        .any(|name| is_same_name(name, &network.name)));
            // A router outlasts a switch to Docker's ingress and the removal of ports, for the connections that it carries.
            let is_kept = self.is_swarm_node && self.local.router(vni).is_some();
            let mut services = self.state.services().filter(|it| it.leads_through(vni));
            has_egress
                || services.any(|it| self.is_published(it) || is_kept && it.has_ports())
                || is_kept && self.task_ports(vni).is_some()
        };
        let network = self.state.network(vni).filter(is_needed);
        let network = network.filter(|_| !self.is_released(vni));
        let port = self.local.router(vni).cloned();
        (network.is_some() || port.is_some()).then(|| Router {
            aliased: network
                .map(|network| self.aliased(network))
                .unwrap_or_default(),
            conflict: network.and_then(|network| self.conflict(network)),
            needed_by: network.cloned(),
            port,
        })
    }

    /// The aliases with which the host reaches a network. `None` if packets to the network's addresses
    /// would go elsewhere, because it is internal or its aliases aren't in place.
    pub(super) fn route_to(&self, vni: Vni) -> Option<&[SubnetAlias]> {
        let network = self
            .state
            .network(vni)
            .filter(|network| !network.internal)?;
        let router = self.local.router(vni);
        let aliases = router.map_or(&[][..], |router| &router.subnet_aliases);
        let subnets = aliases.iter().map(|entry| entry.subnet);
        subnets.eq(self.aliased(network)).then_some(aliases)
    }

    /// See [`Router::aliased`]. Swarm's subnet may be in use anywhere behind the default route.
    fn aliased(&self, network: &Network) -> Vec<IpNetwork> {
        let in_lans = network
            .routed_subnets()
            .filter(|subnet| self.lan_in(*subnet).is_some());
        network.swarm_subnet().into_iter().chain(in_lans).collect()
    }

    fn lan_in(&self, subnet: IpNetwork) -> Option<&(IpNetwork, String)> {
        self.lans.iter().find(|(lan, _)| overlap(*lan, subnet))
    }

    /// See [`Router::conflict`].
    fn conflict(&self, network: &Network) -> Option<String> {
        network.routed_subnets().find_map(|subnet| {
            let (lan, interface) = self.lan_in(subnet)?;
            Some(format!(
                "network '{}' has {subnet}, which overlaps this host's network {lan} (dev \
                 {interface}): its containers can't reach that LAN, and the host can't reach them \
                 at their own addresses; if you need either, create the network with another \
                 --subnet",
                network.name
            ))
        })
    }
}

/// The policies of a network, if it has any.
pub fn policies(state: &ClusterState, vni: Vni) -> Option<NetPolicies> {
    let policies = state.policies().filter(|policy| policy.vni == vni);
    let all = NetPolicies {
        policies: policies.cloned().collect(),
        default: state.default_action(vni),
    };
    (!all.is_empty()).then_some(all)
}

/// The floating addresses of a network, in both families, if it has any.
pub fn floating(state: &ClusterState, vni: Vni) -> Option<Vec<IpAddr>> {
    let (network, offsets) = (state.network(vni)?, state.floating_offsets(vni));
    let ips = Vec::from_iter(offsets.flat_map(|offset| network.address_at(offset)));
    (!ips.is_empty()).then_some(ips)
}
