//! Netlink notifications about links, addresses, routes and neighbours.

use std::future::Future;
use std::net::IpAddr;

use futures_util::{Stream, StreamExt, stream};
use ipnetwork::IpNetwork;
use overlay_core::model::MacAddr;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage};
use rtnetlink::packet_route::route::{RouteFlags, RouteMessage};
use rtnetlink::proto::sys::AsyncSocket;
use tokio::sync::mpsc::{self, Receiver, Sender, error::TrySendError};

use crate::addresses::address;
use crate::interface_config::{is_named_like_ours, route_config};
use crate::nexthop::usable_mac;
use crate::routes::destination;
use crate::shapers::is_shaper;
use crate::{Error, InterfaceNames, LinkInfo, Result};

/// Events queued for the receiver. When there are more, it gets [`HostEvent::Overrun`] instead.
const QUEUE: usize = 1024;
/// Receive buffer of the netlink socket in bytes, if we may set it: enough for the thousands of
/// messages when a routing daemon starts.
const KERNEL_QUEUE: usize = 4 << 20;

const GROUPS: [MulticastGroup; 7] = [
    MulticastGroup::Tc,
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
];

/// A change on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostEvent {
    /// An interface was deleted, or moved to another namespace. A port's disappears with its container.
    LinkGone {
        /// The index it had.
        ifindex: u32,
        /// The name it had.
        name: String,
    },
    /// An interface was added or changed. When one goes down, the kernel removes its routes without
    /// reporting each of them.
    LinkChanged {
        /// Interface index.
        ifindex: u32,
        /// Interface name.
        name: String,
        /// Administratively up.
        up: bool,
        /// Has a carrier.
        carrier: bool,
        /// Its MTU, in bytes.
        mtu: u32,
        /// MAC address; `None` if the interface is not Ethernet.
        mac: Option<MacAddr>,
        /// See [`LinkInfo::link_netnsid`].
        link_netnsid: Option<i32>,
    },
    /// A neighbour was resolved, has changed its MAC address, or was lost.
    Neighbour {
        /// The neighbour's IP address.
        ip: IpAddr,
        /// Index of the interface that it is on.
        ifindex: u32,
        /// The neighbour's MAC address; `None` if it is no longer known.
        mac: Option<MacAddr>,
    },
    /// A route to these addresses was added, changed or deleted.
    Route(IpNetwork),
    /// An address was added to an interface, changed or deleted.
    Address {
        /// Interface index.
        ifindex: u32,
        /// The address.
        ip: IpAddr,
        /// False if it was deleted.
        added: bool,
    },
    /// An interface that is named like ours has got an [`IpConfig`](crate::IpConfig). This follows
    /// the event for the address or route itself.
    Configured {
        /// Interface index.
        ifindex: u32,
    },
    /// An interface has got a [shaper](crate::Netlink::shapers).
    Shaper,
    /// Notifications were lost: read everything again.
    Overrun,
}

/// Subscribes to netlink notifications.
#[derive(Debug)]
pub struct Monitor;

impl Monitor {
    /// Subscribes to the notifications of the calling thread's namespace. Spawn the returned task.
    /// It ends when the receiver is dropped or the socket fails.
    ///
    /// # Errors
    /// Returns an error if the socket can't be opened, or outside a tokio runtime.
    // Returns a task and its receiver, not a `Monitor`.
    #[allow(clippy::new_ret_no_self)]
    pub fn new() -> Result<(
        impl Future<Output = ()> + Send + 'static,
        Receiver<HostEvent>,
    )> {
        let cannot = |e: std::io::Error| Error::kernel("subscribe to netlink events", e);
        tokio::runtime::Handle::try_current().map_err(|e| cannot(std::io::Error::other(e)))?;
        let (connection, handle, messages) =
            rtnetlink::new_multicast_connection(&GROUPS).map_err(cannot)?;
        let socket = connection.socket_ref().socket_ref();
        if rustix::net::sockopt::set_socket_recv_buffer_size_force(socket, KERNEL_QUEUE).is_err() {
            tracing::debug!("can't enlarge the receive buffer for netlink events");
        }
        let (tx, rx) = mpsc::channel(QUEUE);
        let names = InterfaceNames::new()?;
        // The only error is that of the socket, which ends the stream.
        let events = messages
            .flat_map(stream::iter)
            .flat_map(move |(message, _)| {
                let configured = configured(&message, &names);
                stream::iter(event(message).into_iter().chain(configured))
            });
        let task = async move {
            // Dropping the handle would end the connection.
            let _handle = handle;
            tokio::select! {
                _ = connection => {}
                () = forward(events, &tx) => {}
                () = tx.closed() => {}
            }
        };
        Ok((task, rx))
    }
}

/// Forwards events, except those that repeat the last one in the queue. If the queue is full, which
/// may happen when a routing daemon starts, drops events until there is room to report an overrun:
/// they must not pile up in memory.
async fn forward(mut events: impl Stream<Item = HostEvent> + Unpin, tx: &Sender<HostEvent>) {
    let mut last = None;
    while let Some(event) = events.next().await {
        let queued = tx.capacity() < tx.max_capacity();
        if queued && last.as_ref() == Some(&event) {
            continue;
        }
        last = Some(event.clone());
        match tx.try_send(event) {
            Ok(()) => continue,
            Err(TrySendError::Closed(_)) => return,
            Err(TrySendError::Full(_)) => {}
        }
        let permit = loop {
            tokio::select! {
                permit = tx.reserve() => break permit,
                dropped = events.next() => if dropped.is_none() { return },
            }
        };
        match permit {
            Ok(permit) => {
                last = Some(HostEvent::Overrun);
                permit.send(HostEvent::Overrun);
            }
            Err(_) => return,
        }
    }
}

fn event(message: NetlinkMessage<RouteNetlinkMessage>) -> Option<HostEvent> {
    let inner = match message.payload {
        NetlinkPayload::InnerMessage(inner) => inner,
        NetlinkPayload::Overrun(_) => return Some(HostEvent::Overrun),
        _ => return None,
    };
    match inner {
        RouteNetlinkMessage::NewLink(m) => LinkInfo::from_message(&m).map(changed),
        RouteNetlinkMessage::DelLink(m) => {
            LinkInfo::from_message(&m).map(|link| HostEvent::LinkGone {
                ifindex: link.index,
                name: link.name,
            })
        }
        RouteNetlinkMessage::NewQdisc(m) => is_shaper(&m).then_some(HostEvent::Shaper),
        RouteNetlinkMessage::NewNeighbour(m) => neighbour(&m, usable_mac(&m)),
        RouteNetlinkMessage::DelNeighbour(m) => neighbour(&m, None),
        RouteNetlinkMessage::NewRoute(m) | RouteNetlinkMessage::DelRoute(m) => route(&m),
        RouteNetlinkMessage::NewAddress(m) => address_event(&m, true),
        RouteNetlinkMessage::DelAddress(m) => address_event(&m, false),
        _ => None,
    }
}

/// The [`HostEvent::Configured`] for a message, if it has one.
fn configured(
    message: &NetlinkMessage<RouteNetlinkMessage>,
    names: &InterfaceNames,
) -> Option<HostEvent> {
    let ifindex = match &message.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(m)) => m.header.index,
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(m)) => route_config(m)?.0,
        _ => return None,
    };
    let may_be_ours = match names.current(ifindex) {
        Ok(name) => name.is_some_and(|name| is_named_like_ours(&name)),
        Err(_) => true,
    };
    may_be_ours.then_some(HostEvent::Configured { ifindex })
}

fn address_event(message: &AddressMessage, added: bool) -> Option<HostEvent> {
    let (ifindex, ip) = (message.header.index, address(message)?);
    Some(HostEvent::Address { ifindex, ip, added })
}

fn changed(link: LinkInfo) -> HostEvent {
    HostEvent::LinkChanged {
        ifindex: link.index,
        name: link.name,
        up: link.up,
        carrier: link.carrier,
        mtu: link.mtu,
        mac: link.mac,
        link_netnsid: link.link_netnsid,
    }
}

/// `None` for a bridge's FDB entries, which use the same message type.
fn neighbour(message: &NeighbourMessage, mac: Option<MacAddr>) -> Option<HostEvent> {
    let ip = message.attributes.iter().find_map(|a| match a {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })?;
    Some(HostEvent::Neighbour {
        ip,
        ifindex: message.header.ifindex,
        mac,
    })
}

/// `None` for the kernel's cached copies of routes, and for routes that are not for IP packets.
fn route(message: &RouteMessage) -> Option<HostEvent> {
    if message.header.flags.contains(RouteFlags::Cloned) {
        return None;
    }
    destination(message).map(HostEvent::Route)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn neighbour(last: u8) -> HostEvent {
        HostEvent::Neighbour {
            ip: IpAddr::from([10, 0, 0, last]),
            ifindex: 1,
            mac: None,
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_slow_receiver_is_told_of_the_overrun() {
        let (tx, mut rx) = mpsc::channel(2);
        let events = stream::iter((1..=9).map(neighbour)).chain(stream::pending());
        let task = tokio::spawn(async move { forward(events, &tx).await });
        tokio::task::yield_now().await;
        assert_eq!(rx.recv().await, Some(neighbour(1)));
        assert_eq!(rx.recv().await, Some(neighbour(2)));
        assert_eq!(rx.recv().await, Some(HostEvent::Overrun));
        task.abort();
    }

    #[tokio::test(flavor = "current_thread")]
    async fn repeats_are_left_out_while_they_wait() {
        let to = |text: &str| HostEvent::Route(text.parse().unwrap());
        let (route, other) = (to("192.0.2.0/24"), to("0.0.0.0/0"));
        let (tx, mut rx) = mpsc::channel(9);
        let events = [&route, &route, &other, &neighbour(1), &route, &route].map(Clone::clone);
        forward(stream::iter(events.clone()), &tx).await;
        for event in [&route, &other, &neighbour(1), &route] {
            assert_eq!(rx.recv().await.as_ref(), Some(event));
        }
        assert!(rx.is_empty());
        forward(stream::iter([route.clone()]), &tx).await;
        assert_eq!(rx.recv().await, Some(route));
    }
}
