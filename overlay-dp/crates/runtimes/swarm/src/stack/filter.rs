//! Compiles a service's policies on one network as its agent will, and evaluates them for the peers in a file.

use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;
use overlay_core::model::Vni;
use overlay_core::policy::{
    Applicable, DefaultAction, Policy, PolicyDirection, Selector, identity,
};
use overlay_core::rules::{
    Peer, Rule, Traffic, admitted_by_all, query_for, sample_addresses, unnamed_address,
};

use super::file::Stack;
use super::labels::Member;

/// The ranges from which subnets are chosen. The first is the default.
const POOLS: [&str; 3] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];

/// A network's subnet, or else the ranges in which it may be.
pub fn possible_subnets(subnet: Option<IpNetwork>) -> Vec<IpNetwork> {
    subnet.map_or_else(
        || POOLS.iter().filter_map(|pool| pool.parse().ok()).collect(),
        |subnet| vec![subnet],
    )
}

/// One direction of a service on a network.
pub struct Filter {
    policies: Vec<Policy>,
    default: DefaultAction,
    direction: PolicyDirection,
    subnet: Option<IpNetwork>,
}

impl Filter {
    /// A network of another driver has no policies.
    pub fn new(
        stack: &Stack,
        member: &Member<'_>,
        key: &str,
        direction: PolicyDirection,
    ) -> Filter {
        let network = stack.networks.get(key).filter(|network| network.is_ours());
        let labels = member.policies.iter().filter(|label| {
            network.is_some()
                && label.rule.direction == direction
                && label.network.iter().all(|own| own == key)
        });
        Filter {
            policies: labels
                .filter_map(|label| {
                    Some(Policy {
                        name: label.name.clone(),
                        vni: Vni::new(1)?,
                        rule: label.rule.clone(),
                    })
                })
                .collect(),
            default: network
                .and_then(|network| network.wanted().ok())
                .map(|wanted| wanted.policy_default)
                .unwrap_or_default(),
            direction,
            subnet: network.and_then(|network| network.subnet()),
        }
    }

    /// The policies that aren't in audit mode.
    pub fn enforced(&self) -> impl Iterator<Item = &Policy> {
        self.policies.iter().filter(|policy| !policy.rule.audit)
    }

    /// What a container of the network gets at some address, and whether that depends on the address. Policies
    /// name it by the selectors for which `is_named` is true.
    pub fn with_container(&self, is_named: impl Fn(&Selector) -> bool) -> (Traffic, bool) {
        let stand_in = identity("/");
        let rules = self.rules(|peer| is_named(peer).then_some(Peer::Service(stand_in)));
        let at = |subnet: &IpNetwork| {
            sample_addresses(&rules, *subnet)
                .into_iter()
                .map(|ip| Traffic::admitted(&rules, &query_for(ip, Some(stand_in))))
        };
        let subnets = possible_subnets(self.subnet);
        let most = subnets
            .iter()
            .take(1)
            .flat_map(at)
            .fold(Traffic::default(), |all, more| all.or(&more));
        let is_uncertain = subnets.iter().flat_map(at).any(|other| other != most);
        (most, is_uncertain)
    }

    /// What a peer outside the networks gets from all of them: a range, a DNS name, or any other.
    pub fn with_outside(networks: &[Filter], peer: &Selector) -> Traffic {
        let resolve = |named: &Selector| match (named, peer) {
            (Selector::Dns(pattern), Selector::Dns(name))
                if pattern == name || pattern.matches(&name.to_string()) =>
            {
                Some(Peer::Outside)
            }
            _ => None,
        };
        let rules = Vec::from_iter(networks.iter().map(|filter| filter.rules(resolve)));
        let rules = admitted_by_all(&rules);
        let range = peer
            .addresses()
            .or(IpNetwork::new(Ipv4Addr::UNSPECIFIED.into(), 0).ok());
        range
            .map(|range| {
                Traffic::admitted(&rules, &query_for(unnamed_address(&rules, range), None))
            })
            .unwrap_or_default()
    }

    /// `resolve` stands in for the agent's tables of names.
    fn rules(&self, resolve: impl Fn(&Selector) -> Option<Peer>) -> Vec<Rule> {
        let rules =
            Applicable::new(self.default, &self.policies, &[]).compile(self.direction, |policy| {
                let mut rule = policy.compiled();
                rule.peers.extend(resolve(policy.rule.peer()));
                rule
            });
        rules.unwrap_or_else(|| vec![Rule::allow(vec![Peer::Any])])
    }
}
