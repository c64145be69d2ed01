//! The policies of one network, and the rules that they give each of its ports.

use std::net::{IpAddr, Ipv6Addr};

use overlay_common::policy::Direction;

use super::names::Names;
use super::port::Port;
use crate::model::is_same_name;
use crate::model::placeholder::is_placeholder;
use crate::policy::{Policy, PolicyAction, Selector};
use crate::rules::{Peer, Rule};

/// The policies of one network: who may reach whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetPolicies {
    /// In the order of their names.
    pub policies: Vec<Policy>,
    /// Whether containers receive only what a policy allows.
    pub deny: bool,
}

impl NetPolicies {
    /// Whether everyone may reach everyone.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && !self.deny
    }

    /// The names of the containers that are the peers of policies.
    pub(super) fn named_peers(&self) -> impl Iterator<Item = &str> {
        self.policies.iter().filter_map(|it| match it.rule.peer() {
            Selector::Container(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Whether rules may have the addresses of the container with this name.
    pub(super) fn depend_on(&self, name: &str) -> bool {
        let mut peers = self.named_peers();
        peers.any(|peer| is_same_name(peer, name) || is_placeholder(name))
    }

    /// The rules for one direction of a port; `None` if it is open. If a policy allows something,
    /// everything else is denied.
    pub(super) fn rules(
        &self,
        port: &Port,
        direction: Direction,
        names: &Names,
    ) -> Option<Vec<Rule>> {
        let record = &port.record;
        if record.router {
            return None;
        }
        if port.is_unidentified && !self.policies.is_empty() {
            return Some(Vec::new());
        }
        let ips = || record.ips.iter().map(|(ip, _)| address(ip));
        let applies = |Policy { rule, .. }: &&Policy| {
            Direction::from(rule.direction) == direction
                && rule.is_about(&port.name, record.service.as_deref(), ips())
        };
        let policies = self.policies.iter().filter(applies);
        let mut rules: Vec<Rule> = policies.map(|it| resolve(it, names)).collect();
        let is_isolated = (self.deny && direction == Direction::Ingress)
            || rules.iter().any(|rule| rule.action == PolicyAction::Allow);
        match is_isolated {
            true => {}
            false if rules.is_empty() => return None,
            false => rules.push(Rule::allow(vec![Peer::Any])),
        }
        Some(rules)
    }
}

/// A policy's rule, with the addresses of the container that it names. A container whose name is
/// unknown may be that one: no policy allows it by name, and each that denies by name denies it.
fn resolve(policy: &Policy, names: &Names) -> Rule {
    let mut rule = policy.compiled();
    if let Selector::Container(name) = policy.rule.peer() {
        let mut ips = names.addresses(policy.vni, name);
        if rule.action == PolicyAction::Deny {
            ips.extend(names.unnamed(policy.vni));
        }
        rule.peers = ips.iter().map(|ip| address(ip).into()).collect();
    }
    rule
}

fn address(ip: &[u8; 16]) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from_octets(*ip)).to_canonical()
}
