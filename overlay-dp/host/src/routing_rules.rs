//! Our routing rules.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;
use ipnetwork::IpNetwork;
use rtnetlink::IpVersion;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteHeader, RouteProtocol};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use crate::error::errno;
use crate::{Error, Netlink, Result};

/// Identifies our rules. The number is not assigned in iproute2's `rt_protos`.
const PROTOCOL: RouteProtocol = RouteProtocol::Other(179);
/// Our rules' priority, unless another rule that may capture their packets comes earlier.
const PRIORITY: u32 = 4789;
const RT_TABLE_LOCAL: u8 = 255;

/// One of our routing rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoutingRule {
    /// Sends packets for an overlay subnet to the main table, which has the route to it. Without
    /// this, a rule such as a VPN's `lookup 52` would capture replies to containers.
    Subnet(IpNetwork),
    /// Drops packets that come in on an interface with a bit of their mark set.
    Marked {
        /// The interface.
        ifname: String,
        /// The bit.
        mark: u32,
        /// The address family.
        ipv6: bool,
    },
}

impl RoutingRule {
    fn is_ipv6(&self) -> bool {
        match self {
            RoutingRule::Subnet(subnet) => subnet.is_ipv6(),
            RoutingRule::Marked { ipv6, .. } => *ipv6,
        }
    }

    /// Its priority, if that of the rules for subnets is `of_subnets`.
    fn priority(&self, of_subnets: u32) -> u32 {
        match self {
            RoutingRule::Subnet(_) => of_subnets,
            RoutingRule::Marked { .. } => of_subnets.saturating_sub(1),
        }
    }
}

impl Netlink {
    /// Makes the host have exactly these rules of ours. Returns those that were added.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn set_routing_rules(&self, all: &BTreeSet<RoutingRule>) -> Result<Vec<RoutingRule>> {
        let mut added = Vec::new();
        for ipv6 in [false, true] {
            let rules = self.rules(ipv6).await?;
            let priority = priority_among(&rules);
            let mut missing = all.clone();
            missing.retain(|rule| rule.is_ipv6() == ipv6);
            let mut surplus = rules;
            surplus.retain(|rule| {
                let mut keeps = |it: RoutingRule| {
                    priority_of(rule) <= it.priority(priority) && missing.remove(&it)
                };
                is_ours(rule) && !decode(rule).is_some_and(&mut keeps)
            });
            // A rule that moves is added before it is deleted.
            for rule in missing {
                let mut request = self.handle.rule().add();
                *request.message_mut() = encode(&rule, rule.priority(priority));
                let done = request.execute().await;
                done.map_err(|e| Error::netlink("add a routing rule", e))?;
                added.push(rule);
            }
            for rule in surplus {
                match self.handle.rule().del(rule).execute().await {
                    Err(error) if errno(&error) != Some(libc::ENOENT) => {
                        return Err(Error::netlink("delete a routing rule", error));
                    }
                    _ => {}
                }
            }
        }
        Ok(added)
    }

    /// The rules of a family. A kernel without IPv6 answers with those of other families.
    async fn rules(&self, ipv6: bool) -> Result<Vec<RuleMessage>> {
        let (version, family) = match ipv6 {
            false => (IpVersion::V4, AddressFamily::Inet),
            true => (IpVersion::V6, AddressFamily::Inet6),
        };
        let listed = self.handle.rule().get(version).execute().try_collect();
        let mut rules: Vec<RuleMessage> = listed
            .await
            .map_err(|e| Error::netlink("list the routing rules", e))?;
        rules.retain(|rule| rule.header.family == family);
        Ok(rules)
    }
}

/// The priority that puts our rules before all that may capture their packets. Rules for certain
/// destinations are deliberate, and a VRF's rule does not concern our interfaces.
fn priority_among(rules: &[RuleMessage]) -> u32 {
    let captures = |rule: &&RuleMessage| {
        let is_vrf = |attribute: &RuleAttribute| matches!(attribute, RuleAttribute::L3MDev(true));
        rule.header.dst_len == 0
            && rule.header.action == RuleAction::ToTable
            && ![RouteHeader::RT_TABLE_MAIN, RT_TABLE_LOCAL].contains(&rule.header.table)
            && !rule.attributes.iter().any(is_vrf)
    };
    let before = rules.iter().filter(captures);
    let before = before.map(|rule| priority_of(rule).saturating_sub(1));
    before.fold(PRIORITY, u32::min)
}

fn priority_of(rule: &RuleMessage) -> u32 {
    let priority = rule
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Priority(priority) => Some(*priority),
            _ => None,
        });
    priority.unwrap_or(0)
}

fn is_ours(rule: &RuleMessage) -> bool {
    rule.attributes.contains(&RuleAttribute::Protocol(PROTOCOL))
}

fn decode(rule: &RuleMessage) -> Option<RoutingRule> {
    let (mut ifname, mut mark) = (None, None);
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Destination(ip) => {
                let subnet = IpNetwork::new(*ip, rule.header.dst_len);
                return subnet.ok().map(RoutingRule::Subnet);
            }
            RuleAttribute::Iifname(name) => ifname = Some(name.clone()),
            RuleAttribute::FwMark(bits) => mark = Some(*bits),
            _ => {}
        }
    }
    Some(RoutingRule::Marked {
        ifname: ifname?,
        mark: mark?,
        ipv6: rule.header.family == AddressFamily::Inet6,
    })
}

fn encode(wanted: &RoutingRule, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = match wanted.is_ipv6() {
        false => AddressFamily::Inet,
        true => AddressFamily::Inet6,
    };
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(PROTOCOL),
    ];
    match wanted {
        RoutingRule::Subnet(subnet) => {
            rule.header.dst_len = subnet.prefix();
            rule.header.table = RouteHeader::RT_TABLE_MAIN;
            rule.header.action = RuleAction::ToTable;
            rule.attributes
                .push(RuleAttribute::Destination(subnet.ip()));
        }
        RoutingRule::Marked { ifname, mark, .. } => {
            rule.header.action = RuleAction::Blackhole;
            rule.attributes.extend([
                RuleAttribute::Iifname(ifname.clone()),
                RuleAttribute::FwMark(*mark),
                RuleAttribute::FwMask(*mark),
            ]);
        }
    }
    rule
}
