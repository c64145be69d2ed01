//! Evaluates rules for all protocols and ports at once. A property test holds this against the programs' lookup.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use overlay_common::policy::{HIDDEN, Query, Subject};
use overlay_common::wire::ip16;
use rangemap::RangeInclusiveSet;

use super::{Effect, Peer, Ports, Rule};
use crate::policy::{PolicyProtocol, PortRange};

/// The last protocol's last port.
const LAST: u32 = (1 << 24) - 1;

/// A set of protocols and ports. Each protocol has a block of numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic(RangeInclusiveSet<u32>);

/// A packet of the container with this service's identity, or else of a peer outside the network.
pub fn query_for(ip: IpAddr, service: Option<u32>) -> Query {
    let (group, role) = match service {
        Some(_) => (Subject::SERVICE, Subject::CONTAINER),
        None => (Subject::OUTSIDE, Subject::NONE),
    };
    let family = if ip.is_ipv4() {
        Subject::IPV4
    } else {
        Subject::IPV6
    };
    Query {
        ip: ip16(ip),
        family,
        group,
        role,
        identity: service.unwrap_or(0),
        ..Query::default()
    }
}

/// Addresses in `within`, among which is one of each kind that the rules tell apart.
pub fn sample_addresses(rules: &[Rule], within: IpNetwork) -> BTreeSet<IpAddr> {
    let after = |range: IpNetwork| match range.broadcast() {
        IpAddr::V4(last) => IpAddr::from(Ipv4Addr::from_bits(last.to_bits().wrapping_add(1))),
        IpAddr::V6(last) => Ipv6Addr::from_bits(last.to_bits().wrapping_add(1)).into(),
    };
    let bounds = ranges(rules)
        .chain([within])
        .flat_map(|range| [range.network(), after(range)]);
    bounds.filter(|ip| within.contains(*ip)).collect()
}

/// An address in `within` that no narrower range of the rules has, if there is one.
pub fn unnamed_address(rules: &[Rule], within: IpNetwork) -> IpAddr {
    let is_unnamed = |ip: &IpAddr| {
        ranges(rules).all(|range| range.prefix() <= within.prefix() || !range.contains(*ip))
    };
    sample_addresses(rules, within)
        .into_iter()
        .find(is_unnamed)
        .unwrap_or(within.network())
}

/// The address ranges that the rules name.
pub(super) fn ranges(rules: &[Rule]) -> impl Iterator<Item = IpNetwork> {
    let peers = rules
        .iter()
        .flat_map(|rule| &rule.peers)
        .filter_map(|peer| match peer {
            Peer::Addresses { range, except } => Some(except.iter().chain([range])),
            _ => None,
        });
    peers.flatten().copied()
}

impl Traffic {
    /// What the rules let pass for the peer of `query`, whose protocol and port are ignored.
    pub fn admitted(rules: &[Rule], query: &Query) -> Traffic {
        Traffic::admitted_if(rules, |rule| rule.matches_peer(query))
    }

    /// What those of the rules let pass that are about a peer.
    pub(super) fn admitted_if(rules: &[Rule], has_peer: impl Fn(&Rule) -> bool) -> Traffic {
        let matching = |action| {
            let rules = rules
                .iter()
                .filter(|rule| rule.action == action && has_peer(rule));
            Traffic(rules.flat_map(|rule| Traffic::of_rule(rule).0).collect())
        };
        matching(Effect::Allow).and(&matching(Effect::Deny).complement())
    }

    /// All protocols and ports.
    pub fn everything() -> Traffic {
        Traffic(std::iter::once(0..=LAST).collect())
    }

    /// What a rule is about.
    pub fn of_rule(rule: &Rule) -> Traffic {
        rule.ports.as_ref().map_or_else(Traffic::everything, |all| {
            Traffic::of_ports(all.iter().map(|ports| (ports.protocol, ports.range)))
        })
    }

    /// These ports, each with its protocol's number.
    pub fn of_ports(ports: impl IntoIterator<Item = (u8, PortRange)>) -> Traffic {
        Traffic(
            ports
                .into_iter()
                .filter(|(_, range)| range.first <= range.last)
                .map(|(protocol, range)| {
                    number(protocol, range.first)..=number(protocol, range.last)
                })
                .collect(),
        )
    }

    /// As [`Rule::ports`] has it. Packets that hide their ports are left out, unless it has everything.
    pub(super) fn ports(&self) -> Option<Vec<Ports>> {
        let protocols = (0..=u8::MAX).filter(|protocol| *protocol != HIDDEN);
        let ports = protocols.flat_map(|protocol| {
            let ranges = self.ranges_of(protocol).into_iter();
            ranges.map(move |range| Ports { protocol, range })
        });
        (*self != Traffic::everything()).then(|| ports.collect())
    }

    fn ranges_of(&self, protocol: u8) -> Vec<PortRange> {
        let own = self.and(&Traffic::of_ports([(protocol, PortRange::ALL)])).0;
        let ranges = own.into_iter().map(|range| PortRange {
            first: *range.start() as u16,
            last: *range.end() as u16,
        });
        ranges.collect()
    }

    /// Whether it has nothing.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has a port.
    pub fn contains(&self, protocol: u8, port: u16) -> bool {
        self.0.contains(&number(protocol, port))
    }

    /// The intersection.
    #[must_use]
    pub fn and(&self, other: &Traffic) -> Traffic {
        Traffic(self.0.intersection(&other.0).collect())
    }

    /// The union.
    #[must_use]
    pub fn or(&self, other: &Traffic) -> Traffic {
        Traffic(self.0.union(&other.0).collect())
    }

    /// Everything else.
    #[must_use]
    pub fn complement(&self) -> Traffic {
        Traffic(self.0.gaps(&(0..=LAST)).collect())
    }
}

fn number(protocol: u8, port: u16) -> u32 {
    u32::from(protocol) << 16 | u32::from(port)
}

/// As in `tcp 80,443, icmp`. Only the protocols of policies are named.
impl fmt::Display for Traffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.last() {
            None => return f.write_str("nothing"),
            Some(range) if *range == (0..=LAST) => return f.write_str("anything"),
            Some(range) if *range.end() == LAST => {
                return write!(f, "anything but {}", self.complement());
            }
            Some(_) => {}
        }
        let of_protocol = |protocol: PolicyProtocol| {
            let ranges = self.ranges_of(protocol.number());
            match ranges[..] {
                [] => None,
                [PortRange::ALL] => Some(protocol.name().to_owned()),
                _ => Some(format!(
                    "{} {}",
                    protocol.name(),
                    Vec::from_iter(ranges.iter().map(PortRange::to_string)).join(",")
                )),
            }
        };
        let protocols = PolicyProtocol::ALL.into_iter().filter_map(of_protocol);
        f.write_str(&Vec::from_iter(protocols).join(", "))
    }
}
