//! Renders rule sets to nftables, for the traffic that the programs can't filter: what pods send through
//! their host, and the interfaces that Docker adds to a container. `egress` loads the tables.
//!
//! A rule set is one chain, which leads to a chain for each of its port tables. It returns if a packet
//! may pass. All peers count as outside.

pub mod audit;
pub mod bridge;
mod queries;
pub mod sandbox;
#[cfg(test)]
mod tests;
pub mod verdicts;

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use overlay_common::policy::audit::{needs_allow_rule, would_drop};
use overlay_common::policy::{ALLOW, DENY, Direction, ICMP};
use overlay_common::wire::{PROTO_ICMP, PROTO_ICMPV6};
use overlay_core::policy::PortRange;
use overlay_core::rules::{Ports, RuleSet, RuleSets};
use overlay_netfilter::nftables::Field::{Destination, DestinationPort, Protocol, Source};
use overlay_netfilter::nftables::{Family, Rule, Set, Status, Table, Value};

use crate::nft::{add, label, of};
use verdicts::{AUDITED, DENIED};

/// The policies of a port, for its container's other interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The rule sets that the port has in the BPF maps.
    pub sets: RuleSets,
    /// See [`Renderer::subnets`].
    pub subnets: Vec<IpNetwork>,
}

impl Filter {
    /// Whether it drops any packet in a direction.
    pub fn enforces(&self, direction: Direction) -> bool {
        self.sets
            .get(direction)
            .is_some_and(|set| set.is_enforced())
    }
}

/// Describes the place where a rule set applies.
#[derive(Clone, Copy, Default)]
pub struct Renderer<'a> {
    /// The direction of the packets, as the container sees it.
    pub direction: Direction,
    /// Rules for addresses within these subnets mean containers, and match no peer here.
    pub subnets: &'a [IpNetwork],
    /// Whether an IPv4 proxy hides the peers' addresses. A rule that allows some addresses then admits
    /// nobody, and one that denies some denies all.
    pub hides_peers: bool,
    /// Whether to [record](audit) the connections in audit mode.
    pub records: bool,
    /// Whether packets pass even if the rule set denies them.
    pub never_drops: bool,
}

impl Renderer<'_> {
    /// Adds a rule set as `chain`, unless the table has that chain. The table also needs the [`verdicts`].
    pub fn add(&self, table: &mut Table, chain: &str, set: &RuleSet) {
        if table.chains.contains_key(chain) {
            return;
        }
        let mut ranges: Vec<_> = set.ranges_outside(self.subnets).collect();
        let mut hidden = Vec::new();
        if self.hides_peers {
            ranges.retain(|(range, _)| range.is_none_or(|range| range.is_ipv4()));
            hidden.extend(ranges.iter().map(|(_, id)| *id));
            ranges.retain(|(range, _)| range.is_none_or(|range| range.prefix() == 0));
        }
        let peer = match self.direction {
            Direction::Ingress => Source,
            Direction::Egress => Destination,
        };
        // Single addresses are in sets, so that a new peer changes no rule.
        let mut singles: BTreeMap<(String, Family), Vec<Value>> = BTreeMap::new();
        let mut wider = Vec::new();
        for (range, id) in ranges {
            let ports = format!("{chain}-{id:016x}");
            if !table.chains.contains_key(&ports) {
                self.add_ports(table, &ports, set.outside_ports(id, &hidden));
            }
            let Some(range) = range else {
                wider.push(Rule::new().goto(&ports));
                continue;
            };
            let (ip, family) = (range.ip(), Family::of(range.ip()));
            if range == IpNetwork::from(ip) {
                singles.entry((ports, family)).or_default().push(ip.into());
            } else {
                let rule = of(family, Rule::new()).is_within(peer(family), ip, range.mask());
                wider.push(rule.goto(&ports));
            }
        }
        let mut rules = Vec::new();
        for ((ports, family), ips) in singles {
            let (name, key) = (format!("{ports}-{}", label(family)), [peer(family)]);
            rules.push(of(family, Rule::new()).in_set(&key, &name).goto(&ports));
            table.sets.insert(name, Set::new(&key, ips));
        }
        // A range always matches, unless an earlier agent couldn't write all entries of the rule set.
        rules.extend(wider.into_iter().chain([Rule::new().goto(DENIED)]));
        add(table, chain, None, rules);
    }

    fn add_ports(&self, table: &mut Table, chain: &str, entries: Vec<(Option<Ports>, u64)>) {
        let mut rules = Vec::new();
        for (ports, actions) in entries {
            for rule in conditions(ports) {
                if actions & (ALLOW | DENY) != ALLOW {
                    rules.push(if self.never_drops {
                        rule.leave()
                    } else {
                        rule.goto(DENIED)
                    });
                    continue;
                }
                if self.records && needs_allow_rule(actions) {
                    let record = audit::add_to(table, self.direction.into());
                    rules.push(rule.clone().jump(&record));
                }
                rules.push(if would_drop(actions) {
                    rule.goto(AUDITED)
                } else {
                    rule.leave()
                });
            }
        }
        add(table, chain, None, rules);
    }
}

/// Limits a rule to the packets that policies apply to.
fn not_replies(direction: Direction, rule: &Rule) -> impl Iterator<Item = Rule> + use<> {
    [rule.clone().is_from_client()]
        .into_iter()
        .chain(if_invalid(direction, rule))
}

/// Limits a rule to the packets that belong to no connection, if a container sends them. A raw socket can, and the host
/// forwards them. Such packets from elsewhere reach no container, because NAT ignores them.
fn if_invalid(direction: Direction, rule: &Rule) -> impl Iterator<Item = Rule> + use<> {
    (direction == Direction::Egress)
        .then(|| rule.clone().conntrack(Status::Invalid))
        .into_iter()
}

/// The rules, still without verdicts, that together match these ports.
fn conditions(ports: Option<Ports>) -> Vec<Rule> {
    let Some(Ports { protocol, range }) = ports else {
        return vec![Rule::new()];
    };
    let with = |rule: Rule, number| rule.is(Protocol, Value::protocol(number));
    if protocol == ICMP {
        return vec![
            with(of(Family::Ipv4, Rule::new()), PROTO_ICMP),
            with(of(Family::Ipv6, Rule::new()), PROTO_ICMPV6),
        ];
    }
    let mut rule = with(Rule::new(), protocol);
    if range != PortRange::ALL {
        rule = rule
            .at_least(DestinationPort, Value::port(range.first))
            .at_most(DestinationPort, Value::port(range.last));
    }
    vec![rule]
}
