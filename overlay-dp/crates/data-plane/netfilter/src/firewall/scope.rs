//! Lists the sets of connections that a remedy's rule could match, the simplest first. No I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use super::logic::{ALWAYS, Block, Cond, Logic};
use super::switch::Case;
use crate::nftables::Family;

/// The number of exceptions that a rule may have, for clients and for the host's addresses.
const MAX_EXCEPTIONS: usize = 16;

/// The connections to a port that a rule matches.
pub struct Scope {
    pub destinations: Destinations,
    /// The ranges of clients that the rule doesn't match.
    pub exceptions: Vec<String>,
}

/// The host's addresses that a rule matches.
#[derive(Clone)]
pub enum Destinations {
    Only(IpNetwork),
    AllExcept(Vec<IpNetwork>),
}

impl Scope {
    /// The scopes to try for a rule that drops, or else accepts. Connections should pass under the
    /// condition `wanted`, and still get the wrong verdict under `remaining`.
    pub fn candidates(
        logic: &mut Logic,
        case: &Case,
        wanted: Cond,
        remaining: Cond,
        drops: bool,
    ) -> Vec<Scope> {
        let mut all = Vec::new();
        let protected = if drops {
            wanted
        } else {
            logic.and_not(case.domain, wanted)
        };
        for destinations in Destinations::candidates(logic, case, remaining, protected) {
            let matches = destinations.condition(logic);
            let wanted = logic.and(wanted, matches);
            let needed = exceptions(logic, case, wanted, drops).filter(|ranges| !ranges.is_empty());
            // Earlier rules may already deal with the other clients, so the first try has no exceptions.
            for exceptions in [Vec::new()].into_iter().chain(needed) {
                all.push(Scope {
                    destinations: destinations.clone(),
                    exceptions,
                });
            }
        }
        all
    }
}

impl Destinations {
    /// `protected` is the condition under which the rule would give the wrong verdict.
    fn candidates(
        logic: &mut Logic,
        case: &Case,
        remaining: Cond,
        protected: Cond,
    ) -> Vec<Destinations> {
        let mut all = vec![Destinations::AllExcept(Vec::new())];
        if let Some(address) = case.origin.address {
            all.push(Destinations::Only(address.into()));
            return all;
        }
        let family = case.family();
        let [affected, protected, own] = [remaining, protected, case.domain]
            .map(|condition| logic.project(Block::Host, condition));
        // The addresses of other cases are exceptions too.
        let unicast = logic.is_unicast(Block::Host, family);
        let protected = logic.select(own, protected, unicast);
        let spared = logic.and_not(protected, affected);
        let [affected, spared] = [affected, spared].map(|addresses| {
            let prefixes = logic.prefixes(Block::Host, addresses, width(family));
            let subnets =
                prefixes.flat_map(|(first, len)| IpNetwork::new(ip(family, first), len as u8));
            Vec::from_iter(subnets.take(MAX_EXCEPTIONS + 1))
        });
        let is_shorter = (1..affected.len()).contains(&spared.len());
        all.extend(is_shorter.then_some(Destinations::AllExcept(spared)));
        all.extend(affected.first().copied().map(Destinations::Only));
        all
    }

    fn condition(&self, logic: &mut Logic) -> Cond {
        match self {
            Destinations::Only(subnet) => logic.is_in_subnet(Block::Host, *subnet),
            Destinations::AllExcept(subnets) => {
                logic.except_subnets(ALWAYS, Block::Host, subnets.iter().copied())
            }
        }
    }
}

/// The ranges of clients that a rule must not match. `None` if there are too many.
fn exceptions(logic: &mut Logic, case: &Case, wanted: Cond, drops: bool) -> Option<Vec<String>> {
    let (family, admitted) = (case.family(), logic.clients(wanted));
    let spared = if drops {
        admitted
    } else {
        logic.and_not(case.clients, admitted)
    };
    // The addresses that no client has go to the side that makes the rule shorter.
    let choices = [spared, logic.select(case.clients, spared, ALWAYS)];
    let ranges = choices
        .into_iter()
        .filter_map(|choice| logic.ranges(choice, width(family), MAX_EXCEPTIONS))
        .min_by_key(Vec::len)?;
    let texts = ranges.iter().map(|range| {
        let (first, last) = (ip(family, *range.start()), ip(family, *range.end()));
        format!("{first}-{last}")
    });
    Some(texts.collect())
}

fn width(family: Family) -> u32 {
    match family {
        Family::Ipv4 => Ipv4Addr::BITS,
        Family::Ipv6 => Ipv6Addr::BITS,
    }
}

fn ip(family: Family, bits: u128) -> IpAddr {
    match family {
        Family::Ipv4 => Ipv4Addr::from_bits(bits as u32).into(),
        Family::Ipv6 => Ipv6Addr::from_bits(bits).into(),
    }
}
