//! The part of the host's table that enforces policies on Docker's gateway bridge.
//!
//! Postrouting sees both what is forwarded to a published port and what the host itself sends, with
//! the client's address. Prerouting sees what a container sends. Each filtered address is an element
//! of a map. A container has a rule set for each of its networks, and all of them must let a packet
//! pass. The firewall's `bridge_ports` keeps containers from forging their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_api::NetnsSpec;
use overlay_common::policy::Direction;
use overlay_core::rules::digest;
use overlay_netfilter::nftables::Field::{self, Destination, InputName, OutputName, Source};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::{Filter, Renderer, if_invalid, not_replies};
use crate::local::{Bridge, BridgeIps, ContainerPort};
use crate::nft::{add, label, of};

/// The filters, by the ifindex of each port with policies.
pub type BridgeFilters = BTreeMap<u32, BridgeFilter>;

/// A port's policies, for its container's interface on the bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeFilter {
    /// The interface.
    pub bridge: Bridge,
    /// The policies.
    pub filter: Filter,
    /// The container's namespace, which may not exist yet.
    pub netns: Option<NetnsSpec>,
}

/// Adds the filters.
pub fn add_to(table: &mut Table, filters: &BridgeFilters) {
    for direction in Direction::ALL {
        add_direction(table, filters, direction);
    }
}

/// Whether a table has any filters.
pub fn has_filters(table: &Table) -> bool {
    Direction::ALL
        .into_iter()
        .any(|direction| table.chains.contains_key(names(direction).1))
}

/// Removes the filters of ports that are `gone` from a table that was read from the kernel. An address
/// that a `kept` port has too keeps all its filters, because the rules don't show whose they are.
pub fn withdraw(table: &mut Table, gone: &[ContainerPort], kept: &[ContainerPort]) {
    let ips = |ports: &[ContainerPort]| -> BTreeSet<IpAddr> {
        ports
            .iter()
            .flat_map(ContainerPort::bridge_ips)
            .copied()
            .collect()
    };
    let has_joining = |ports: &[ContainerPort]| ports.iter().any(ContainerPort::is_joining_bridge);
    for direction in Direction::ALL {
        let (prefix, name) = names(direction);
        for ip in ips(gone).difference(&ips(kept)) {
            if let Some(chain) = table.chains.get_mut(&address_chain(prefix, *ip)) {
                chain.rules.clear();
            }
        }
        if has_joining(gone)
            && !has_joining(kept)
            && let Some(chain) = table.chains.get_mut(name)
        {
            chain.rules = lookup_rules(direction);
        }
    }
}

/// The prefix of a direction's chains and sets, and the name of its base chain.
fn names(direction: Direction) -> (&'static str, &'static str) {
    match direction {
        Direction::Ingress => ("bridge", "bridged"),
        Direction::Egress => ("sent", "sent-to-bridge"),
    }
}

fn address_chain(prefix: &str, ip: IpAddr) -> String {
    format!("{prefix}-at-{ip}").replace(':', ".")
}

fn add_direction(table: &mut Table, filters: &BridgeFilters, direction: Direction) {
    let (prefix, name) = names(direction);
    let (hook, priority, interface) = match direction {
        // Before SNAT, and before DNAT.
        Direction::Ingress => (Hook::Postrouting, 0, OutputName),
        Direction::Egress => (Hook::Prerouting, -150, InputName),
    };
    let mut filtered: BTreeMap<(&str, IpAddr), Vec<Rule>> = BTreeMap::new();
    // The bridges with joining containers, each with the addresses that none of these can have.
    let mut exempted: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
    let mut joining = BTreeSet::new();
    for BridgeFilter { bridge, filter, .. } in filters.values() {
        let (Bridge { ifname, ips }, Filter { sets, subnets }) = (bridge, filter);
        let Some(set) = sets.get(direction) else {
            continue;
        };
        let chain = format!("{prefix}-{:016x}", digest(&(set.id(), subnets)));
        let renderer = Renderer {
            direction,
            subnets,
            records: true,
            ..Renderer::default()
        };
        renderer.add(table, &chain, set);
        match ips {
            BridgeIps::Known(ips) => {
                for ip in ips {
                    let jumps = filtered.entry((ifname, *ip)).or_default();
                    jumps.push(Rule::new().jump(&chain));
                }
            }
            BridgeIps::NoneOf(others) => {
                let others: BTreeSet<IpAddr> = others.iter().copied().collect();
                let common = exempted.entry(ifname).or_insert_with(|| others.clone());
                common.retain(|ip| others.contains(ip));
                joining.insert((ifname, chain));
            }
        }
    }
    if filtered.is_empty() && joining.is_empty() {
        return;
    }
    for family in Family::ALL {
        let (fields, [map, set]) = lookup_sets(direction, family);
        let key = |(ifname, ip): (&str, IpAddr)| Value::concat([Value::name(ifname), ip.into()]);
        let fits = |(_, ip): &(&str, IpAddr)| Family::of(*ip) == family;
        let mut jumps = Vec::new();
        for (address, rules) in filtered.iter().filter(|(address, _)| fits(address)) {
            let chain = address_chain(prefix, address.1);
            add(table, &chain, None, rules.clone());
            jumps.push((key(*address).into(), chain));
        }
        let others = exempted.iter();
        let others = others.flat_map(|(ifname, ips)| ips.iter().map(|ip| (*ifname, *ip)));
        let known = others.filter(fits).map(key);
        table.sets.insert(map, Set::jumps(&fields, jumps));
        table.sets.insert(set, Set::new(&fields, known));
    }
    let mut rules = lookup_rules(direction);
    // Docker may start a container before it says which address it has given to it.
    for (ifname, chain) in joining {
        let on_bridge = Rule::new().is(interface, Value::name(ifname));
        let invalid = if_invalid(direction, &on_bridge);
        let opening = invalid.chain([on_bridge.conntrack(Status::New)]);
        rules.extend(opening.map(|rule| rule.jump(&chain)));
    }
    add(table, name, BaseChain::filter(hook, priority), rules);
}

/// The key and the names of the map of filtered addresses, and of the set of other containers' addresses.
fn lookup_sets(direction: Direction, family: Family) -> ([Field; 2], [String; 2]) {
    let fields = match direction {
        Direction::Ingress => [OutputName, Destination(family)],
        Direction::Egress => [InputName, Source(family)],
    };
    let name = |kind| format!("{}-{kind}-{}", names(direction).0, label(family));
    (fields, ["filtered", "known"].map(name))
}

/// The rules of a base chain for the addresses that are known.
fn lookup_rules(direction: Direction) -> Vec<Rule> {
    let rules = Family::ALL.map(|family| {
        let (fields, [map, set]) = lookup_sets(direction, family);
        let any = of(family, Rule::new());
        let filtered = not_replies(direction, &any).map(|rule| rule.dispatch(&fields, &map));
        Vec::from_iter(filtered.chain([any.clone().in_set(&fields, &set).accept()]))
    });
    rules.concat()
}
