//! All paths to a VTEP: a route may have several next hops (ECMP).
//!
//! The kernel chooses among them by a hash of each flow. Its answer to a route lookup is the choice
//! for one flow only, so this module reads the routes themselves.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use overlay_core::model::MacAddr;
use rtnetlink::packet_route::neighbour::{NeighbourMessage, NeighbourState};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteNextHopFlags, RouteType,
};

use crate::error::{ignore_errnos, unless_errnos};
use crate::nexthop::usable_mac;
use crate::route_lookup::lookup_request;
use crate::routes::{gateway, gateway_of_hop, mtu};
use crate::{Netlink, Result};

/// A path to a VTEP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnderlayPath {
    /// Index of the interface that frames leave through.
    pub ifindex: u32,
    /// IP address of the next hop: a gateway, or the VTEP itself.
    pub gateway_or_dst: IpAddr,
    /// Weight among the route's next hops, from 1.
    pub weight: u16,
    /// The MTU configured on the route, in bytes. Not one that the kernel has learnt from ICMP
    /// errors, which anyone can send, unless the route only refers to a next hop object.
    pub mtu: Option<u32>,
    /// Whether the kernel avoids it, because its link is down.
    pub is_dead: bool,
}

/// What the kernel knows about a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Neighbour {
    /// Its MAC address, which the kernel would send to.
    Usable(MacAddr),
    /// Not resolved yet.
    Unknown,
    /// It did not answer.
    Failed,
}

impl Netlink {
    /// The paths from `src` to `dst`.
    ///
    /// # Errors
    /// Same as [`Netlink::resolve`].
    pub async fn paths(&self, dst: IpAddr, src: IpAddr) -> Result<Vec<UnderlayPath>> {
        if let Some(route) = self.matching_route(dst, src).await {
            let paths = paths_of(&route, dst);
            if route.header.kind == RouteType::Unicast && !paths.is_empty() {
                return Ok(paths);
            }
        }
        // This returns the right error, and also works if a route only refers to a next hop object.
        let hop = self.resolve(dst, src).await?;
        Ok(vec![UnderlayPath {
            ifindex: hop.ifindex,
            gateway_or_dst: hop.gateway_or_dst,
            weight: 1,
            mtu: hop.route_mtu,
            is_dead: false,
        }])
    }

    /// The route as it is in the table, not the kernel's choice for one flow.
    async fn matching_route(&self, dst: IpAddr, src: IpAddr) -> Option<RouteMessage> {
        if dst.is_ipv4() != src.is_ipv4() {
            return None;
        }
        let mut message = lookup_request(dst, Some(src));
        message.header.flags = RouteFlags::FibMatch;
        self.query_route(message).await.ok().flatten()
    }

    /// Asks the kernel about a neighbour.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn neighbour_of(&self, ip: IpAddr, ifindex: u32) -> Result<Neighbour> {
        let request = self.handle.neighbour().lookup(ifindex, ip);
        let found = Box::pin(request.execute()).try_next().await;
        let found = unless_errnos(found, &[libc::ENOENT], format!("look up neighbour {ip}"))?;
        Ok(found
            .flatten()
            .map_or(Neighbour::Unknown, |it| state_of(&it)))
    }

    /// Makes the kernel forget a neighbour's MAC address and resolve it again: the known address
    /// may belong to a dead machine.
    ///
    /// # Errors
    /// Returns an error if there is no such interface.
    pub async fn look_again(&self, ip: IpAddr, ifindex: u32) -> Result<()> {
        let request = self.handle.neighbour().del_neigh(ifindex, ip);
        let deleted = request.execute().await;
        ignore_errnos(deleted, &[libc::ENOENT], format!("forget neighbour {ip}"))?;
        self.keep_fresh(ip, ifindex).await
    }
}

fn state_of(message: &NeighbourMessage) -> Neighbour {
    match usable_mac(message) {
        Some(mac) => Neighbour::Usable(mac),
        None if message.header.state == NeighbourState::Failed => Neighbour::Failed,
        None => Neighbour::Unknown,
    }
}

fn paths_of(route: &RouteMessage, dst: IpAddr) -> Vec<UnderlayPath> {
    let path = |ifindex, gateway: Option<IpAddr>, weight| UnderlayPath {
        ifindex,
        gateway_or_dst: gateway.unwrap_or(dst),
        weight,
        mtu: mtu(route),
        is_dead: false,
    };
    let mut paths = Vec::new();
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => paths.push(path(*index, gateway(&route.attributes), 1)),
            RouteAttribute::MultiPath(hops) => {
                for hop in hops {
                    let gone = RouteNextHopFlags::Dead | RouteNextHopFlags::LinkDown;
                    let weight = u16::from(hop.hops) + 1;
                    paths.push(UnderlayPath {
                        is_dead: hop.flags.intersects(gone),
                        ..path(hop.interface_index, gateway_of_hop(hop), weight)
                    });
                }
            }
            _ => {}
        }
    }
    paths
}
