//! Addresses and default routes of interfaces in containers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage};

use crate::routes::route_to;
use crate::routes::{destination, ip};
use crate::{Error, LinkInfo, Netlink, Netns, Result};

/// The state of an interface in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerInterface {
    /// Administratively up.
    pub up: bool,
    /// Its addresses with their prefix lengths.
    pub addrs: Vec<(IpAddr, u8)>,
    /// The gateways of the default routes over it.
    pub gateways: Vec<IpAddr>,
}

impl Netlink {
    /// Reads the state of an interface in a container.
    ///
    /// # Errors
    /// Returns an error if the container or its interface is gone.
    pub async fn container_addresses(
        &self,
        netns: &Netns,
        ifname: &str,
    ) -> Result<ContainerInterface> {
        Netlink::inside(netns, |inside| async move {
            let gone = || Error::NamespaceGone(netns.reference().to_string());
            let link = inside.link(ifname).await?.ok_or_else(gone)?;
            Ok(ContainerInterface {
                up: link.up,
                addrs: inside.addresses_of(link.index).await?,
                gateways: inside.gateways_of(link.index).await?,
            })
        })
        .await
    }

    /// Finds the outer end of a container's veth pair, in the namespace `outside` or else in this one.
    ///
    /// # Errors
    /// Returns an error if a namespace is gone. A missing interface is `None`.
    pub async fn outer_end(
        &self,
        netns: &Netns,
        ifname: &str,
        outside: Option<&Netns>,
    ) -> Result<Option<LinkInfo>> {
        let Some(inner) = self.container_link(netns, ifname).await? else {
            return Ok(None);
        };
        let Some(outside) = outside else {
            return self.peer_of(&inner).await;
        };
        let find = |outside: Netlink| async move { outside.peer_of(&inner).await };
        Netlink::inside(outside, find).await
    }

    /// Finds the port through which a container is attached to a bridge in this namespace.
    ///
    /// # Errors
    /// Returns an error if the container is gone. A missing bridge or port is `None`.
    pub async fn port_on_bridge(&self, netns: &Netns, bridge: &str) -> Result<Option<LinkInfo>> {
        let Some(bridge) = self.link(bridge).await? else {
            return Ok(None);
        };
        let links = Netlink::inside(netns, |inside| async move { inside.links().await });
        for inner in links.await? {
            let outer = self.peer_of(&inner).await?;
            if outer
                .as_ref()
                .is_some_and(|outer| outer.master == Some(bridge.index))
            {
                return Ok(outer);
            }
        }
        Ok(None)
    }

    /// The peer of a veth from another namespace, if that peer is in this one.
    async fn peer_of(&self, inner: &LinkInfo) -> Result<Option<LinkInfo>> {
        let Some(index) = inner.link_netnsid.and(inner.peer_index) else {
            return Ok(None);
        };
        let is_peer = |link: &LinkInfo| link.kind == "veth" && link.peer_index == Some(inner.index);
        Ok(self.link_by_index(index).await?.filter(is_peer))
    }

    /// The destinations in a container's main routing table, over any interface.
    ///
    /// # Errors
    /// Returns an error if the container is gone.
    pub async fn container_routes(&self, netns: &Netns) -> Result<Vec<IpNetwork>> {
        let list = |inside: Netlink| async move { inside.route_messages().await };
        let routes = Netlink::inside(netns, list).await?;
        let main = routes
            .iter()
            .filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN);
        Ok(main.filter_map(destination).collect())
    }

    /// Routes a subnet through a gateway in a container, in place of any route with that metric.
    ///
    /// # Errors
    /// Returns an error if the container is gone, or if the kernel refuses.
    pub async fn set_container_route(
        &self,
        netns: &Netns,
        to: IpNetwork,
        gateway: IpAddr,
        metric: u32,
    ) -> Result<()> {
        let action = format!("add the route to {to} through {gateway}");
        let route = route_to(to).gateway(gateway).priority(metric).build();
        Netlink::inside(netns, |inside| async move {
            let added = inside.handle.route().replace(route).execute().await;
            added.map_err(|error| Error::netlink(action, error))
        })
        .await
    }

    /// Deletes a veth pair, and thus the port, by its end in a container. Returns false if there
    /// was none.
    ///
    /// # Errors
    /// Returns an error if the container is gone, or if the kernel refuses.
    pub async fn delete_container_link(&self, netns: &Netns, ifname: &str) -> Result<bool> {
        let delete = |inside: Netlink| async move { inside.delete_link(ifname).await };
        Netlink::inside(netns, delete).await
    }

    pub(crate) async fn addresses_of(&self, index: u32) -> Result<Vec<(IpAddr, u8)>> {
        let mut found = self.address_messages().await?;
        found.retain(|message| message.header.index == index);
        let address = |message: &AddressMessage| {
            let ip = find_attribute!(message.attributes, AddressAttribute::Address(ip) => *ip)?;
            Some((ip, message.header.prefix_len))
        };
        Ok(found.iter().filter_map(address).collect())
    }

    async fn gateways_of(&self, index: u32) -> Result<Vec<IpAddr>> {
        let routes = self.route_messages().await?;
        let gateways = routes.iter().filter_map(|route| gateway(route, index));
        Ok(gateways.collect())
    }
}

/// The gateway, if this is a default route over the interface.
fn gateway(route: &RouteMessage, index: u32) -> Option<IpAddr> {
    let is_over_interface = route.attributes.contains(&RouteAttribute::Oif(index));
    if route.header.destination_prefix_length != 0 || !is_over_interface {
        return None;
    }
    find_attribute!(route.attributes, RouteAttribute::Gateway(via) => via).and_then(ip)
}
