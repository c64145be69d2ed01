//! Asks the kernel where it would send a packet, as `ip route get` does.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use ipnetwork::IpNetwork;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteType};

use crate::error::errno;
use crate::routes::interfaces;
use crate::{Error, Netlink, Result};

/// The result of a route lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routed {
    /// The destination is an address of this host.
    Local,
    /// The packet leaves through the interface with this index.
    Through(u32),
    /// There is no route, one that drops the packet, or its input interface does not forward.
    Nowhere,
}

impl Netlink {
    /// Looks up the route to `to`: for the host's own packets, or for those that arrive with a
    /// source address on the interface with an index.
    ///
    /// # Errors
    /// Fails if the kernel can't be queried.
    pub async fn look_up_route(&self, to: IpAddr, from: Option<(IpAddr, u32)>) -> Result<Routed> {
        let mut message = lookup_request(to, from.map(|(source, _)| source));
        let input = from.map(|(_, index)| RouteAttribute::Iif(index));
        message.attributes.extend(input);
        match self.query_route(message).await {
            Ok(Some(route)) => Ok(match (route.header.kind, interfaces(&route).next()) {
                (RouteType::Local, _) => Routed::Local,
                (RouteType::Unicast, Some(index)) => Routed::Through(index),
                _ => Routed::Nowhere,
            }),
            // Each kind of route that drops packets has its own error number.
            Err(error) if errno(&error).is_none() => {
                Err(Error::netlink(format!("look up the route to {to}"), error))
            }
            Ok(None) | Err(_) => Ok(Routed::Nowhere),
        }
    }

    /// Sends a [`lookup_request`].
    pub(crate) async fn query_route(
        &self,
        message: RouteMessage,
    ) -> std::result::Result<Option<RouteMessage>, rtnetlink::Error> {
        let request = self.handle.route().lookup(message)?;
        Box::pin(request.execute()).try_next().await
    }
}

/// The request for the route to `to`. The `source` must be of the same address family.
pub(crate) fn lookup_request(to: IpAddr, source: Option<IpAddr>) -> RouteMessage {
    let bits = IpNetwork::from(to).prefix();
    let request = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, bits);
    match source {
        Some(ip) => request.source_prefix(ip, bits).build(),
        None => request.build(),
    }
}
