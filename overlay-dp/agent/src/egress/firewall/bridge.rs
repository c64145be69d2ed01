//! The part of our nftables table that enforces policies on Docker's gateway bridge.
//!
//! Postrouting sees both what is forwarded to a published port and what the host itself sends, with
//! the client's address. Prerouting sees what a container sends. Each filtered address is an element
//! of a map. A container has one chain for each of its networks, and all of them must let a packet
//! pass.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_common::wire::{PROTO_ICMP, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use overlay_core::policy::{PolicyAction, PolicyDirection, PolicyProtocol, PolicyRule};
use overlay_netfilter::nftables::Field::{
    Destination, DestinationPort, InputName, OutputName, Protocol, Source,
};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::table::{add, label, of};
use crate::desired::{BridgeFilter, OutsideRules};
use crate::local::BridgeIps;

/// Adds the filters, by the ifindex of each container's port.
pub fn add_to(table: &mut Table, filters: &BTreeMap<u32, BridgeFilter>) {
    for direction in [PolicyDirection::Ingress, PolicyDirection::Egress] {
        let mut filters: Vec<_> = filters.iter().collect();
        filters.retain(|(_, filter)| filter.policy.restricts(direction));
        if !filters.is_empty() {
            add_direction(table, &filters, direction);
        }
    }
}

fn add_direction(table: &mut Table, filters: &[(&u32, &BridgeFilter)], direction: PolicyDirection) {
    let (prefix, name, hook, priority, interface) = match direction {
        // Before SNAT, and before DNAT.
        PolicyDirection::Ingress => ("bridge", "bridged", Hook::Postrouting, 0, OutputName),
        PolicyDirection::Egress => ("sent", "sent-to-bridge", Hook::Prerouting, -150, InputName),
    };
    let mut filtered: BTreeMap<(&str, IpAddr), Vec<Rule>> = BTreeMap::new();
    // The bridges with a new container, each with the addresses that it can't have.
    let mut held: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
    for (ifindex, filter) in filters {
        let ifname = filter.bridge.ifname.as_str();
        match &filter.bridge.ips {
            BridgeIps::Known(ips) => {
                let chain = format!("{prefix}-port-{ifindex}");
                for ip in ips {
                    let jumps = filtered.entry((ifname, *ip)).or_default();
                    jumps.push(Rule::new().jump(&chain));
                }
                add(table, &chain, None, rules_of(&filter.policy, direction));
            }
            BridgeIps::NoneOf(others) => {
                let others: BTreeSet<IpAddr> = others.iter().copied().collect();
                let common = held.entry(ifname).or_insert_with(|| others.clone());
                common.retain(|ip| others.contains(ip));
            }
        }
    }
    let mut rules = Vec::new();
    for family in Family::ALL {
        let fields = match direction {
            PolicyDirection::Ingress => [interface, Destination(family)],
            PolicyDirection::Egress => [interface, Source(family)],
        };
        let key = |(ifname, ip): (&str, IpAddr)| Value::concat([Value::name(ifname), ip.into()]);
        let fits = |(_, ip): &(&str, IpAddr)| Family::of(*ip) == family;
        let mut jumps = Vec::new();
        for (address, rules) in filtered.iter().filter(|(address, _)| fits(address)) {
            // Chains are deleted in the order of their names, and this one refers to others.
            let chain = format!("{prefix}-at-{}", address.1).replace(':', ".");
            add(table, &chain, None, rules.clone());
            jumps.push((key(*address).into(), chain));
        }
        let others = held.iter();
        let others = others.flat_map(|(ifname, ips)| ips.iter().map(|ip| (*ifname, *ip)));
        let known = others.chain(filtered.keys().copied()).filter(fits).map(key);
        let [map, set] = ["filtered", "known"].map(|it| format!("{prefix}-{it}-{}", label(family)));
        let from_client = of(family, Rule::new()).is_from_client();
        rules.push(from_client.dispatch(&fields, &map));
        rules.push(of(family, Rule::new()).in_set(&fields, &set).accept());
        table.sets.insert(map, Set::jumps(&fields, jumps));
        table.sets.insert(set, Set::new(&fields, known));
    }
    // Docker starts a container before it says which address it has given to it.
    for ifname in held.keys() {
        let on_bridge = Rule::new().is(interface, Value::name(ifname));
        rules.push(on_bridge.conntrack(Status::New).discard());
    }
    add(table, name, BaseChain::filter(hook, priority), rules);
}

/// The rules of a chain that returns if a packet may pass.
pub fn rules_of(filter: &OutsideRules, direction: PolicyDirection) -> Vec<Rule> {
    let each = |rule| Family::ALL.map(|family| translate(rule, family));
    let rules = filter.rules.iter().filter(|it| it.direction == direction);
    let default = filter
        .isolated
        .contains(&direction)
        .then(|| Rule::new().discard());
    rules.flat_map(each).flatten().chain(default).collect()
}

/// Returns `None` if the policy's peer is of the other family.
fn translate(policy: &PolicyRule, family: Family) -> Option<Rule> {
    let mut rule = of(family, Rule::new());
    if let Some(peer) = policy.peer().addresses() {
        if Family::of(peer.ip()) != family {
            return None;
        }
        let field = match policy.direction {
            PolicyDirection::Ingress => Source(family),
            PolicyDirection::Egress => Destination(family),
        };
        rule = rule.is_within(field, peer.network(), peer.mask());
    }
    if let Some(protocol) = policy.protocol {
        let number = match (protocol, family) {
            (PolicyProtocol::Tcp, _) => PROTO_TCP,
            (PolicyProtocol::Udp, _) => PROTO_UDP,
            (PolicyProtocol::Icmp, Family::Ipv4) => PROTO_ICMP,
            (PolicyProtocol::Icmp, Family::Ipv6) => PROTO_ICMPV6,
        };
        rule = rule.is(Protocol, Value::protocol(number));
    }
    if let Some(ports) = policy.ports {
        rule = rule
            .at_least(DestinationPort, Value::port(ports.first))
            .at_most(DestinationPort, Value::port(ports.last));
    }
    Some(match policy.action {
        PolicyAction::Allow => rule.leave(),
        PolicyAction::Deny => rule.discard(),
    })
}
