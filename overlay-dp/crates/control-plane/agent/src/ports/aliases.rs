//! The addresses and routes of a router whose network the host reaches under
//! [aliases](SubnetAlias). The firewall translates the packets.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use overlay_core::model::{Endpoint, Network, SubnetAlias};
use overlay_dataplane::Datapath;

use super::{Attacher, Ports};
use crate::local::{ContainerPort, with_prefixes};

/// The routing table for aliases. In the main table, routing daemons would export them, and programs
/// would mistake 0.0.0.0/24 for the default route.
const TABLE: u32 = libc::RT_TABLE_LOCAL as u32;

impl Ports {
    /// Gives aliases to exactly these subnets of a router. A subnet keeps the alias that it has, because
    /// open connections depend on it.
    ///
    /// # Errors
    /// Returns an error if no alias is free, or if the kernel refuses.
    pub async fn set_aliases(
        &mut self,
        router: &ContainerPort,
        subnets: &[IpNetwork],
        datapath: &Datapath,
    ) -> Result<()> {
        let routers = self
            .store
            .networks()
            .filter_map(|vni| self.store.router(vni));
        let taken = routers.flat_map(|router| &router.subnet_aliases);
        let taken: Vec<IpNetwork> = taken.map(|entry| entry.alias).collect();
        let before = &router.subnet_aliases;
        let choose = |subnet: &IpNetwork| {
            let kept = before.iter().find(|entry| entry.subnet == *subnet).copied();
            kept.or_else(|| SubnetAlias::choose(*subnet, &taken)).with_context(|| {
                format!("too many subnets differ from {subnet} only in their first byte: create the network with another --subnet")
            })
        };
        let port = ContainerPort {
            subnet_aliases: subnets.iter().map(choose).collect::<Result<_>>()?,
            ..router.clone()
        };
        let index = self.attacher.router_index(router).await?;
        for entry in before
            .iter()
            .filter(|entry| !subnets.contains(&entry.subnet))
        {
            self.attacher
                .host
                .remove_link_route(index, entry.alias, TABLE)
                .await?;
        }
        self.update(port.clone(), datapath)?;
        self.attacher.restore(&port).await
    }
}

impl Attacher {
    /// Routes a port's aliases to its interface, and removes its addresses in their subnets.
    pub(super) async fn route_aliases(&self, port: &ContainerPort) -> Result<()> {
        for SubnetAlias { subnet, alias } in &port.subnet_aliases {
            let index = self.router_index(port).await?;
            // This comes first: an interface loses all routes with its last IPv4 address.
            for ip in port.routable_ips().filter(|ip| subnet.contains(*ip)) {
                self.host.remove_address(index, ip, subnet.prefix()).await?;
            }
            self.host.set_link_route(index, *alias, TABLE).await?;
        }
        Ok(())
    }

    async fn router_index(&self, router: &ContainerPort) -> Result<u32> {
        let ifname = &router.local.ifname;
        let link = self.host.link(ifname).await?;
        Ok(link.with_context(|| format!("{ifname} is gone"))?.index)
    }
}

/// The addresses of an endpoint's interface with their prefix lengths, outside the `aliased` subnets.
pub(super) fn interface_addresses(
    network: &Network,
    endpoint: &Endpoint,
    aliased: &[IpNetwork],
) -> Vec<(IpAddr, u8)> {
    let mut addresses = with_prefixes(network, endpoint);
    addresses.retain(|(ip, _)| !aliased.iter().any(|subnet| subnet.contains(*ip)));
    if aliased.iter().any(IpNetwork::is_ipv6) {
        // Neighbour discovery needs IPv6, which is off on a host's interface without any address.
        addresses.push((endpoint.mac.link_local().into(), 64));
    }
    addresses
}
