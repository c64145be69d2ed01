//! Keeps other programs' routing rules, such as a VPN's `lookup 52`, from capturing packets for
//! containers.
//!
//! A rule that is added without a priority goes in front of all existing ones. So a rule of ours at a
//! fixed priority would reorder those of others. It only exists right before one that makes it
//! necessary.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use rtnetlink::packet_route::route::{RouteHeader, RouteProtocol};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::dump::dump;
use crate::error::ignore_errnos;
use crate::routes::address_family;
use crate::{Error, Netlink, Result};

/// Identifies our rules. The number is not assigned in iproute2's `rt_protos`.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(179);
/// The priority of the kernel's rule for the main table.
const MAIN_PRIORITY: u32 = 32766;
const RT_TABLE_LOCAL: u8 = 255;

/// One of our routing rules: `to SUBNET lookup TABLE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoutingRule {
    priority: u32,
    subnet: IpNetwork,
    table: u8,
}

impl Netlink {
    /// Makes the host have exactly the rules of ours that these subnets need. Returns those that were
    /// added.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn set_routing_rules(
        &self,
        subnets: &BTreeSet<IpNetwork>,
    ) -> Result<Vec<RoutingRule>> {
        let mut added = Vec::new();
        for ipv6 in [false, true] {
            let rules = self.rules(ipv6).await?.into_iter();
            let (mut surplus, others): (Vec<_>, Vec<_>) = rules.partition(is_ours);
            let subnets = subnets.iter().filter(|it| it.is_ipv6() == ipv6);
            let mut missing: BTreeSet<_> = subnets.flat_map(|it| rules_for(*it, &others)).collect();
            surplus.retain(|rule| !decode(rule).is_some_and(|it| missing.remove(&it)));
            // A rule that moves is added before it is deleted.
            for rule in missing {
                let done = self.handle.rule().add(encode(rule)).execute().await;
                done.map_err(|e| Error::netlink("add a routing rule", e))?;
                added.push(rule);
            }
            for rule in surplus {
                let deleted = self.handle.rule().del(rule).execute().await;
                ignore_errnos(deleted, &[libc::ENOENT], "delete a routing rule")?;
            }
        }
        Ok(added)
    }

    /// The rules of a family. A kernel without IPv6 answers with those of other families.
    pub(crate) async fn rules(&self, ipv6: bool) -> Result<Vec<RuleMessage>> {
        let family = address_family(ipv6);
        let rules = dump(|| self.handle.rule().dump().match_family(family).execute()).await;
        let mut rules = rules.map_err(|e| Error::netlink("list the routing rules", e))?;
        rules.retain(|rule| rule.header.family == family);
        Ok(rules)
    }
}

/// The rules that a subnet needs in front of the first of the `others` that may capture its packets.
/// Rules for the subnet itself are deliberate, and a VRF's rule does not concern our interfaces.
fn rules_for(subnet: IpNetwork, others: &[RuleMessage]) -> Vec<RoutingRule> {
    let captures = |rule: &&RuleMessage| {
        let is_wider = |to: IpNetwork| to.prefix() < subnet.prefix() && to.contains(subnet.ip());
        destination(rule).is_none_or(is_wider)
            && rule.header.action == RuleAction::ToTable
            && ![RouteHeader::RT_TABLE_MAIN, RT_TABLE_LOCAL].contains(&rule.header.table)
            && !rule.attributes.contains(&RuleAttribute::L3MDev)
    };
    let first = others.iter().filter(captures).map(priority_of).min();
    let Some(first) = first.filter(|it| *it <= MAIN_PRIORITY) else {
        return Vec::new();
    };
    let rule = |ahead, table| RoutingRule {
        priority: first.saturating_sub(ahead),
        subnet,
        table,
    };
    let mut rules = vec![rule(1, RouteHeader::RT_TABLE_MAIN)];
    // Hosts with VRFs move the rule for the local table back. The host's own address in the subnet
    // is only there.
    let is_late_local =
        |it: &RuleMessage| it.header.table == RT_TABLE_LOCAL && priority_of(it) >= first.max(1);
    if others.iter().any(is_late_local) {
        rules.push(rule(2, RT_TABLE_LOCAL));
    }
    rules
}

pub(crate) fn destination(rule: &RuleMessage) -> Option<IpNetwork> {
    let ip = find_attribute!(rule.attributes, RuleAttribute::Destination(ip) => *ip)?;
    IpNetwork::new(ip, rule.header.dst_len).ok()
}

pub(crate) fn priority_of(rule: &RuleMessage) -> u32 {
    find_attribute!(rule.attributes, RuleAttribute::Priority(priority) => *priority).unwrap_or(0)
}

fn is_ours(rule: &RuleMessage) -> bool {
    rule.attributes.contains(&RuleAttribute::Protocol(PROTOCOL))
}

fn decode(rule: &RuleMessage) -> Option<RoutingRule> {
    Some(RoutingRule {
        priority: priority_of(rule),
        subnet: destination(rule)?,
        table: rule.header.table,
    })
}

fn encode(wanted: RoutingRule) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(wanted.subnet.is_ipv6());
    rule.header.dst_len = wanted.subnet.prefix();
    rule.header.table = wanted.table;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(wanted.priority),
        RuleAttribute::Protocol(PROTOCOL),
        RuleAttribute::Destination(wanted.subnet.ip()),
    ];
    rule
}
