//! Where an outer frame goes: the route to a VTEP, and the next hop's MAC address.

use std::net::IpAddr;

use overlay_core::model::MacAddr;
use rtnetlink::NeighbourMessageBuilder;
use rtnetlink::packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{RouteMessage, RouteType};

use crate::addresses::address;
use crate::error::errno;
use crate::link::mac;
use crate::paths::Neighbour;
use crate::route_lookup::lookup_request;
use crate::routes::{gateway, interfaces, mtu};
use crate::{Error, Framing, Netlink, Netns, Result};

/// The next hop on the way to a VTEP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// Index of the interface that frames leave through.
    pub ifindex: u32,
    /// IP address of the next hop: a gateway, or the VTEP itself.
    pub gateway_or_dst: IpAddr,
    /// MAC address of that interface, if it has one.
    pub src_mac: Option<MacAddr>,
    /// MAC address of the next hop. `None` while the kernel is resolving it; a
    /// [`HostEvent::Neighbour`](crate::HostEvent) reports the result.
    pub dst_mac: Option<MacAddr>,
    /// The interface's MTU, in bytes.
    pub link_mtu: u32,
    /// The route's MTU in bytes, if one is configured or was discovered for the path.
    pub route_mtu: Option<u32>,
}

impl Netlink {
    /// Asks the kernel for the next hop from `src` to `dst`. If its MAC address is unknown, makes
    /// the kernel resolve it.
    ///
    /// # Errors
    /// Returns [`Error::NoRoute`], [`Error::LocalDestination`], [`Error::NoTunnels`], or
    /// [`Error::NotOurAddress`] for `src`.
    pub async fn resolve(&self, dst: IpAddr, src: IpAddr) -> Result<NextHop> {
        let route = self.route(dst, src).await?;
        match route.header.kind {
            RouteType::Unicast => {}
            RouteType::Local => return Err(Error::LocalDestination(dst)),
            _ => return Err(Error::NoRoute(dst)),
        }
        let ifindex = interfaces(&route).next().ok_or(Error::NoRoute(dst))?;
        let gateway_or_dst = gateway(&route.attributes).unwrap_or(dst);
        let link = self
            .link_by_index(ifindex)
            .await?
            .ok_or(Error::NoRoute(dst))?;
        if link.framing == Framing::Other {
            return Err(Error::NoTunnels {
                vtep: dst,
                interface: link.name,
            });
        }
        let src_mac = link.mac;
        let dst_mac = match self.neighbour_of(gateway_or_dst, ifindex).await? {
            Neighbour::Usable(mac) => Some(mac),
            Neighbour::Unknown | Neighbour::Failed => None,
        };
        if src_mac.is_some() && dst_mac.is_none() {
            self.keep_fresh(gateway_or_dst, ifindex).await?;
        }
        Ok(NextHop {
            ifindex,
            gateway_or_dst,
            src_mac,
            dst_mac,
            link_mtu: link.mtu,
            route_mtu: mtu(&route),
        })
    }

    /// The gateway of the route from `src` to `dst` inside a container, if it has one. Sends nothing.
    ///
    /// # Errors
    /// Returns [`Error::NoRoute`], or [`Error::NotOurAddress`] for `src`.
    pub async fn gateway_inside(netns: &Netns, dst: IpAddr, src: IpAddr) -> Result<Option<IpAddr>> {
        let route = Netlink::inside(netns, |inside| async move { inside.route(dst, src).await });
        Ok(gateway(&route.await?.attributes))
    }

    /// Tells the kernel that a neighbour is in use, as sending a packet to it would: the kernel
    /// resolves an unknown neighbour, probes a stale one, and leaves a reachable one alone. The
    /// data path's frames bypass the kernel's neighbour code, so without this the kernel would
    /// forget the neighbour.
    ///
    /// # Errors
    /// Returns an error if there is no such interface, or if it can't have neighbours of that
    /// address family.
    pub async fn keep_fresh(&self, ip: IpAddr, ifindex: u32) -> Result<()> {
        let neighbour = NeighbourMessageBuilder::new()
            .ifindex(ifindex)
            .destination(ip)
            .state(NeighbourState::empty())
            .flags(NeighbourFlags::Use);
        let used = self.handle.neighbour().replace(neighbour.build()).execute();
        used.await
            .map_err(|e| Error::netlink(format!("look for neighbour {ip}"), e))
    }

    async fn route(&self, dst: IpAddr, src: IpAddr) -> Result<RouteMessage> {
        if dst.is_ipv4() != src.is_ipv4() {
            return Err(Error::NoRoute(dst));
        }
        match self.query_route(lookup_request(dst, Some(src))).await {
            Ok(Some(route)) => Ok(route),
            Ok(None) => Err(Error::NoRoute(dst)),
            // The errno for a source address that isn't ours depends on the kernel version, and is
            // the same as that of a route which rejects packets.
            Err(e) => match errno(&e) {
                Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL) => {
                    if self.has_address(src).await? {
                        Err(Error::NoRoute(dst))
                    } else {
                        Err(Error::NotOurAddress(src))
                    }
                }
                _ => Err(Error::netlink(format!("look up the route to {dst}"), e)),
            },
        }
    }

    async fn has_address(&self, ip: IpAddr) -> Result<bool> {
        let messages = self.address_messages().await?;
        Ok(messages.iter().any(|message| address(message) == Some(ip)))
    }
}

/// The MAC address, if the kernel would use this entry to send.
pub(crate) fn usable_mac(message: &NeighbourMessage) -> Option<MacAddr> {
    let unresolved = NeighbourState::Incomplete | NeighbourState::Failed;
    if message.header.state.difference(unresolved).is_empty() {
        return None;
    }
    mac(find_attribute!(message.attributes, NeighbourAttribute::LinkLayerAddress(bytes) => bytes)?)
}
