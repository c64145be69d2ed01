//! Compares the ports' interfaces and announced endpoints with their records, and restores them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_api::findings::Code;
use overlay_cluster::Cluster;
use overlay_core::cluster_state::ClusterState;
use overlay_core::leases::Surplus;
use overlay_core::model::{Endpoint, SubnetAlias, Vni};
use overlay_dataplane::Datapath;
use overlay_host::{LinkInfo, Netlink, Routed};

use super::{Attacher, Ports};
use crate::host_firewall::inspect::forwards_ipv4;
use crate::ifnames::PORT_PREFIX;
use crate::local::{ContainerPort, gateways_for, open_netns, with_prefixes};
use crate::report::{Report, log_repair, network_name};

/// Checks a snapshot of the ports on another thread.
pub struct Inspector {
    ports: Vec<ContainerPort>,
    attacher: Arc<Attacher>,
    uplink_uses_xdp: bool,
    ports_use_xdp: bool,
}

impl Ports {
    /// Takes the snapshot for a check.
    pub fn inspector(&self, datapath: &Datapath) -> Inspector {
        Inspector {
            ports: self.store.ports().cloned().collect(),
            attacher: Arc::clone(&self.attacher),
            uplink_uses_xdp: datapath.uplink_uses_xdp(),
            ports_use_xdp: datapath.ports_use_xdp(),
        }
    }

    /// Announces exactly the endpoints that are here.
    pub fn announce_all(&self) {
        let cluster = &self.attacher.cluster;
        let mut announced = announced(cluster);
        for ContainerPort { endpoint, .. } in self.store.ports() {
            announced.remove(&(endpoint.vni, endpoint.name.clone()));
        }
        for (vni, name) in announced.keys() {
            cluster.withdraw(*vni, name);
        }
        for ContainerPort { endpoint, .. } in self.store.ports() {
            log_repair(&endpoint.name, cluster.publish(endpoint.clone()));
        }
    }

    /// Restores the parts of a port that are on the host: its host end, and all of a router.
    /// Returns whether anything was wrong. A container's own end is its user's business.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn restore_on_host(&self, port: &ContainerPort) -> Result<bool> {
        let Attacher { host, cluster, .. } = &*self.attacher;
        let Some(link) = host.link_by_index(port.ifindex()).await? else {
            return Ok(false);
        };
        if !link.up {
            host.set_up(&link.name).await?;
        }
        if port.endpoint.router && !is_routing(host, cluster, port).await? {
            self.attacher.restore(port).await?;
            return Ok(true);
        }
        Ok(!link.up)
    }
}

impl Attacher {
    /// Restores the interfaces of these ports, and deletes leftover
    /// interfaces. Errors are logged. Blocks the thread while it works in containers.
    pub async fn repair(&self, ports: &[ContainerPort]) {
        log_repair("leftover interfaces", self.remove_orphans().await);
        for port in ports {
            log_repair(&port.endpoint.name, self.restore(port).await);
        }
    }

    /// Deletes our interfaces that look like ports but belong to none.
    pub(super) async fn remove_orphans(&self) -> Result<()> {
        // A socket serves one dump at a time.
        let host = Netlink::new()?;
        for name in self.orphans(&host).await? {
            tracing::info!(port = %name, "removing a port without a container");
            if !self.names.is_used(&name) {
                host.delete_owned(&name, &self.owner).await?;
            }
        }
        Ok(())
    }

    async fn orphans(&self, host: &Netlink) -> Result<Vec<String>> {
        let links = host.links_owned_by(&self.owner).await?.into_iter();
        let is_orphan = |name: &String| name.starts_with(PORT_PREFIX) && !self.names.is_used(name);
        Ok(links.map(|link| link.name).filter(is_orphan).collect())
    }
}

/// Reports containers that rely on Docker's bridge for egress, while the host only forwards our own interfaces' traffic.
fn check_forwarding(ports: &[ContainerPort], report: &mut Report) -> Result<()> {
    if let Some(bridge) = ports.iter().find_map(|port| port.bridge.as_ref())
        && !forwards_ipv4()?
    {
        let problem = "its containers don't reach the outside: set net.ipv4.ip_forward to 1, \
                       also in /etc/sysctl.d";
        report.add(Code::NoEgress, &bridge.ifname, problem);
    }
    Ok(())
}

impl Inspector {
    /// Runs the check, given the host's interfaces by ifindex. Returns the ports whose interfaces
    /// need to be restored.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn check(
        self,
        host: &Netlink,
        links: &HashMap<u32, LinkInfo>,
        report: &mut Report,
    ) -> Result<Vec<ContainerPort>> {
        self.check_leases(report);
        self.check_announcements(report);
        check_forwarding(&self.ports, report)?;
        self.attacher.configs.check(&self.ports, report);
        if let Some(range) = self.attacher.pod_range.get() {
            for problem in range.problems() {
                report.add(Code::OptionIneffective, "pod subnet", problem);
            }
        }
        let (cluster, mut broken) = (&self.attacher.cluster, Vec::new());
        for port in self.ports {
            let link = links.get(&port.ifindex());
            let checked = async {
                check_port(host, &port, link).await?;
                check_routes(host, cluster, &port).await
            };
            if let Err(problem) = checked.await {
                // Docker sets up and dismantles the interface itself. With other runtimes, the
                // namespace may go before the port does.
                let is_transient =
                    port.docker.is_some() || port.open_container(host).await.is_err();
                report.add_with(
                    is_transient,
                    Code::ContainerInterface,
                    &port.endpoint.name,
                    problem.to_string(),
                );
                broken.push(port);
            } else if self.uplink_uses_xdp
                && let Ok(Some(wrong)) =
                    self.attacher.wrong_offload(&port, self.ports_use_xdp).await
            {
                // The agent restores it within moments.
                report.add_with(
                    true,
                    Code::ContainerInterface,
                    &port.endpoint.name,
                    wrong.problem(),
                );
            }
        }
        for name in self.attacher.orphans(host).await? {
            report.add(
                Code::OwnInterface,
                name,
                "a leftover interface of overlay-dp",
            );
        }
        Ok(broken)
    }

    fn check_leases(&self, report: &mut Report) {
        let (cluster, addresses) = (&self.attacher.cluster, &self.attacher.addresses);
        let me = cluster.me().id;
        for port in &self.ports {
            if let Err(fault) = cluster.state(|state| state.check(me, &port.endpoint)) {
                report.add(Code::Lease, &port.endpoint.name, fault.to_string());
            }
        }
        // During a conflict of histories nothing is returned, and that is reported instead.
        let is_blocked = cluster.conflicts().iter().any(|it| it.blocks);
        let unused = addresses.unused().into_iter().filter(|_| !is_blocked);
        // The addresses of stopped containers are returned in the background.
        let is_returning = cluster.control().quorum;
        for Surplus { vni, offsets, macs } in unused {
            let problem =
                format!("leased to this host but unused: {offsets} addresses, {macs} MACs");
            report.add_with(
                is_returning,
                Code::Lease,
                network_name(cluster, vni),
                problem,
            );
        }
        for (vni, offset) in addresses.lost() {
            let problem = format!("address {offset} is in use here, but leased to another host");
            report.add(Code::Lease, network_name(cluster, vni), problem);
        }
    }

    fn check_announcements(&self, report: &mut Report) {
        let mut announced = announced(&self.attacher.cluster);
        for ContainerPort { endpoint, .. } in &self.ports {
            let problem = match announced.remove(&(endpoint.vni, endpoint.name.clone())) {
                Some(other) if other == *endpoint => continue,
                Some(_) => "announced differently to other hosts",
                None => "not announced to other hosts",
            };
            report.add(Code::NotAnnounced, &endpoint.name, problem);
        }
        for (_, name) in announced.keys() {
            report.add(
                Code::NotAnnounced,
                name,
                "announced to other hosts, but not here",
            );
        }
    }
}

/// Checks that a port's interfaces are as they were created. `link` is the interface with the
/// port's ifindex. Link-local addresses are left out, because the kernel manages them.
///
/// # Errors
/// Says what is wrong.
pub async fn check_port(
    host: &Netlink,
    port: &ContainerPort,
    link: Option<&LinkInfo>,
) -> Result<()> {
    let local = &port.local;
    match link.filter(|link| link.name == local.port) {
        Some(link) => ensure!(link.up, "its port {} is down", local.port),
        None => bail!("its port {} is gone", local.port),
    }
    let inside = open_netns(&port.netns)?;
    let its = format!("{} in {}", local.ifname, local.netns);
    let Some(link) = host.container_link(&inside, &local.ifname).await? else {
        bail!("{its} is gone");
    };
    let (mac, mtu) = (port.endpoint.mac, local.mtu);
    let is_peer = link.peer_index == Some(local.port_ifindex);
    ensure!(is_peer, "{its} is a different interface");
    ensure!(link.mac == Some(mac), "{its} has another MAC than {mac}");
    ensure!(link.up, "{its} is down");
    ensure!(
        link.mtu == mtu,
        "{its} has an MTU of {}, not {mtu}",
        link.mtu
    );
    let found = host.container_addresses(&inside, &local.ifname).await?;
    let has = |ip: &IpAddr| found.addrs.iter().any(|(has, _)| has == ip);
    let missing = port.interface_ips().find(|ip| !has(ip));
    missing.map_or(Ok(()), |ip| bail!("{its} lacks {ip}"))
}

/// Checks that a container has its routes. This is no part of [`check_port`], because a runtime's
/// other plugins may move them.
async fn check_routes(host: &Netlink, cluster: &Cluster, port: &ContainerPort) -> Result<()> {
    // The firewall's check looks up the host's routes, of which there may be millions.
    if port.endpoint.router {
        return Ok(());
    }
    let inside = open_netns(&port.netns)?;
    let routes = host.container_routes(&inside).await?;
    let wanted = cluster.state(|state| routes_of(state, port));
    let netns = &port.local.netns;
    match wanted.iter().find(|route| !routes.contains(route)) {
        Some(route) if route.prefix() == 0 => bail!("{netns} has no default route"),
        Some(route) => bail!("{netns} has no route to {route}"),
        None => Ok(()),
    }
}

/// The destinations that a port's namespace needs routes to. A default route may lead through
/// another interface, and Docker decides itself which of its containers get one.
fn routes_of(state: &ClusterState, port: &ContainerPort) -> Vec<IpNetwork> {
    let Some(network) = state.network(port.endpoint.vni) else {
        return Vec::new();
    };
    let mut routes = with_prefixes(network, &port.endpoint);
    if port.docker.is_none() {
        let gateways = gateways_for(network, &port.endpoint).into_iter();
        routes.extend(gateways.map(|gateway| (gateway, 0)));
    }
    let subnet =
        |(ip, prefix)| IpNetwork::new(IpNetwork::new(ip, prefix).ok()?.network(), prefix).ok();
    routes.into_iter().filter_map(subnet).collect()
}

/// Whether a router's interface is up, and has its addresses and routes. Unlike [`check_port`],
/// this takes constant time.
async fn is_routing(host: &Netlink, cluster: &Cluster, router: &ContainerPort) -> Result<bool> {
    let network = router.network(cluster);
    let (Some(network), Some(link)) = (network, host.link(&router.local.ifname).await?) else {
        return Ok(true);
    };
    let own = router.interface_ips().map(|ip| (ip, Routed::Local));
    let others = network
        .gateways()
        .filter(|ip| router.routes_family_of(*ip))
        .map(|ip| SubnetAlias::apply(&router.subnet_aliases, ip));
    for (ip, wanted) in own.chain(others.map(|ip| (ip, Routed::Through(link.index)))) {
        if host.look_up_route(ip, None).await? != wanted {
            return Ok(false);
        }
    }
    Ok(link.up)
}

/// The endpoints that this host has announced, by network and name.
fn announced(cluster: &Cluster) -> BTreeMap<(Vni, String), Endpoint> {
    let (me, networks) = (cluster.me().id, cluster.networks().into_iter());
    let endpoints = networks.flat_map(|network| cluster.endpoints(network.vni));
    let own = endpoints.filter(|(host, _)| *host == me);
    own.map(|(_, it)| ((it.vni, it.name.clone()), it)).collect()
}
