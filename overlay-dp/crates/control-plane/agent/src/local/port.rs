//! The record of a port.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnetwork::IpNetwork;
use overlay_api::{LocalContainer, NetnsSpec, Publish};
use overlay_cluster::Cluster;
use overlay_core::model::{Endpoint, Network, Stack, SubnetAlias};
use overlay_core::policy::Selector;
use overlay_dataplane::tables::PortOptions;
use overlay_host::Error::{NamespaceGone, NoNamespacePath, NoProcess, NotANamespace};
use overlay_host::{Netlink, Netns, NetnsRef};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use super::Labels;

/// A container's attachment on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerPort {
    /// The endpoint, as announced to the cluster.
    pub endpoint: Endpoint,
    /// Its network namespace, as given by the user or runtime.
    pub netns: NetnsSpec,
    /// What only this host knows about it.
    pub local: LocalContainer,
    /// The resolv.conf that was written for it.
    #[serde(default)]
    pub resolv_conf: Option<PathBuf>,
    /// Docker's id of the endpoint, if Docker moves the inner end into the container.
    #[serde(default)]
    pub docker: Option<String>,
    /// Its ports that this host publishes.
    #[serde(default)]
    pub publish: Vec<Publish>,
    /// Whether its runtime binds the published ports on the host, so that the agent must not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runtime_binds_ports: bool,
    /// See [`PortOptions::is_unidentified`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unidentified: bool,
    /// Whether Docker has yet to start the container, so that it gets no connections as a task.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_starting: bool,
    /// Whether it is a task that Swarm takes for ready, but that doesn't pass its service's own check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_check: bool,
    /// Set if Docker provides the container's egress and published ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge: Option<Bridge>,
    /// Its address in Docker's ingress network, if it is a task of Swarm that publishes ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mesh_ip: Option<IpAddr>,
    /// Where this process finds the file that Docker keeps for the container's namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<PathBuf>,
    /// Docker's name for the container, if the endpoint can't have it because it is taken or invalid.
    /// Policies about that name apply all the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_name: Option<String>,
    /// The UDP ports that Docker publishes for it through the gateway bridge.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bridge_udp_ports: Vec<Publish>,
    /// For a router: the subnets that the host reaches under aliases, instead of routing them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subnet_aliases: Vec<SubnetAlias>,
    /// The policies in its labels.
    #[serde(default, skip_serializing_if = "Labels::is_blank")]
    pub labels: Labels,
}

/// A container's interface on Docker's gateway bridge. The network's policies apply to it as well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bridge {
    /// The name of the bridge.
    pub ifname: String,
    /// The container's addresses there.
    pub ips: BridgeIps,
}

/// What is known about a container's addresses on a [`Bridge`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BridgeIps {
    /// It has these.
    Known(Vec<IpAddr>),
    /// Docker hasn't said yet. These addresses belong to other containers.
    NoneOf(Vec<IpAddr>),
}

/// The namespace in which Docker is about to start a container. Before Docker 28, it is created after
/// the container's ports.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// Where this process finds it.
    pub path: PathBuf,
    /// The address and prefix length that it gets in Docker's ingress network.
    pub mesh: Option<IpNetwork>,
}

impl Sandbox {
    /// How often to look for the namespace. Between its creation and the container's start, Docker runs
    /// iptables several times and moves the interfaces.
    pub const POLL_INTERVAL: Duration = Duration::from_millis(5);
    /// How long the namespace may take to appear.
    pub const TIMEOUT: Duration = Duration::from_secs(120);
}

impl ContainerPort {
    /// Whether podman's netavark has attached it.
    pub fn is_netavarks(&self) -> bool {
        self.local
            .attachment
            .as_ref()
            .is_some_and(|attachment| attachment.is_netavarks())
    }

    /// Gives the endpoint the stack that the labels show.
    pub(crate) fn update_stack(&mut self) {
        self.endpoint.stack = if self.is_unidentified {
            Stack::Unknown
        } else {
            Stack::new(self.labels.stack.as_deref())
        };
    }

    /// The settings in the port's map entry that don't come from the endpoint.
    pub fn options(&self) -> PortOptions {
        PortOptions {
            container_name: self.container_name.clone(),
            is_unidentified: self.is_unidentified,
            has_own_policies: self.labels.has_policies(),
            limit: self.local.limit,
            ingress_limit: self.local.ingress_limit,
            floating: self.local.allow_ips.clone(),
            prefixes: self.local.allow_prefixes.clone(),
        }
    }

    /// What the data plane needs to know about it.
    pub fn in_datapath(&self) -> overlay_dataplane::Port<'_> {
        overlay_dataplane::Port {
            name: &self.local.port,
            ifindex: self.ifindex(),
            peer: &self.local.ifname,
            endpoint: &self.endpoint,
            options: self.options(),
        }
    }

    /// The part of [`ContainerPort::local`] that users see.
    pub fn shown(self) -> LocalContainer {
        LocalContainer {
            publish: self.publish,
            ..self.local
        }
    }

    /// Whether a CNI runtime has attached it, as it does with Kubernetes' pods.
    pub fn may_be_pod(&self) -> bool {
        let attachment = self.local.attachment.as_ref();
        attachment.is_some_and(|it| it.owner.starts_with("cni:"))
    }

    /// Whether the container's address on Docker's gateway bridge is yet to be learned.
    pub fn is_joining_bridge(&self) -> bool {
        let ips = self.bridge.as_ref().map(|bridge| &bridge.ips);
        matches!(ips, Some(BridgeIps::NoneOf(_)))
    }

    /// Its network, unless that no longer exists.
    pub(crate) fn network(&self, cluster: &Cluster) -> Option<Network> {
        cluster.state(|state| state.network(self.endpoint.vni).cloned())
    }

    /// The ifindex of the host end, which identifies the port while it exists.
    pub fn ifindex(&self) -> u32 {
        self.local.port_ifindex
    }

    /// Its addresses, except for the link-local one.
    pub fn routable_ips(&self) -> impl Iterator<Item = IpAddr> {
        let ips = self.endpoint.ips.iter().copied();
        ips.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
    }

    /// Whether a router carries the family of one of its network's addresses. In Swarm's networks, it needs no
    /// IPv4 address, and has no IPv6 address on a host that can't have one.
    pub fn routes_family_of(&self, ip: IpAddr) -> bool {
        ip.is_ipv4() || self.routable_ips().any(|own| own.is_ipv6())
    }

    /// The addresses that its interface must have. A router has none in a subnet with an alias.
    pub fn interface_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.routable_ips()
            .filter(|ip| SubnetAlias::apply(&self.subnet_aliases, *ip) == *ip)
    }

    /// The subnets in [`ContainerPort::subnet_aliases`].
    pub fn aliased_subnets(&self) -> Vec<IpNetwork> {
        self.subnet_aliases
            .iter()
            .map(|entry| entry.subnet)
            .collect()
    }

    /// Its addresses on Docker's gateway bridge, as far as they are known.
    pub fn bridge_ips(&self) -> &[IpAddr] {
        match self.bridge.as_ref().map(|bridge| &bridge.ips) {
            Some(BridgeIps::Known(ips)) => ips,
            _ => &[],
        }
    }

    /// Its container's addresses on the gateway bridge and on other drivers' networks.
    pub fn other_ips(&self) -> impl Iterator<Item = IpAddr> {
        let foreign = self
            .labels
            .foreign_networks()
            .flat_map(|network| &network.ips);
        self.bridge_ips().iter().chain(foreign).copied()
    }

    /// How a policy names its container: by its service, if it has one.
    pub fn selector(&self) -> Selector {
        let by_name = || Selector::Container(self.endpoint.name.clone());
        self.endpoint
            .service
            .clone()
            .map_or_else(by_name, Selector::Service)
    }

    /// The address from which the container would connect to a server. `None` if it has no route there.
    ///
    /// # Errors
    /// Fails if the container has ended.
    pub async fn source_for(&self, server: IpAddr) -> anyhow::Result<Option<IpAddr>> {
        // Connecting chooses the route, and sends nothing. A raw socket works even if the container has no free port.
        let to = SocketAddr::new(server, 0);
        let route = || {
            let socket = Socket::new(
                Domain::for_address(to),
                Type::RAW,
                Some(libc::IPPROTO_RAW.into()),
            )?;
            socket.connect(&to.into())?;
            socket.local_addr()
        };
        Ok(self
            .open_container(&Netlink::new()?)
            .await?
            .run(route)?
            .ok()
            .and_then(|source| Some(source.as_socket()?.ip())))
    }

    /// Opens the container's namespace, and checks that the port's interface is in it.
    ///
    /// # Errors
    /// Fails if the container has ended.
    pub async fn open_container(&self, host: &Netlink) -> anyhow::Result<Netns> {
        let LocalContainer { ifname, netns, .. } = &self.local;
        let inside = open_netns(&self.netns)?;
        let link = host.container_link(&inside, ifname).await?;
        anyhow::ensure!(
            link.and_then(|link| link.peer_index) == Some(self.ifindex()),
            "{ifname} in {netns} is not its interface"
        );
        Ok(inside)
    }
}

/// Checks that these ports are valid, and that the network allows published ports if there are any.
pub fn check_may_publish(network: &Network, publish: &[Publish]) -> anyhow::Result<()> {
    anyhow::ensure!(
        publish.is_empty() || !network.internal,
        "'{}' is an internal network: no ports can be published on it",
        network.name
    );
    publish.iter().try_for_each(Publish::check)?;
    check_reachable(network, publish)?;
    check_ipv6_loopback(publish)
}

/// Checks that traffic to each port's address can reach a container of the network.
fn check_reachable(network: &Network, publish: &[Publish]) -> anyhow::Result<()> {
    for port in publish {
        // `check_ipv6_loopback` decides about `::1`.
        let Some(ip) = port.host_ip.filter(|ip| *ip != Ipv6Addr::LOCALHOST) else {
            continue;
        };
        let is_unicast = !ip.is_multicast() && ip != Ipv4Addr::BROADCAST;
        anyhow::ensure!(
            is_unicast && ip.to_canonical() == ip,
            "{port} can't be published, because no connection arrives at {ip}: use an address of \
             this host, or omit it"
        );
        let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
        anyhow::ensure!(
            network.gateways().any(|it| it.is_ipv4() == ip.is_ipv4()),
            "{port} can't be published, because '{}' has no {family}: omit the address, or use a \
             network with {family}",
            network.name
        );
    }
    Ok(())
}

/// The kernel forwards nothing to or from `::1`. A port there is only accepted next to the same one at 127.0.0.1,
/// where clients of `localhost` go next.
fn check_ipv6_loopback(publish: &[Publish]) -> anyhow::Result<()> {
    let at = |ip: IpAddr| publish.iter().filter(move |it| it.host_ip == Some(ip));
    let served: BTreeSet<&Publish> = at(Ipv4Addr::LOCALHOST.into()).collect();
    for port in at(Ipv6Addr::LOCALHOST.into()) {
        let fallback = Publish {
            host_ip: Some(Ipv4Addr::LOCALHOST.into()),
            ..port.clone()
        };
        anyhow::ensure!(
            served.contains(&fallback),
            "{port} can't be published, because Linux doesn't forward connections to ::1: use {fallback}"
        );
    }
    Ok(())
}

/// Opens a network namespace.
pub fn open_netns(netns: &NetnsSpec) -> overlay_host::Result<Netns> {
    Netns::open(&match netns {
        NetnsSpec::Name(name) => NetnsRef::Name(name.clone()),
        NetnsSpec::Pid(pid) => NetnsRef::Pid(*pid),
        NetnsSpec::Path(path) => NetnsRef::Path(path.clone()),
    })
}

/// Turns the errors that mean that a namespace doesn't exist into `None`.
pub fn unless_gone<T>(result: overlay_host::Result<T>) -> overlay_host::Result<Option<T>> {
    match result {
        Err(NoProcess(_) | NamespaceGone(_) | NoNamespacePath(_) | NotANamespace(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// An endpoint's addresses in its network, with their prefix lengths.
pub fn with_prefixes(network: &Network, endpoint: &Endpoint) -> Vec<(IpAddr, u8)> {
    let with_prefix = |ip: &IpAddr| Some((*ip, network.subnet_of(*ip)?.subnet.prefix()));
    endpoint.ips.iter().filter_map(with_prefix).collect()
}

/// An endpoint's default gateways. A router has none because the host has its own default route,
/// and neither has an endpoint of a network without egress through routers.
pub fn gateways_for(network: &Network, endpoint: &Endpoint) -> Vec<IpAddr> {
    match endpoint.router || why_no_router(network).is_some() {
        true => Vec::new(),
        false => network.gateways().collect(),
    }
}

/// Why hosts have no router in a network for its containers' egress, or to reach them, if so.
pub fn why_no_router(network: &Network) -> Option<&'static str> {
    match (network.internal, !network.is_routed_by_hosts()) {
        (true, _) => Some("it is internal"),
        // Its containers leave through Docker's gateway bridge.
        (_, true) => Some("Swarm assigns its addresses"),
        _ => None,
    }
}
