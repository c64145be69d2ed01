//! The policies of one network, and the rules that they give each of its ports.

use std::net::{IpAddr, Ipv6Addr};

use overlay_common::policy::Direction;

use super::names::Names;
use super::port::Port;
use crate::model::placeholder::is_placeholder;
use crate::model::{Network, Subnet, SubnetAlias, is_same_name};
use crate::policy::{DefaultAction, Policy, PolicyAction, PolicyDirection, Resolved, Selector};
use crate::rules::{Effect, Peer, Rule};

/// The policies of one network: who may reach whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetPolicies {
    /// In the order of their names.
    pub policies: Vec<Policy>,
    /// What happens to the traffic to containers that no policy matches.
    pub default: DefaultAction,
}

/// The policies in a container's labels. They apply to its port, whatever their subject is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnPolicies {
    /// The policies.
    pub policies: Vec<Policy>,
    /// Those that the container's image has brought along. See [`OwnPolicies::add_to`].
    pub of_image: Vec<Policy>,
    /// The names of those that admit containers of another of the container's networks by address. Here
    /// they admit nobody, because only an outside client could have such an address.
    pub for_other_networks: Vec<String>,
    /// Whether nothing may pass, because the labels are unknown or have a mistake.
    pub is_closed: bool,
}

/// The rules for one direction of a port.
pub(super) struct PortRules {
    /// Those for DNS names have no peers.
    pub fixed: Vec<Rule>,
    /// The same with the addresses that the container has resolved, if any rule has a DNS name.
    pub resolved: Option<Vec<Rule>>,
}

impl OwnPolicies {
    /// Adds the labels to the operator's policies for the container. An image may only restrict it, so
    /// its allow policies don't count in a direction in which the container is isolated already.
    pub fn add_to<'a>(&'a self, all: &mut Vec<&'a Policy>, default: DefaultAction) {
        all.extend(&self.policies);
        let restricts = |Policy { rule, .. }: &&Policy| {
            rule.action == PolicyAction::Deny
                || default.with_rules(rule.direction, all.iter().map(|policy| &policy.rule))
                    != DefaultAction::Deny
        };
        let of_image = Vec::from_iter(self.of_image.iter().filter(restricts));
        all.extend(of_image);
    }

    /// Whether rules may have the addresses of the container with this name.
    pub(super) fn depend_on(&self, name: &str) -> bool {
        depend_on(&self.policies, name) || depend_on(&self.of_image, name)
    }

    /// Whether a policy has a container as its peer.
    pub(super) fn has_named_peers(&self) -> bool {
        named_peers(&self.policies)
            .chain(named_peers(&self.of_image))
            .next()
            .is_some()
    }
}

impl NetPolicies {
    /// Whether everyone may reach everyone.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.default == DefaultAction::Allow
    }

    /// Whether a policy has a container as its peer.
    pub(super) fn has_named_peers(&self) -> bool {
        named_peers(&self.policies).next().is_some()
    }

    /// Whether rules may have the addresses of the container with this name.
    pub(super) fn depend_on(&self, name: &str) -> bool {
        depend_on(&self.policies, name)
    }

    /// The rules for one direction of a port; `None` if it is open. If a policy allows something,
    /// everything else is denied.
    pub(super) fn rules(
        &self,
        (port, own): (&Port, Option<&OwnPolicies>),
        direction: Direction,
        (names, resolved): (&Names, Option<&Resolved>),
        network: Option<&Network>,
    ) -> Option<PortRules> {
        let (record, direction) = (&port.record, direction.into());
        if record.router {
            return None;
        }
        let is_closed = own.map_or(port.has_own_policies, |own| own.is_closed);
        let is_enforced = |it: &Policy| !it.rule.audit;
        if is_closed || (port.is_unidentified && self.policies.iter().any(is_enforced)) {
            return Some(PortRules {
                fixed: Vec::new(),
                resolved: None,
            });
        }
        let ips = || record.ips.iter().map(|(ip, _)| address(ip));
        let applies = |policy: &&Policy| {
            let is_about =
                |name: &str| policy.rule.is_about(name, record.service.as_deref(), ips());
            is_about(&port.name) || port.container_name.as_deref().is_some_and(is_about)
        };
        let compile = |policy: &&Policy| {
            let mut rule = resolve(policy, names, network);
            if own.is_some_and(|own| own.for_other_networks.contains(&policy.name)) {
                rule.peers.clear();
            }
            rule
        };
        let mut policies: Vec<&Policy> = self.policies.iter().filter(applies).collect();
        if let Some(own) = own {
            own.add_to(&mut policies, self.default);
        }
        policies.retain(|policy| policy.rule.direction == direction);
        let mut fixed: Vec<Rule> = policies.iter().map(compile).collect();
        let all = |action| Rule {
            action,
            ..Rule::allow(vec![Peer::Any])
        };
        match self
            .default
            .with_rules(direction, policies.iter().map(|it| &it.rule))
        {
            DefaultAction::Deny => {}
            DefaultAction::Audit => fixed.extend([Effect::Allow, Effect::AuditIsolate].map(all)),
            DefaultAction::Allow if fixed.is_empty() => return None,
            DefaultAction::Allow => fixed.push(all(Effect::Allow)),
        }
        let resolved = policies
            .iter()
            .any(|it| it.rule.domain().is_some())
            .then(|| {
                let mut rules = fixed.clone();
                for (rule, policy) in rules.iter_mut().zip(policies) {
                    let ips = policy.rule.domain().and_then(|it| resolved?.get(it));
                    rule.peers
                        .extend(ips.into_iter().flatten().map(|ip| Peer::from(*ip)));
                }
                rules
            });
        Some(PortRules { fixed, resolved })
    }
}

/// The names of the containers that are the peers of policies.
fn named_peers(policies: &[Policy]) -> impl Iterator<Item = &str> {
    policies.iter().filter_map(|it| match it.rule.peer() {
        Selector::Container(name) => Some(name.as_str()),
        _ => None,
    })
}

fn depend_on(policies: &[Policy], name: &str) -> bool {
    named_peers(policies).any(|peer| is_same_name(peer, name) || is_placeholder(name))
}

/// A policy's rule, with the addresses of the container that it names. A container whose name is
/// unknown may be that one: no policy allows it by name, and each that denies by name denies it.
fn resolve(policy: &Policy, names: &Names, network: Option<&Network>) -> Rule {
    let mut rule = policy.compiled();
    if let Selector::Container(name) = policy.rule.peer() {
        let mut ips = names.addresses(policy.vni, name);
        if matches!(rule.action, Effect::Deny | Effect::AuditDeny) {
            ips.extend(names.unnamed(policy.vni));
        }
        rule.peers = ips.iter().map(|ip| address(ip).into()).collect();
    }
    if let Selector::Addresses(range) = policy.rule.peer()
        && policy.rule.direction == PolicyDirection::Ingress
        && let Some(Subnet { subnet, .. }) =
            network.and_then(|network| network.subnet_of(range.ip()))
    {
        let aliases = SubnetAlias::of_clients(*range, subnet, rule.action.denies());
        rule.peers.extend(aliases.map(Peer::from));
    }
    rule
}

fn address(ip: &[u8; 16]) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from_octets(*ip)).to_canonical()
}
