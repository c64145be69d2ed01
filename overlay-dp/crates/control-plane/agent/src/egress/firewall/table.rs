//! The contents of our nftables table. Its base chains don't grow with networks or ports: a network
//! is one element of a set, and a published port is one element of a map with a chain of its own.
//!
//! Other programs' packets pass the base chains too. So a chain only exists if the host [needs](Needs) it, and
//! such a packet leaves it after one test of each interface.
//!
//! Changing the table doesn't affect connections that are already translated, because conntrack
//! keeps track of those.

use std::collections::BTreeSet;

use overlay_api::Instance;
use overlay_api::ingress::GATEWAY_BRIDGE;
use overlay_common::layout::{MARK_ADMITTED, MARK_FROM_HOST};
use overlay_common::policy::EPHEMERAL;
use overlay_common::wire::{PROTO_SCTP, PROTO_TCP, PROTO_UDP};
use overlay_netfilter::firewall::priority;
use overlay_netfilter::nftables::Field::{
    self, Destination, InputKind, InputName, OutputName, Protocol, ReversePathName, Source,
    SourcePort,
};
use overlay_netfilter::nftables::{BaseChain, Family, Hook, Rule, Set, Status, Table, Value};

use super::aliases::{self, Stage};
use super::matches::{ADMIT, LOOPBACK, from_router, routers, to_router};
use super::needs::Needs;
use super::rules::Rules;
use super::sysctl::Transit;
use super::{balanced, pods, published, shadowed};
use crate::filters::{bridge, verdicts};
use crate::nft::{add, label, of};

/// Marks the first packet of a connection that must be masqueraded, unless it has another program's
/// mark. CNI's `portmap` and Podman use this value for the same purpose.
const MASQUERADE: u32 = 0x2000;

/// The protocols whose replies the programs can give to the host.
const WITH_PORTS: [u8; 3] = [PROTO_TCP, PROTO_UDP, PROTO_SCTP];

/// The key of sets of interfaces that are paired with themselves.
const IN_AND_OUT: [Field; 2] = [InputName, OutputName];

/// The base chains that only concern routers, besides [`ADMIT`].
const GUARD: &str = "guard";
const LEAVING: &str = "leaving";
const TO_OUTSIDE: &str = "to-outside";
/// The chain that translates the sources of connections into networks.
const ENTERING: &str = "to-inside";

/// The name of an instance's table.
pub fn name(instance: &Instance) -> String {
    format!("overlay-dp_{}", instance.name())
}

/// The table for these rules, which may be only a part of those from which the `needs` follow.
pub fn build(rules: &Rules, needs: &Needs, data_port: u16) -> Table {
    let mut table = admission();
    filter_arriving(&mut table, rules, needs);
    filter_forwarded(&mut table, needs);
    masquerade(&mut table, rules, needs, data_port);
    published::add_to(&mut table, rules, needs);
    verdicts::add_to(&mut table, rules.is_watched);
    bridge::add_to(&mut table, &rules.bridge_filters);
    if rules.redirects {
        pods::add_to(&mut table, rules);
    }
    balanced::add_to(&mut table, rules, needs);
    aliases::add_to(&mut table, rules);
    if let Some(admit) = table.chains.get_mut(ADMIT).filter(|_| needs.aliases) {
        // The rules before these need the client's real address.
        admit
            .rules
            .extend([Stage::Hidden.dispatch(), Stage::Sent.dispatch()]);
    }
    if !needs.routers {
        for name in [GUARD, ADMIT, LEAVING, TO_OUTSIDE] {
            table.chains.remove(name);
        }
    }
    table
}

/// The chain that marks packets for routers' ports, which drop forwarded packets without the mark.
/// So networks stay closed when the table is gone. The chain comes last, where no other program can
/// overwrite the mark or route by it.
fn admission() -> Table {
    let mut table = Table::default();
    let last = BaseChain::filter(Hook::Postrouting, i32::MAX - 2);
    let from_host = Rule::new().has_no_input().is_from_local();
    add(
        &mut table,
        ADMIT,
        last,
        [
            Rule::new().is_not(OutputName, routers()).accept(),
            Rule::new().set_mark(MARK_ADMITTED),
            from_host.set_mark(MARK_FROM_HOST),
        ],
    );
    table
}

fn filter_arriving(table: &mut Table, rules: &Rules, needs: &Needs) {
    // `route_localnet` lets the host reach published ports through its loopback address. Containers
    // must not reach the host's loopback that way.
    let to_loopback = of(Family::Ipv4, Rule::new());
    let to_loopback = to_loopback.is(Destination(Family::Ipv4), Value::prefix(LOOPBACK));
    let mut guard = Vec::new();
    if rules.redirects {
        // Nobody outside may pass for a container: the replies would be the host's.
        guard.push(from_elsewhere().is(ReversePathName, routers()).discard());
    }
    if needs.aliases {
        // Docker doesn't check its containers' sources, so one could pass for a client that a policy admits.
        let bridge = || Value::name(GATEWAY_BRIDGE);
        let forged = |family| of(family, Rule::new()).is_not(ReversePathName, bridge());
        // Link-local addresses have no route of their own, and aren't forwarded.
        let routable = |rule: Rule| rule.is_not(Source(Family::Ipv6), Value::prefix([0xfe]));
        let checks = [forged(Family::Ipv4), routable(forged(Family::Ipv6))];
        add(table, "from-bridge", None, checks.map(Rule::discard));
        guard.push(Rule::new().is(InputName, bridge()).goto("from-bridge"));
    }
    guard.extend([from_elsewhere().accept(), to_loopback.discard()]);
    guard.extend(needs.aliases.then(|| Stage::Received.dispatch()));
    add(
        table,
        GUARD,
        BaseChain::filter(Hook::Prerouting, priority::ALIAS),
        guard,
    );
    if needs.aliases {
        // A NAT chain only sees a connection's first packet, and only if no earlier one has translated it.
        add(
            table,
            "opened",
            BaseChain::nat(Hook::Prerouting, 1000),
            [Stage::Opened.dispatch()],
        );
    }
    if !needs.routed_subnets {
        return;
    }
    let before_routing = [
        from_elsewhere().accept(),
        Rule::new().keeps_source().accept(),
        shadowed::before_routing(Family::Ipv4),
        shadowed::before_routing(Family::Ipv6),
    ];
    add(
        table,
        "routing",
        BaseChain::filter(Hook::Prerouting, i32::MAX - 1),
        before_routing,
    );
}

fn filter_forwarded(table: &mut Table, needs: &Needs) {
    let mut from_network = Vec::new();
    if needs.routed_subnets {
        from_network.extend(Family::ALL.map(shadowed::after_routing));
    }
    from_network.extend([
        // Senders behind a container that forwards, such as containers inside it, may not know the
        // network's MTU.
        Rule::new().clamp_mss(),
        // An invalid packet belongs to no connection, so its source wouldn't be translated.
        Rule::new().conntrack(Status::Invalid).discard(),
    ]);
    from_network.extend(needs.aliases.then(|| Stage::Shown.dispatch()));
    from_network.push(Rule::new().is_not(OutputName, routers()).accept());
    add(table, "from-network", None, from_network);
    let mut to_network = Vec::from_iter(needs.aliases.then(|| Stage::Routed.dispatch()));
    to_network.extend([
        // Only replies and traffic to published ports may enter a network.
        Rule::new().conntrack(Status::Established).accept(),
        Rule::new().conntrack(Status::Dnat).accept(),
        Rule::new().discard(),
    ]);
    add(table, "to-network", None, to_network);
    let mut passing = Vec::new();
    if needs.routers {
        passing.extend([
            from_router().jump("from-network"),
            to_router().goto("to-network"),
        ]);
    }
    passing.extend(block_transit(table, &needs.transit));
    if !passing.is_empty() {
        add(
            table,
            "passing",
            BaseChain::filter(Hook::Forward, priority::RESOLVE_ALIAS),
            passing,
        );
    }
}

/// Returns the rules that drop what the host forwards only because we have turned forwarding on.
fn block_transit(table: &mut Table, transit: &Transit) -> Vec<Rule> {
    let input = [Field::Family, InputName];
    let keys = transit.interfaces.iter();
    let keys = keys.map(|(family, name)| Value::concat([(*family).into(), Value::name(name)]));
    table
        .sets
        .insert("no-transit".into(), Set::new(&input, keys));
    let names = transit.interfaces.iter().map(|(_, name)| name);
    table.sets.insert("same-link".into(), pairs(names));
    // With br_netfilter, frames that a bridge switches pass this hook too.
    let bridged = Rule::new().is(InputKind, Value::name("bridge"));
    add(
        table,
        "transit",
        None,
        [
            bridged.in_set(&IN_AND_OUT, "same-link").accept(),
            Rule::new().discard(),
        ],
    );
    let mut rules = Vec::new();
    for family in BTreeSet::from_iter(transit.interfaces.iter().map(|(family, _)| *family)) {
        let mut rule = of(family, Rule::new()).in_set(&input, "no-transit");
        if family == Family::Ipv6 && transit.is_ipv6_global {
            rule = rule.in_set(&[Field::Family, OutputName], "no-transit");
        }
        rules.push(rule.goto("transit"));
    }
    rules
}

fn masquerade_entering(table: &mut Table, rules: &Rules, needs: &Needs) {
    let names = rules.routers.iter().map(|interface| &interface.ifname);
    table.sets.insert("hairpin".into(), pairs(names));
    let from_loopback = of(Family::Ipv4, Rule::new());
    let from_loopback = from_loopback.is(Source(Family::Ipv4), Value::prefix(LOOPBACK));
    let mut entering = vec![from_loopback.masquerade()];
    let shadowed = Family::ALL.map(|family| shadowed::masquerade(table, rules, family));
    if needs.routed_subnets {
        entering.extend(shadowed);
    }
    // Traffic that leaves a network and comes back into it is for a published port or a Kubernetes
    // service. Without masquerading, the reply would go directly to the client, which doesn't know
    // its sender. This can't be limited to connections that conntrack marks as translated, because
    // IPVS doesn't mark any.
    match rules.redirects {
        true => entering.extend(keep_clients(table, rules)),
        false => entering.push(hairpin().masquerade()),
    }
    add(table, ENTERING, None, entering);
}

/// The first chain that translates a source wins, so egress is masqueraded after the operator's SNAT rules.
fn masquerade(table: &mut Table, rules: &Rules, needs: &Needs, data_port: u16) {
    masquerade_entering(table, rules, needs);
    // The uplink's program would take replies to the data port for VXLAN. The operator's rules
    // would keep that source port, so this exception comes before them.
    let from_data_port = from_router()
        .is(Protocol, Value::protocol(PROTO_UDP))
        .is(SourcePort, Value::port(data_port));
    let other_ports = if data_port < EPHEMERAL {
        EPHEMERAL..=u16::MAX
    } else {
        1024..=EPHEMERAL - 1
    };
    add(
        table,
        LEAVING,
        BaseChain::nat(Hook::Postrouting, 90),
        [
            to_router().goto(ENTERING),
            from_data_port.masquerade_to(other_ports),
        ],
    );
    let rules = [from_router().is_not(OutputName, routers()).masquerade()];
    add(
        table,
        TO_OUTSIDE,
        BaseChain::nat(Hook::Postrouting, 1000),
        rules,
    );
}

/// Lets containers keep their addresses when their traffic comes back into the network. Returns the
/// rules for the exceptions.
///
/// The BPF programs give the host the replies of protocols with ports. Everything else is
/// masqueraded, and so is what was sent to a published port of this host, or goes to a virtual IP,
/// which the programs translate once more.
fn keep_clients(table: &mut Table, rules: &Rules) -> Vec<Rule> {
    let to_host = from_router().conntrack(Status::New).to_local();
    // After the chains in which others set marks.
    let before_dnat = BaseChain::filter(Hook::Prerouting, -140);
    add(
        table,
        "asked",
        before_dnat,
        [to_host.has_mark(0).set_mark(MASQUERADE)],
    );
    // The client may use the same port for a direct connection to the same container. Conntrack
    // doesn't see those, so it can't tell the two apart by itself.
    let other_ports = |family| {
        WITH_PORTS.map(|protocol| {
            of(family, hairpin())
                .is(Protocol, Value::protocol(protocol))
                .at_least(SourcePort, Value::port(EPHEMERAL))
                .snat_port(family, 1024..=EPHEMERAL - 1)
        })
    };
    // After all chains that masquerade: the first one that translates a source wins.
    let last = BaseChain::nat(Hook::Postrouting, 110);
    add(
        table,
        "redirected",
        last,
        [from_elsewhere().accept()]
            .into_iter()
            .chain(Family::ALL.into_iter().flat_map(other_ports)),
    );
    // With IPVS, the addresses of services are the host's, too. But it doesn't use conntrack's DNAT.
    let published = hairpin().has_mark(MASQUERADE).set_mark(0);
    let without = |rule: Rule, protocol| rule.is_not(Protocol, Value::protocol(protocol));
    let mut masqueraded = vec![
        published.conntrack(Status::Dnat),
        WITH_PORTS.into_iter().fold(hairpin(), without),
    ];
    for family in Family::ALL {
        let (set, key) = (format!("vips-{}", label(family)), [Destination(family)]);
        let vips = rules.vips.iter().filter(|vip| Family::of(**vip) == family);
        masqueraded.push(of(family, hairpin()).in_set(&key, &set));
        table
            .sets
            .insert(set, Set::new(&key, vips.map(|vip| (*vip).into())));
    }
    masqueraded.into_iter().map(Rule::masquerade).collect()
}

/// The set that matches packets which leave through the interface that they came in on, if that is
/// one of these.
fn pairs<'a>(names: impl Iterator<Item = &'a String>) -> Set {
    let pair = |name: &String| Value::concat([Value::name(name), Value::name(name)]);
    Set::new(&IN_AND_OUT, names.map(pair))
}

fn from_elsewhere() -> Rule {
    Rule::new().is_not(InputName, routers())
}

fn hairpin() -> Rule {
    Rule::new().in_set(&IN_AND_OUT, "hairpin")
}

#[cfg(test)]
mod tests;
