//! Keeps the replies of published ports out of a VPN that runs in their container, and everything else in it.
//!
//! No fixed priority does that. The kernel puts a rule without a priority, such as those of wg-quick, before all others.
//! With ours at 0, it would reverse the order of such rules instead. So ours follow theirs.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use libc::NETLINK_ROUTE;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rtnetlink::sys::{AsyncSocket as _, SocketAddr, TokioSocket};
use tokio::runtime::Handle;

use super::{
    OWN_FLOW, OWN_FLOW_MARK, Packets, Published, SERVED, TABLES, from_published_ports, with_mark,
};
use crate::host::wait_for_change;
use crate::routing_rules::priority_of;
use crate::{Error, Netlink, Netns, Result, Routed};

/// Addresses that stand for clients on the Internet (RFC 5737, RFC 3849). Nothing is sent to them.
const CLIENT_V4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);
/// The beginning of the names of the interfaces that Docker adds.
const DOCKER_INTERFACES: &str = "eth";
/// IPv6 routes are left out, because the kernel also reports one that we replace with itself.
const GROUPS: [u32; 3] = [
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
    libc::RTNLGRP_IPV4_ROUTE,
];

/// A subscription to the changes of a container's routing. It keeps the container's namespace alive.
pub struct RoutingChanges(TokioSocket);

impl RoutingChanges {
    /// Subscribes in a namespace.
    ///
    /// # Errors
    /// Returns an error if the namespace is gone, or if the kernel refuses.
    pub fn open(netns: &Netns) -> Result<RoutingChanges> {
        let runtime = Handle::current();
        let opened = netns.run(|| -> io::Result<_> {
            let _entered = runtime.enter();
            let socket = TokioSocket::new(NETLINK_ROUTE)?;
            let groups = GROUPS.iter().map(|group| 1 << (group - 1)).sum();
            socket.socket_ref().bind(&SocketAddr::new(0, groups))?;
            Ok(RoutingChanges(socket))
        });
        opened?.map_err(|error| Error::kernel("watch a container's routes", error))
    }

    /// Waits until something has changed since the last call.
    pub async fn wait(&self) {
        wait_for_change(&self.0).await;
    }
}

impl Netlink {
    /// Keeps rules for the published ports of `ip` before the container's own, while those lead away from its interface.
    /// A rule for the whole address would let programs that bind to it bypass the VPN.
    pub(super) async fn precede_tunnels(
        &self,
        index: u32,
        ip: IpAddr,
        published: &Published<'_>,
    ) -> Result<()> {
        // Without an input interface and ports, this is the route of the container's own packets.
        let is_diverted =
            self.look_up_route(client_like(ip), Some((ip, 0))).await? != Routed::Through(index);
        let (table, rules) = (TABLES + index, self.rules(ip.is_ipv6()).await?);
        // The rules of our other interfaces are for other sources.
        let applies = |rule: &&RuleMessage| source(rule).is_none_or(|source| source == ip);
        let is_ours = |rule: &&RuleMessage| rule.attributes.contains(&RuleAttribute::Table(table));
        let (ours, theirs): (Vec<_>, Vec<_>) = rules.iter().filter(applies).partition(is_ours);
        let wanted = theirs
            .into_iter()
            .map(priority_of)
            .filter(|priority| *priority > 0)
            .fold(SERVED, u32::min)
            - 1;
        if is_diverted {
            for packets in from_published_ports(ip, published) {
                let rule = self.new_rule(wanted, table, RuleAction::ToTable);
                Self::add_rule_for(with_mark(rule, 0), packets).await?;
            }
        }
        // If these stayed, each start of a VPN would use up more of the priorities before them.
        let is_current = |rule: &RuleMessage| {
            let skips_own_flows = rule
                .attributes
                .contains(&RuleAttribute::FwMask(OWN_FLOW_MARK));
            is_diverted && priority_of(rule) == wanted && skips_own_flows
        };
        let is_obsolete = |rule: &&RuleMessage| priority_of(rule) < SERVED && !is_current(rule);
        for earlier in ours.into_iter().filter(is_obsolete) {
            self.remove_rule(earlier.clone()).await?;
        }
        Ok(())
    }

    /// Leaves [marked](OWN_FLOW_MARK) packets from `ip` to the container's default route, while that is not Docker's.
    /// Otherwise a UDP server's first packets leave from its published port, as its replies do.
    pub(super) async fn route_own_flows(&self, index: u32, ip: IpAddr) -> Result<()> {
        let has_own_default = match self.look_up_route(client_like(ip), None).await? {
            Routed::Through(other) if other != index => {
                let link = self.link_by_index(other).await?;
                link.is_some_and(|link| !link.name.starts_with(DOCKER_INTERFACES))
            }
            // Docker gives a task no route for IPv6.
            Routed::Nowhere => ip.is_ipv4(),
            Routed::Through(_) | Routed::Local => false,
        };
        if has_own_default {
            let rule = with_mark(self.skip_rule(OWN_FLOW), OWN_FLOW_MARK);
            return Self::add_rule_for(rule, Packets::From(ip)).await;
        }
        let rules = self.rules(ip.is_ipv6()).await?.into_iter();
        for rule in rules.filter(|rule| priority_of(rule) == OWN_FLOW && source(rule) == Some(ip)) {
            self.remove_rule(rule).await?;
        }
        Ok(())
    }

    async fn remove_rule(&self, rule: RuleMessage) -> Result<()> {
        let deleted = self.handle.rule().del(rule).execute().await;
        deleted.map_err(|error| Error::netlink("delete a routing rule", error))
    }
}

/// A client on the Internet, with the IP version of `ip`.
fn client_like(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => CLIENT_V4.into(),
        IpAddr::V6(_) => CLIENT_V6.into(),
    }
}

/// The single address that a rule is for.
fn source(rule: &RuleMessage) -> Option<IpAddr> {
    let ip = find_attribute!(rule.attributes, RuleAttribute::Source(ip) => *ip)?;
    (ipnetwork::IpNetwork::from(ip).prefix() == rule.header.src_len).then_some(ip)
}
