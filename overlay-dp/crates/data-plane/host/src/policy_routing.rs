//! Answers of containers on several networks.
//!
//! Connections that a container opens leave through the gateway of its first network. Its answers
//! must leave through the network that the request came in on: the other networks refuse the
//! address that they come from. So a further network has its own routing table with its gateway,
//! for packets from the container's address there. Routes in the main table other than the default
//! route come first.
//!
//! A UDP server that is bound to any address leaves it to the kernel from which address it answers.
//! On its published ports, this must be the one that was asked.

mod tunnels;

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;
use libc::EEXIST;
use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::route::RouteType;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RulePortRange};
use rtnetlink::{RuleMessageBuilder, RuleNewRequest};

use crate::error::ignore_errnos;
use crate::routes::{address_family, default_route_via, route_to};
use crate::{Error, Netlink, Netns, Result};
pub use tunnels::RoutingChanges;

/// Added to the interface index to get the number of its routing table.
const TABLES: u32 = 4_789_000;
/// The mark of packets that are no replies. They follow the container's VPN, even if they come from a published port.
pub const OWN_FLOW_MARK: u32 = 1 << 28;
/// Rule priority for looking these packets up in the main table, except for its default route.
const OWN_FLOW_DIRECT: u32 = 29_995;
/// Rule priority for the rest of them, while the container's default route is not Docker's.
const OWN_FLOW: u32 = 29_996;
/// Rule priority for the published ports of an [exclusive](Published::is_exclusive) address.
const SERVED: u32 = 29_997;
/// Rule priority for its other ports.
const NOT_SERVED: u32 = 29_998;
/// Rule priority for an address that is [exclusive](Published::is_exclusive) to its interface.
const EXCLUSIVE: u32 = 29_999;
/// Rule priority for looking up the main table's routes, except the default route.
const DIRECT: u32 = 30_000;
/// Rule priority for looking up an interface's own table.
const OWN: u32 = 30_001;
/// Rule priority for UDP servers that are bound to any address.
const UNBOUND: u32 = 30_002;
/// The priority of a rule without effect, at which packets that skip our rules continue.
const END: u32 = 30_003;

/// A container's interface on a network where some of the container's ports are published.
#[derive(Clone, Copy, Debug)]
pub struct Published<'a> {
    /// The container's network namespace.
    pub netns: &'a Netns,
    /// The interface's name there.
    pub ifname: &'a str,
    /// The interface's addresses with their prefix lengths.
    pub addrs: &'a [(IpAddr, u8)],
    /// The network's gateways, at most one per address family.
    pub gateways: &'a [IpAddr],
    /// The container's published TCP ports.
    pub tcp_ports: &'a [RangeInclusive<u16>],
    /// The container's published UDP ports.
    pub udp_ports: &'a [RangeInclusive<u16>],
    /// Whether only replies get a route, and also leave here if another interface is in their destination's
    /// subnet. Docker's own interfaces are in subnets that real clients may be in as well.
    pub is_exclusive: bool,
}

/// The packets that a rule is for.
#[derive(Clone, Copy)]
enum Packets {
    /// All of a family. Default routes of the rule's table don't count.
    All { ipv6: bool },
    /// Those from an address.
    From(IpAddr),
    /// Those of a protocol from an address, and from a range of ports if there is one.
    FromPorts(IpAddr, IpProtocol, Option<RulePortRange>),
    /// What is sent from a range of UDP ports by sockets without an address. They get this one.
    Unbound(RulePortRange, IpAddr),
}

impl Netlink {
    /// Makes the answers of published ports leave through the network where the ports are
    /// published, whatever the container's default route is. If a UDP port is published on several
    /// networks, a server that is bound to any address answers through the first one.
    ///
    /// # Errors
    /// Returns an error if the container or its interface is gone, or if the kernel refuses.
    pub async fn route_answers(&self, published: &Published<'_>) -> Result<()> {
        Netlink::inside(published.netns, |inside| async move {
            let gone = || Error::NamespaceGone(published.netns.reference().to_string());
            let link = inside.link(published.ifname).await?.ok_or_else(gone)?;
            for gateway in published.gateways {
                if let Some(ip) = of_family(published.addrs, *gateway) {
                    let table = TABLES + link.index;
                    if published.is_exclusive {
                        inside.limit_to_replies(table, ip, published).await?;
                    }
                    inside.route_replies(link.index, ip, *gateway).await?;
                    let own = published.addrs.iter().find(|(it, _)| *it == ip);
                    let own = own.and_then(|(_, prefix)| IpNetwork::new(ip, *prefix).ok());
                    if let Some(subnet) = own.filter(|_| published.is_exclusive) {
                        inside.leave_to_main_table(subnet, table).await?;
                        inside.rule(EXCLUSIVE, table, Packets::From(ip)).await?;
                        inside.precede_tunnels(link.index, ip, published).await?;
                        inside.route_own_flows(link.index, ip).await?;
                    }
                    for ports in published.udp_ports.iter().filter_map(rule_ports) {
                        let packets = Packets::Unbound(ports, ip);
                        inside.rule(UNBOUND, table, packets).await?;
                    }
                }
            }
            Ok(())
        })
        .await
    }

    /// Adds a `throw` route. The kernel stores a path's MTU with the route for the source address, so with a copy
    /// of the subnet's route, a UDP server without an address of its own would never learn that MTU.
    async fn leave_to_main_table(&self, subnet: IpNetwork, table: u32) -> Result<()> {
        let route = route_to(subnet).kind(RouteType::Throw);
        let route = route.table_id(table).build();
        let added = self.handle.route().replace(route).execute().await;
        ignore_errnos(added, &[EEXIST], format!("add a route for {subnet}"))
    }

    /// Routes packets from `ip` through this interface and gateway, in a container whose default
    /// route may lead elsewhere.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub(crate) async fn route_replies(
        &self,
        index: u32,
        ip: IpAddr,
        gateway: IpAddr,
    ) -> Result<()> {
        let table = TABLES + index;
        let route = default_route_via(gateway).output_interface(index);
        let route = route.table_id(table).build();
        let added = self.handle.route().replace(route).execute().await;
        let doing = format!("add a route for the answers of {ip}");
        ignore_errnos(added, &[EEXIST], doing)?;
        let ipv6 = ip.is_ipv6();
        self.rule(DIRECT, 254, Packets::All { ipv6 }).await?;
        self.rule(OWN, table, Packets::From(ip)).await
    }

    /// Keeps the container's own connections out of an interface's table. Otherwise a socket that is bound to the
    /// address would bypass a VPN in the container. And when IPv6 finds no route, it chooses a source address and
    /// tries again, so the route for replies would become a default route.
    ///
    /// The table stays in use for the lookups by which the kernel records a path's MTU. They have no port with
    /// IPv4, and no protocol with IPv6.
    async fn limit_to_replies(
        &self,
        table: u32,
        ip: IpAddr,
        published: &Published<'_>,
    ) -> Result<()> {
        for packets in from_published_ports(ip, published) {
            self.rule(SERVED, table, packets).await?;
        }
        let end = self.new_rule(END, 0, RuleAction::Nop);
        Self::add_rule_for(end, Packets::From(ip)).await?;
        let ports = rule_ports(&(1..=u16::MAX)).filter(|_| ip.is_ipv4());
        for protocol in [IpProtocol::Tcp, IpProtocol::Udp] {
            let packets = Packets::FromPorts(ip, protocol, ports);
            Self::add_rule_for(self.skip_rule(NOT_SERVED), packets).await?;
        }
        let direct = self.new_rule(OWN_FLOW_DIRECT, 254, RuleAction::ToTable);
        let direct = with_mark(direct, OWN_FLOW_MARK);
        Self::add_rule_for(direct, Packets::All { ipv6: ip.is_ipv6() }).await
    }

    /// A rule that makes packets skip the rest of ours.
    fn skip_rule(&self, priority: u32) -> RuleNewRequest {
        let mut rule = self.new_rule(priority, 0, RuleAction::Goto);
        rule.message_mut().attributes.push(RuleAttribute::Goto(END));
        rule
    }

    /// Makes packets look up a routing table.
    async fn rule(&self, priority: u32, table: u32, packets: Packets) -> Result<()> {
        Self::add_rule_for(self.new_rule(priority, table, RuleAction::ToTable), packets).await
    }

    fn new_rule(&self, priority: u32, table: u32, action: RuleAction) -> RuleNewRequest {
        let rule = RuleMessageBuilder::<IpAddr>::new().table_id(table);
        let rule = rule.priority(priority).action(action);
        self.handle.rule().add(rule.build())
    }

    async fn add_rule_for(mut rule: RuleNewRequest, packets: Packets) -> Result<()> {
        let message = rule.message_mut();
        let (ipv6, from) = match packets {
            Packets::All { ipv6 } => {
                message.attributes.push(RuleAttribute::SuppressPrefixLen(0));
                (ipv6, None)
            }
            Packets::From(ip) => (ip.is_ipv6(), Some(ip)),
            Packets::FromPorts(ip, protocol, ports) => {
                message.attributes.push(RuleAttribute::IpProtocol(protocol));
                message
                    .attributes
                    .extend(ports.map(RuleAttribute::SourcePortRange));
                (ip.is_ipv6(), Some(ip))
            }
            Packets::Unbound(range, ip) => {
                message.attributes.extend([
                    RuleAttribute::IpProtocol(IpProtocol::Udp),
                    RuleAttribute::SourcePortRange(range),
                ]);
                match ip {
                    IpAddr::V4(_) => (false, Some(Ipv4Addr::UNSPECIFIED.into())),
                    IpAddr::V6(_) => {
                        // The rule is also for packets that have no source address yet, if its
                        // route gives them the rule's.
                        message.header.flags = RuleFlags::FindSaddr;
                        (true, Some(ip))
                    }
                }
            }
        };
        message.header.family = address_family(ipv6);
        if let Some(ip) = from {
            message.header.src_len = IpNetwork::from(ip).prefix();
            message.attributes.push(RuleAttribute::Source(ip));
        }
        ignore_errnos(rule.execute().await, &[EEXIST], "add a routing rule")
    }
}

/// Limits a rule to the packets in whose mark the bit of [`OWN_FLOW_MARK`] is as in `mark`.
fn with_mark(mut rule: RuleNewRequest, mark: u32) -> RuleNewRequest {
    let attributes = [
        RuleAttribute::FwMark(mark),
        RuleAttribute::FwMask(OWN_FLOW_MARK),
    ];
    rule.message_mut().attributes.extend(attributes);
    rule
}

/// The packets from an address and its published ports.
fn from_published_ports(ip: IpAddr, published: &Published<'_>) -> Vec<Packets> {
    let packets = |protocol, range: &RangeInclusive<u16>| {
        // No rule can name the last port, so a range with it stands for all ports.
        let ports = rule_ports(range).filter(|_| !range.contains(&u16::MAX));
        Packets::FromPorts(ip, protocol, ports)
    };
    let (tcp, udp) = (published.tcp_ports.iter(), published.udp_ports.iter());
    let tcp = tcp.map(|range| packets(IpProtocol::Tcp, range));
    let udp = udp.map(|range| packets(IpProtocol::Udp, range));
    tcp.chain(udp).collect()
}

/// The part of a range that a rule can match. The kernel refuses port 65535.
fn rule_ports(ports: &RangeInclusive<u16>) -> Option<RulePortRange> {
    let (start, end) = (*ports.start(), (*ports.end()).min(u16::MAX - 1));
    (start <= end).then_some(RulePortRange::new(start, end))
}

/// The first address of the same family as the gateway.
pub(crate) fn of_family(addrs: &[(IpAddr, u8)], gateway: IpAddr) -> Option<IpAddr> {
    let mut ips = addrs.iter().map(|(ip, _)| *ip);
    ips.find(|ip| ip.is_ipv4() == gateway.is_ipv4())
}
