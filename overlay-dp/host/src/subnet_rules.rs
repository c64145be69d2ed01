//! Routing rules that send packets for overlay subnets to the main table, which has the routes to
//! them. Without these, a rule such as a VPN's `lookup 52` would capture replies to containers.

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

impl Netlink {
    /// Makes the host have a rule for exactly these subnets. Returns those whose rule was added.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn set_subnet_rules(&self, subnets: &BTreeSet<IpNetwork>) -> Result<Vec<IpNetwork>> {
        let mut added = Vec::new();
        for ipv6 in [false, true] {
            let rules = self.rules(ipv6).await?;
            let priority = priority_among(&rules);
            let wanted = subnets.iter().filter(|subnet| subnet.is_ipv6() == ipv6);
            let mut missing: BTreeSet<IpNetwork> = wanted.copied().collect();
            let mut surplus = rules;
            surplus.retain(|rule| {
                let mut keeps = |subnet| priority_of(rule) <= priority && missing.remove(&subnet);
                is_ours(rule) && !destination(rule).is_some_and(&mut keeps)
            });
            // A rule that moves is added before it is deleted.
            for subnet in missing {
                let mut request = self.handle.rule().add();
                *request.message_mut() = rule_for(subnet, priority);
                let done = request.execute().await;
                done.map_err(|e| Error::netlink(format!("add a routing rule for {subnet}"), e))?;
                added.push(subnet);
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

fn destination(rule: &RuleMessage) -> Option<IpNetwork> {
    rule.attributes
        .iter()
        .find_map(|attribute| match attribute {
            RuleAttribute::Destination(ip) => IpNetwork::new(*ip, rule.header.dst_len).ok(),
            _ => None,
        })
}

fn rule_for(subnet: IpNetwork, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = match subnet {
        IpNetwork::V4(_) => AddressFamily::Inet,
        IpNetwork::V6(_) => AddressFamily::Inet6,
    };
    rule.header.dst_len = subnet.prefix();
    rule.header.table = RouteHeader::RT_TABLE_MAIN;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Destination(subnet.ip()),
        RuleAttribute::Priority(priority),
        RuleAttribute::Protocol(PROTOCOL),
    ];
    rule
}
