//! The part of the host's table that enforces policies on Docker's gateway bridge.
//!
//! Postrouting sees both what is forwarded to a published port and what the host itself sends, with
//! the client's address. Prerouting sees what a container sends. Each filtered address is an element
//! of a map. A container has a rule set for each of its networks, and all of them must let a packet
//! pass.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_common::policy::Direction;
use overlay_core::rules::digest;
use overlay_netfilter::nftables::Field::{Destination, InputName, OutputName, Source};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::{Filter, Renderer};
use crate::local::{Bridge, BridgeIps};
use crate::nft::{add, label, of};

/// The containers' interfaces and their filters, by the ifindex of each port with policies.
pub type BridgeFilters = BTreeMap<u32, (Bridge, Filter)>;

/// Adds the filters.
pub fn add_to(table: &mut Table, filters: &BridgeFilters) {
    for direction in Direction::ALL {
        add_direction(table, filters, direction);
    }
}

fn add_direction(table: &mut Table, filters: &BridgeFilters, direction: Direction) {
    let (prefix, name, hook, priority, interface) = match direction {
        // Before SNAT, and before DNAT.
        Direction::Ingress => ("bridge", "bridged", Hook::Postrouting, 0, OutputName),
        Direction::Egress => ("sent", "sent-to-bridge", Hook::Prerouting, -150, InputName),
    };
    let mut filtered: BTreeMap<(&str, IpAddr), Vec<Rule>> = BTreeMap::new();
    // The bridges with joining containers, each with the addresses that none of these can have.
    let mut exempted: BTreeMap<&str, BTreeSet<IpAddr>> = BTreeMap::new();
    let mut joining = BTreeSet::new();
    for (Bridge { ifname, ips }, Filter { sets, subnets }) in filters.values() {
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
    let mut rules = Vec::new();
    for family in Family::ALL {
        let fields = match direction {
            Direction::Ingress => [interface, Destination(family)],
            Direction::Egress => [interface, Source(family)],
        };
        let key = |(ifname, ip): (&str, IpAddr)| Value::concat([Value::name(ifname), ip.into()]);
        let fits = |(_, ip): &(&str, IpAddr)| Family::of(*ip) == family;
        let mut jumps = Vec::new();
        for (address, rules) in filtered.iter().filter(|(address, _)| fits(address)) {
            let chain = format!("{prefix}-at-{}", address.1).replace(':', ".");
            add(table, &chain, None, rules.clone());
            jumps.push((key(*address).into(), chain));
        }
        let others = exempted.iter();
        let others = others.flat_map(|(ifname, ips)| ips.iter().map(|ip| (*ifname, *ip)));
        let known = others.filter(fits).map(key);
        let [map, set] = ["filtered", "known"].map(|it| format!("{prefix}-{it}-{}", label(family)));
        let from_client = of(family, Rule::new()).is_from_client();
        rules.push(from_client.dispatch(&fields, &map));
        rules.push(of(family, Rule::new()).in_set(&fields, &set).accept());
        table.sets.insert(map, Set::jumps(&fields, jumps));
        table.sets.insert(set, Set::new(&fields, known));
    }
    // Docker may start a container before it says which address it has given to it.
    for (ifname, chain) in joining {
        let on_bridge = Rule::new().is(interface, Value::name(ifname));
        rules.push(on_bridge.conntrack(Status::New).jump(&chain));
    }
    add(table, name, BaseChain::filter(hook, priority), rules);
}
