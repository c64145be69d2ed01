//! Chooses the uplink when the user doesn't name one.

use std::cmp::Reverse;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteType};

use crate::routes::{destination, interfaces, is_wide, main_unicast};
use crate::uplink::{candidates, is_for_containers};
use crate::{Error, Framing, LinkInfo, Netlink, Result, Routed};

/// Tunnels that look like Ethernet: their packets in turn leave through another interface.
const TUNNELS: [&str; 7] = [
    "tun",
    "vxlan",
    "geneve",
    "gretap",
    "ip6gretap",
    "erspan",
    "ip6erspan",
];

const LEADS_THERE: &str = "it leads to the host given with --join";

/// The chosen interface, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefaultUplink {
    /// Interface name.
    pub name: String,
    /// The reason, worded to follow "because".
    pub why: &'static str,
}

/// A unicast route over one interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Route {
    to: IpNetwork,
    interface: u32,
    /// Whether it is in the main table.
    main: bool,
    /// Whether the route has a gateway.
    routed: bool,
    /// Lower is better.
    metric: u32,
}

impl Netlink {
    /// Chooses the interface that leads to the host at `join`, or else the one with the default route.
    ///
    /// # Errors
    /// Returns an error if no route determines the interface, or if several are equally good.
    pub async fn default_uplink(&self, join: Option<IpAddr>) -> Result<DefaultUplink> {
        let (routes, links) = (self.unicast_routes().await?, self.links().await?);
        if let Some(ip) = join
            && let Routed::Through(index) = self.look_up_route(ip, None).await?
            && let Some(vpn) = vpn_to(ip, index, &routes, &links)
        {
            return Ok(vpn);
        }
        choose(&routes, links, join)
    }

    /// One of the interfaces that are `wanted`, and preferably the one with the widest route.
    pub(crate) async fn any_uplink(
        &self,
        wanted: fn(&LinkInfo) -> bool,
    ) -> Result<Option<LinkInfo>> {
        let routes = self.unicast_routes().await?;
        let rank = |link: &LinkInfo| {
            let own = routes
                .iter()
                .filter(|it| it.main && it.interface == link.index);
            let widest = own.map(|it| (!it.routed, it.to.prefix(), it.metric)).min();
            (!may_be_uplink(link), widest.is_none(), widest)
        };
        let links = self.links().await?.into_iter();
        Ok(links.filter(wanted).min_by_key(rank))
    }

    async fn unicast_routes(&self) -> Result<Vec<Route>> {
        Ok(self.route_messages().await?.iter().flat_map(read).collect())
    }
}

fn read(message: &RouteMessage) -> Vec<Route> {
    let Some(to) = destination(message).filter(|_| message.header.kind == RouteType::Unicast)
    else {
        return Vec::new();
    };
    let has = |wanted: fn(&RouteAttribute) -> bool| message.attributes.iter().any(wanted);
    let routed = has(|a| matches!(a, RouteAttribute::Gateway(_) | RouteAttribute::Via(_)));
    let metric = find_attribute!(message.attributes, RouteAttribute::Priority(metric) => *metric);
    interfaces(message)
        .map(|interface| Route {
            to,
            interface,
            main: main_unicast(message).is_some(),
            routed,
            metric: metric.unwrap_or(0),
        })
        .collect()
}

/// The VPN with this index, which the kernel routes `ip` to, if it alone leads there. It doesn't if
/// it has only taken over the default route, or a subnet that another interface has too.
fn vpn_to(ip: IpAddr, index: u32, routes: &[Route], links: &[LinkInfo]) -> Option<DefaultUplink> {
    let vpn = links.iter().find(|it| it.index == index && it.is_vpn())?;
    let narrow = routes
        .iter()
        .filter(|it| it.to.contains(ip) && !is_wide(it.to));
    let own = narrow.clone().filter(|it| it.interface == index);
    let prefix = own.map(|it| it.to.prefix()).max()?;
    let mut rivals = narrow.filter(|it| it.main && it.to.prefix() >= prefix);
    let is_usable = |index| {
        links
            .iter()
            .any(|it| it.index == index && may_be_uplink(it))
    };
    (!rivals.any(|it| is_usable(it.interface))).then(|| DefaultUplink {
        name: vpn.name.clone(),
        why: LEADS_THERE,
    })
}

/// Ranks the main table's matching routes by carrier, prefix length, IPv4 before IPv6, and metric. Ignores
/// tunnels, such as a VPN's.
fn choose(routes: &[Route], links: Vec<LinkInfo>, join: Option<IpAddr>) -> Result<DefaultUplink> {
    let link = |route: &Route| links.iter().find(|link| link.index == route.interface);
    // PPP is also what L2TP and PPTP use. Such a VPN has a host route to its server.
    let to_server = |it: &Route| it.main && it.routed && it.to == IpNetwork::from(it.to.ip());
    let servers: Vec<u32> = routes
        .iter()
        .filter(|it| to_server(it))
        .map(|it| it.interface)
        .collect();
    let is_vpn =
        |it: &LinkInfo| it.framing == Framing::Line && servers.iter().any(|i| *i != it.index);
    let usable = |route: &&Route| {
        route.main && link(route).is_some_and(|it| may_be_uplink(it) && !is_vpn(it))
    };
    let is_default = |route: &&Route| route.to.prefix() == 0;
    let leads_there = |route: &&Route| match join {
        Some(ip) => route.to.contains(ip),
        None => is_default(route),
    };
    let ways = routes.iter().filter(leads_there).filter(usable);
    let mut best = best(ways, &link);
    let mut why = match join {
        Some(_) => LEADS_THERE,
        None => "it has the default route",
    };
    if best.is_empty() && routes.iter().any(|route| route.main && is_default(&route)) {
        // The VPN's own packets still need a gateway outside the VPN.
        best = self::best(
            routes.iter().filter(|route| route.routed).filter(usable),
            &link,
        );
        why = "the default route is a tunnel that runs over it";
    }
    match &best[..] {
        [one] => Ok(DefaultUplink {
            name: one.name.clone(),
            why,
        }),
        [] => only_one(links),
        several => Err(Error::SeveralUplinks(
            several.iter().map(|link| link.name.clone()).collect(),
        )),
    }
}

/// Without a default route, or before DHCP has set one, there may be only one candidate anyway.
fn only_one(links: Vec<LinkInfo>) -> Result<DefaultUplink> {
    let mut usable = links.iter().filter(|link| may_be_uplink(link));
    match (usable.next(), usable.next()) {
        (Some(one), None) => Ok(DefaultUplink {
            name: one.name.clone(),
            why: "it is the only one",
        }),
        _ => Err(Error::NoDefaultUplink(candidates(links))),
    }
}

/// The interfaces of the best routes, several if these are equally good.
fn best<'a>(
    routes: impl Iterator<Item = &'a Route>,
    link: &impl Fn(&Route) -> Option<&'a LinkInfo>,
) -> Vec<&'a LinkInfo> {
    let rank = |route: &Route, link: &LinkInfo| {
        let narrow = Reverse(route.to.prefix());
        (!link.carrier, narrow, route.to.is_ipv6(), route.metric)
    };
    let mut ranked: Vec<_> = routes
        .filter_map(|route| link(route).map(|link| (rank(route, link), link)))
        .collect();
    let Some(least) = ranked.iter().map(|(rank, _)| *rank).min() else {
        return Vec::new();
    };
    ranked.retain(|(rank, _)| *rank == least);
    let mut links: Vec<&LinkInfo> = ranked.into_iter().map(|(_, link)| link).collect();
    links.sort_by_key(|link| link.index);
    links.dedup_by_key(|link| link.index);
    links
}

fn may_be_uplink(link: &LinkInfo) -> bool {
    let is_wire = matches!(link.framing, Framing::Ethernet | Framing::Line);
    is_wire && !TUNNELS.contains(&link.kind.as_str()) && !is_for_containers(&link.name)
}

#[cfg(test)]
pub(crate) mod tests;
