//! The policies of one network, and the rules that they give each of its ports.

use std::net::{IpAddr, Ipv6Addr};

use overlay_common::policy::Direction;

use super::port::Port;
use crate::policy::{Policy, PolicyAction};
use crate::rules::{Peer, Rule};

/// The policies of one network: who may reach whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetPolicies {
    /// [Resolved](Policy::resolved), in the order of their names.
    pub policies: Vec<Policy>,
    /// Whether containers receive only what a policy allows.
    pub deny: bool,
}

impl NetPolicies {
    /// Whether everyone may reach everyone.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && !self.deny
    }

    /// The rules for one direction of a port; `None` if it is open. If a policy allows something,
    /// everything else is denied.
    pub(super) fn rules(&self, port: &Port, direction: Direction) -> Option<Vec<Rule>> {
        let record = &port.record;
        if record.router {
            return None;
        }
        let ips = || record.ips.iter().map(|(ip, _)| address(ip));
        let applies = |Policy { rule, .. }: &&Policy| {
            Direction::from(rule.direction) == direction
                && rule.is_about(&port.name, record.service.as_deref(), ips())
        };
        let policies = self.policies.iter().filter(applies);
        let mut rules: Vec<Rule> = policies.map(Policy::compiled).collect();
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

fn address(ip: &[u8; 16]) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from_octets(*ip)).to_canonical()
}
