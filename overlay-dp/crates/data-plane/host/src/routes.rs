//! The host's routes, to keep overlay subnets clear of them.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteMetric, RouteNextHop,
    RouteNextHopAttribute, RouteType, RouteVia,
};

use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::rule::{RuleAction, RuleFlags, RuleMessage};

use crate::addresses::address;
use crate::dump::dump;
use crate::{Error, InterfaceNames, Netlink, Result, routing_rules};

/// Routes with shorter prefixes than this count as default routes, such as the halves and quarters
/// of the address space that a VPN sets.
const WIDE_V4: u8 = 8;
/// The same for IPv6.
const WIDE_V6: u8 = 16;

/// What a host routes, without default routes and their equivalents.
#[derive(Debug, Default)]
pub struct HostRoutes {
    /// The main table's unicast routes, as destinations and interfaces. A route over several
    /// interfaces appears once for each.
    pub main: Vec<(IpNetwork, String)>,
    /// The destinations of all tables, and of rules that lead to another table than main.
    pub all: Vec<IpNetwork>,
}

impl Netlink {
    /// Reads the routes, except those over interfaces whose names start with `except`.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn host_routes(&self, except: &str) -> Result<HostRoutes> {
        let mut names = InterfaceNames::new()?;
        let (mut main, mut all) = (Vec::new(), Vec::new());
        for route in &self.route_messages().await? {
            let is_routed = matches!(route.header.kind, RouteType::Unicast | RouteType::Local);
            let Some(to) = destination(route).filter(|to| is_routed && !is_wide(*to)) else {
                continue;
            };
            let mut is_excepted = false;
            for index in interfaces(route) {
                match names.get(index)? {
                    Some(name) if name.starts_with(except) => is_excepted = true,
                    Some(name) => main.extend(main_unicast(route).map(|to| (to, name.to_owned()))),
                    None => {}
                }
            }
            all.extend((!is_excepted).then_some(to));
        }
        for ipv6 in [false, true] {
            let rules = self.rules(ipv6).await?;
            all.extend(rules.iter().filter_map(diverted));
        }
        all.retain(|prefix| !is_wide(*prefix));
        all.sort_unstable();
        all.dedup();
        Ok(HostRoutes { main, all })
    }

    /// The subnets of this host's addresses, with their interfaces.
    ///
    /// # Errors
    /// Returns an error if the kernel can't be queried.
    pub async fn lans(&self) -> Result<Vec<(IpNetwork, String)>> {
        let mut names = InterfaceNames::new()?;
        let addresses = self.address_messages().await?;
        let lan = |message: &AddressMessage| {
            let ip = address(message)?;
            let prefix = message.header.prefix_len;
            let alone = if ip.is_ipv4() { 32 } else { 128 };
            let network = IpNetwork::new(ip, prefix).ok().filter(|_| prefix < alone)?;
            let network = IpNetwork::new(network.network(), prefix).ok()?;
            Some((network, names.get(message.header.index).ok()??.to_owned()))
        };
        Ok(addresses.iter().filter_map(lan).collect())
    }

    /// All routes, of both address families.
    pub(crate) async fn route_messages(&self) -> Result<Vec<RouteMessage>> {
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let found = dump(|| self.handle.route().dump().match_family(family).execute()).await;
            routes.extend(found.map_err(|e| Error::netlink("list the routes", e))?);
        }
        Ok(routes)
    }

    /// Removes the main table's routes that lead to any address in `to`, default routes included,
    /// over interfaces whose names start with `begin`. Returns what it has removed.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub async fn remove_routes(
        &self,
        begin: &str,
        to: &[IpAddr],
    ) -> Result<Vec<(IpNetwork, String)>> {
        let links = self.links().await?.into_iter();
        let ours = links.filter(|link| link.name.starts_with(begin));
        let names: HashMap<u32, String> = ours.map(|link| (link.index, link.name)).collect();
        let mut removed = Vec::new();
        if names.is_empty() {
            return Ok(removed);
        }
        for route in self.route_messages().await? {
            let destination =
                main_unicast(&route).filter(|it| to.iter().any(|ip| it.contains(*ip)));
            let name = interfaces(&route).find_map(|index| names.get(&index).cloned());
            if let Some((destination, name)) = destination.zip(name) {
                let done = self.handle.route().del(route).execute().await;
                done.map_err(|e| Error::netlink(format!("delete the route to {destination}"), e))?;
                removed.push((destination, name));
            }
        }
        Ok(removed)
    }
}

/// Starts a route to a subnet of either address family.
pub(crate) fn route_to(subnet: IpNetwork) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(subnet.network(), subnet.prefix())
}

/// Starts a default route through a gateway of either address family.
pub(crate) fn default_route_via(gateway: IpAddr) -> RouteMessageBuilder<IpAddr> {
    RouteMessageBuilder::<IpAddr>::new_static().gateway(gateway)
}

/// The family of IPv6, or else of IPv4, in a message's header.
pub(crate) fn address_family(is_ipv6: bool) -> AddressFamily {
    if is_ipv6 {
        AddressFamily::Inet6
    } else {
        AddressFamily::Inet
    }
}

/// Whether a route is a default route, or a part of one.
pub(crate) fn is_wide(route: IpNetwork) -> bool {
    route.prefix() < if route.is_ipv4() { WIDE_V4 } else { WIDE_V6 }
}

/// The destination, if this is a unicast route of the main table.
pub(crate) fn main_unicast(route: &RouteMessage) -> Option<IpNetwork> {
    // The header has a placeholder for tables above 255, so it never says main by mistake.
    let header = &route.header;
    let wanted = header.kind == RouteType::Unicast && header.table == RouteHeader::RT_TABLE_MAIN;
    destination(route).filter(|_| wanted)
}

pub(crate) fn destination(route: &RouteMessage) -> Option<IpNetwork> {
    let address = find_attribute!(route.attributes, RouteAttribute::Destination(to) => to);
    let destination = match (address, route.header.address_family) {
        (Some(address), _) => ip(address)?,
        // A default route has no destination attribute.
        (None, AddressFamily::Inet) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        (None, AddressFamily::Inet6) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        (None, _) => return None,
    };
    IpNetwork::new(destination, route.header.destination_prefix_length).ok()
}

/// The gateway among the attributes of a route, or of one of its next hops.
pub(crate) fn gateway(attributes: &[RouteAttribute]) -> Option<IpAddr> {
    attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => ip(address),
        // An IPv4 route with an IPv6 gateway.
        RouteAttribute::Via(via) => via_ip(via),
        _ => None,
    })
}

/// The gateway of one of a route's several next hops.
pub(crate) fn gateway_of_hop(hop: &RouteNextHop) -> Option<IpAddr> {
    hop.attributes.iter().find_map(|attribute| match attribute {
        RouteNextHopAttribute::Gateway(address) => ip(address),
        RouteNextHopAttribute::Via(via) => via_ip(via),
        _ => None,
    })
}

fn via_ip(via: &RouteVia) -> Option<IpAddr> {
    match via {
        RouteVia::Inet6(ip) => Some(IpAddr::V6(*ip)),
        RouteVia::Inet(ip) => Some(IpAddr::V4(*ip)),
        _ => None,
    }
}

/// The route's MTU in bytes, if it has one.
pub(crate) fn mtu(route: &RouteMessage) -> Option<u32> {
    let metrics = find_attribute!(route.attributes, RouteAttribute::Metrics(metrics) => metrics)?;
    find_attribute!(metrics, RouteMetric::Mtu(mtu) => *mtu).filter(|mtu| *mtu > 0)
}

/// The destination that a rule sends to another table than main, if it names one.
fn diverted(rule: &RuleMessage) -> Option<IpNetwork> {
    let header = &rule.header;
    let diverts = header.action == RuleAction::ToTable
        && header.table != RouteHeader::RT_TABLE_MAIN
        && !header.flags.contains(RuleFlags::Invert);
    routing_rules::destination(rule).filter(|_| diverts)
}

pub(crate) fn interfaces(route: &RouteMessage) -> impl Iterator<Item = u32> {
    route
        .attributes
        .iter()
        .flat_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => vec![*index],
            RouteAttribute::MultiPath(hops) => hops.iter().map(|hop| hop.interface_index).collect(),
            _ => Vec::new(),
        })
}

pub(crate) fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::model::overlap;

    use super::*;

    #[test]
    fn a_vpns_routes_are_default_routes() {
        for wide in ["0.0.0.0/1", "128.0.0.0/1", "64.0.0.0/2", "::/1", "fc00::/7"] {
            assert!(is_wide(wide.parse().unwrap()), "{wide}");
        }
        for narrow in ["10.0.0.0/8", "192.168.0.0/16", "fd00:1::/32"] {
            assert!(!is_wide(narrow.parse().unwrap()), "{narrow}");
        }
    }

    #[test]
    fn overlap_is_containment_either_way() {
        let net = |text: &str| text.parse::<IpNetwork>().unwrap();
        for (a, b, expected) in [
            ("10.0.0.0/24", "10.0.0.0/24", true),
            ("10.0.0.0/8", "10.1.2.0/24", true),
            ("10.1.2.0/24", "10.0.0.0/8", true),
            ("10.0.0.0/24", "10.0.1.0/24", false),
            ("10.0.0.7/24", "10.0.0.128/25", true),
            ("fd00::/64", "10.0.0.0/8", false),
            ("fd00::/48", "fd00:0:0:1::/64", true),
        ] {
            assert_eq!(overlap(net(a), net(b)), expected, "{a} {b}");
        }
    }
}
