//! The part of our nftables table that enforces policies on Docker's gateway bridge.
//!
//! Postrouting sees both what is forwarded to a published port and what the host itself sends, with
//! the client's address. Each filtered address is an element of a map. A container has one chain for
//! each of its networks, and all of them must let a packet pass.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_common::wire::{PROTO_ICMP, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP};
use overlay_core::policy::{PolicyAction, PolicyProtocol, PolicyRule};
use overlay_netfilter::nftables::Field::{
    Destination, DestinationPort, OutputName, Protocol, Source,
};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::table::{add, label, of};
use crate::desired::BridgeFilter;
use crate::local::BridgeIps;

/// Adds the filters, by the ifindex of each container's port.
pub fn add_to(table: &mut Table, filters: &BTreeMap<u32, BridgeFilter>) {
    let mut filtered: BTreeMap<(&str, IpAddr), Vec<Rule>> = BTreeMap::new();
    // The bridges with a new container, each with the addresses that it can't have.
    let mut held: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
    for (ifindex, filter) in filters {
        let ifname = filter.bridge.ifname.as_str();
        match &filter.bridge.ips {
            BridgeIps::Known(ips) => {
                let chain = format!("bridge-port-{ifindex}");
                for ip in ips {
                    let jumps = filtered.entry((ifname, *ip)).or_default();
                    jumps.push(Rule::new().jump(&chain));
                }
                add(table, &chain, None, rules_of(filter));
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
        let fields = [OutputName, Destination(family)];
        let key = |(ifname, ip): (&str, IpAddr)| Value::concat([Value::name(ifname), ip.into()]);
        let fits = |(_, ip): &(&str, IpAddr)| Family::of(*ip) == family;
        let mut jumps = Vec::new();
        for (address, rules) in filtered.iter().filter(|(address, _)| fits(address)) {
            // Chains are deleted in the order of their names, and this one refers to others.
            let chain = format!("bridge-at-{}", address.1).replace(':', ".");
            add(table, &chain, None, rules.clone());
            jumps.push((key(*address).into(), chain));
        }
        let others = held.iter();
        let others = others.flat_map(|(ifname, ips)| ips.iter().map(|ip| (*ifname, *ip)));
        let known = others.chain(filtered.keys().copied()).filter(fits).map(key);
        let [map, set] = ["filtered", "known"].map(|it| format!("bridge-{it}-{}", label(family)));
        let from_client = of(family, Rule::new()).is_from_client();
        rules.push(from_client.dispatch(&fields, &map));
        rules.push(of(family, Rule::new()).in_set(&fields, &set).accept());
        table.sets.insert(map, Set::jumps(&fields, jumps));
        table.sets.insert(set, Set::new(&fields, known));
    }
    // Docker starts a container before it says which address it has given to it.
    for ifname in held.keys() {
        let to_bridge = Rule::new().is(OutputName, Value::name(ifname));
        rules.push(to_bridge.conntrack(Status::New).discard());
    }
    if !filters.is_empty() {
        let before_snat = BaseChain::filter(Hook::Postrouting, 0);
        add(table, "bridged", before_snat, rules);
    }
}

fn rules_of(filter: &BridgeFilter) -> Vec<Rule> {
    let each = |rule| Family::ALL.map(|family| translate(rule, family));
    let rules = filter.rules.iter().flat_map(each).flatten();
    let default = filter.is_isolated.then(|| Rule::new().discard());
    rules.chain(default).collect()
}

/// Returns `None` if the policy's source is of the other family.
fn translate(policy: &PolicyRule, family: Family) -> Option<Rule> {
    let mut rule = of(family, Rule::new());
    if let Some(source) = policy.from.addresses() {
        if Family::of(source.ip()) != family {
            return None;
        }
        rule = rule.is_masked(
            Source(family),
            source.mask().into(),
            source.network().into(),
        );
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
