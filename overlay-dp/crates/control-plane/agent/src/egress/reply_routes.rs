//! Routes inside containers, with which the replies of published ports leave through the network
//! where the port is published.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_api::PortProtocol;
use overlay_cluster::Cluster;
use overlay_core::model::Network;
use overlay_host::{Netlink, Netns, Published, RoutingChanges};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::desired::{Delta, Port};
use crate::local::with_prefixes;

/// How long after a change in a task its routes are checked. A VPN makes several changes in a row.
const SETTLE_TIME: Duration = Duration::from_millis(250);

/// Adds the routes.
pub struct ReplyRoutes {
    cluster: Cluster,
    host: Netlink,
    /// The ports whose container wasn't ready for them, by ifindex.
    failed: BTreeMap<u32, Port>,
    /// What keeps the routes of Swarm's tasks in effect, by ifindex. Docker's ingress needs none, so images don't spare them.
    keepers: BTreeMap<u32, JoinSet<()>>,
}

impl ReplyRoutes {
    /// Starts without any ports.
    pub fn new(cluster: &Cluster, host: &Netlink) -> ReplyRoutes {
        ReplyRoutes {
            cluster: cluster.clone(),
            host: host.clone(),
            failed: BTreeMap::new(),
            keepers: BTreeMap::new(),
        }
    }

    /// Adds the routes that a port needs now. Those that it no longer needs do no harm.
    pub async fn on_port(&mut self, Delta { key, before, after }: &Delta<u32, Port>) {
        let has_failed = self.failed.remove(key).is_some();
        if after.is_none() {
            self.keepers.remove(key);
        }
        let before = before.as_ref().map(|port| &port.served);
        if let Some(port) = after
            && (has_failed || before != Some(&port.served))
        {
            self.add(port).await;
        }
    }

    /// Tries again what has failed.
    pub async fn retry(&mut self) {
        for port in std::mem::take(&mut self.failed).values() {
            self.add(port).await;
        }
    }

    /// Adds a port's routes, unless they exist.
    pub async fn add(&mut self, port: &Port) {
        if !port.served.is_empty()
            && let Err(error) = self.try_add(port).await
        {
            tracing::debug!(container = %port.port.endpoint.name, "routes for its replies: {error:#}");
            self.failed.insert(port.port.ifindex(), port.clone());
        }
    }

    async fn try_add(&mut self, port: &Port) -> Result<()> {
        let inside = port.port.open_container(&self.host).await?;
        let network = port.port.network(&self.cluster);
        let network = network.context("that network no longer exists")?;
        let changes = (!network.is_routed_by_hosts())
            .then(|| RoutingChanges::open(&inside))
            .transpose()?;
        add_routes(&self.host, &inside, &network, port).await?;
        if let Some(changes) = changes {
            let (ifindex, host, port) = (port.port.ifindex(), self.host.clone(), port.clone());
            let keeper = async move {
                loop {
                    changes.wait().await;
                    sleep(SETTLE_TIME).await;
                    if let Err(error) = add_routes(&host, &inside, &network, &port).await {
                        tracing::debug!(container = %port.port.endpoint.name, "routes for its replies: {error:#}");
                    }
                }
            };
            self.keepers.insert(ifindex, JoinSet::from_iter([keeper]));
        }
        Ok(())
    }
}

async fn add_routes(
    host: &Netlink,
    inside: &Netns,
    network: &Network,
    Port { port, served, .. }: &Port,
) -> Result<()> {
    let [tcp_ports, udp_ports] = [PortProtocol::Tcp, PortProtocol::Udp].map(|protocol| {
        let ranges = served.iter().filter(|(of, _)| *of == protocol);
        Vec::from_iter(ranges.map(|(_, range)| range.first..=range.last))
    });
    let published = Published {
        netns: inside,
        ifname: &port.local.ifname,
        addrs: &with_prefixes(network, &port.endpoint),
        gateways: &Vec::from_iter(network.gateways()),
        tcp_ports: &tcp_ports,
        udp_ports: &udp_ports,
        is_exclusive: !network.is_routed_by_hosts(),
    };
    Ok(host.route_answers(&published).await?)
}
