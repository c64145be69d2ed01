//! Lists and removes the addresses and routes on our interfaces, whichever program has added them.

use std::fmt;
use std::net::IpAddr;

use futures_util::{TryStreamExt, future};
use ipnetwork::IpNetwork;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};

use crate::addresses::address;
use crate::dump::dump;
use crate::error::{ignore_errnos, unless_errnos};
use crate::routes::{destination, ip};
use crate::{Error, InterfaceNames, Netlink, Result};

/// Name prefixes of our interfaces that stay on the host.
const PREFIXES: [&str; 3] = ["ovl-", "ovp-", "ovr-"];

/// An address, or a route in the main table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpConfig {
    /// An address of the interface.
    Address(IpAddr),
    /// A route through the interface. Those that the kernel derives from addresses are left out.
    Route {
        /// Its destination.
        to: IpNetwork,
        /// Its gateway, if it has one.
        via: Option<IpAddr>,
        /// Whether it is marked as coming from DHCP or a router advertisement.
        is_autoconfigured: bool,
    },
}

impl fmt::Display for IpConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IpConfig::Address(ip) => write!(f, "the address {ip}"),
            IpConfig::Route { to, .. } => write!(f, "the route to {to}"),
        }
    }
}

/// An [`IpConfig`] on an interface.
#[derive(Clone, Debug)]
pub struct ConfigEntry {
    /// The interface's index.
    pub ifindex: u32,
    /// The interface's name.
    pub ifname: String,
    /// What the interface has.
    pub config: IpConfig,
    message: Message,
}

/// The kernel's description of an entry, which identifies it for its removal.
#[derive(Clone, Debug)]
enum Message {
    Address(AddressMessage),
    Route(RouteMessage),
}

/// Lists the addresses and then the routes of the interfaces that are named like ours, or `only` of
/// the one with this index. The latter is far faster on a host with many routes.
///
/// # Errors
/// Returns an error if the kernel can't be queried.
pub async fn ip_configs(only: Option<u32>) -> Result<Vec<ConfigEntry>> {
    let (host, mut names, mut all) = (Netlink::filtering()?, InterfaceNames::new()?, Vec::new());
    let mut add = |ifindex, config, message| {
        if only.is_none_or(|only| only == ifindex)
            && let Some(name) = names.get(ifindex)?.filter(|name| is_named_like_ours(name))
        {
            let ifname = name.to_owned();
            all.push(ConfigEntry {
                ifindex,
                ifname,
                config,
                message,
            });
        }
        Ok::<_, Error>(())
    };
    for message in host.address_messages().await? {
        if let Some(ip) = address(&message) {
            add(
                message.header.index,
                IpConfig::Address(ip),
                Message::Address(message),
            )?;
        }
    }
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let request = || {
            // Index 0 stands for all interfaces.
            let routes = host.handle.route().dump().match_family(family);
            let routes = routes.match_oif(only.unwrap_or_default()).execute();
            // A kernel without IPv6 responds with the routes of its other families.
            routes.try_filter(|route| future::ready(route.header.address_family == family))
        };
        let routes = unless_errnos(dump(request).await, &[libc::ENODEV], "list the routes")?;
        for route in routes.into_iter().flatten() {
            if let Some((ifindex, config)) = route_config(&route) {
                add(ifindex, config, Message::Route(route))?;
            }
        }
    }
    Ok(all)
}

impl Netlink {
    /// Removes an address or a route, unless it is gone already. With its last IPv4 address, an
    /// interface loses all its IPv4 routes.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn remove_ip_config(&self, entry: &ConfigEntry) -> Result<()> {
        let removed = match entry.message.clone() {
            Message::Address(mut message) => {
                message.attributes.retain(|attribute| {
                    matches!(
                        attribute,
                        AddressAttribute::Local(_) | AddressAttribute::Address(_)
                    )
                });
                self.handle.address().del(message).execute().await
            }
            Message::Route(route) => self.handle.route().del(route_key(route)).execute().await,
        };
        let gone = [libc::EADDRNOTAVAIL, libc::ESRCH, libc::ENODEV];
        let doing = format!("remove {} from {}", entry.config, entry.ifname);
        ignore_errnos(removed, &gone, doing)
    }
}

/// Whether an interface has the name of one that we keep on the host.
pub(crate) fn is_named_like_ours(name: &str) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// A route as an [`IpConfig`], with the index of its interface. `None` for a route with several next hops.
pub(crate) fn route_config(route: &RouteMessage) -> Option<(u32, IpConfig)> {
    let header = &route.header;
    if header.table != RouteHeader::RT_TABLE_MAIN
        || header.kind != RouteType::Unicast
        || header.protocol == RouteProtocol::Kernel
        || header.flags.contains(RouteFlags::Cloned)
    {
        return None;
    }
    let ifindex = find_attribute!(route.attributes, RouteAttribute::Oif(index) => *index)?;
    let via = find_attribute!(route.attributes, RouteAttribute::Gateway(via) => via).and_then(ip);
    let config = IpConfig::Route {
        to: destination(route)?,
        via,
        is_autoconfigured: matches!(header.protocol, RouteProtocol::Dhcp | RouteProtocol::Ra),
    };
    Some((ifindex, config))
}

/// Reduces a listed route to what identifies it in a request for its deletion.
fn route_key(mut route: RouteMessage) -> RouteMessage {
    use RouteAttribute::{Destination, Gateway, NhId, Oif, Priority, Source, Via};
    // The kernel lists the details of a next hop object, but refuses them beside its id.
    let has_object = find_attribute!(route.attributes, NhId(id) => id).is_some();
    route.header.flags = RouteFlags::empty();
    route.attributes.retain(|attribute| match attribute {
        Destination(_) | Source(_) | Priority(_) | NhId(_) => true,
        Oif(_) | Gateway(_) | Via(_) => !has_object,
        _ => false,
    });
    route
}
