//! The policies of one network, and the rules that they give each of its ports.

use ipnetwork::IpNetwork;
use overlay_common::policy::Direction;
use overlay_core::model::{Network, Stack, Subnet, SubnetAlias, ip_addr};
use overlay_core::policy::{
    Applicable, DefaultAction, Policy, PolicyDirection, Resolved, Selector,
};
use overlay_core::rules::{Effect, Peer, Rule};

use super::names::Names;
use super::port::Port;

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
    /// Those that the container's image has brought along. See [`Applicable::new`].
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
    /// The peers of the policies.
    pub(super) fn peers(&self) -> impl Iterator<Item = &Selector> {
        let all = self.policies.iter().chain(&self.of_image);
        all.map(|policy| policy.rule.peer())
    }

    /// Whether a policy has a container or a stack as its peer.
    pub(super) fn has_named_peers(&self) -> bool {
        self.peers()
            .any(|peer| matches!(peer, Selector::Container(_) | Selector::Stack(_)))
    }
}

impl NetPolicies {
    /// Whether everyone may reach everyone.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.default == DefaultAction::Allow
    }

    /// The peers of the policies.
    pub(super) fn peers(&self) -> impl Iterator<Item = &Selector> {
        self.policies.iter().map(|policy| policy.rule.peer())
    }

    /// The rules for one direction of a port; `None` if it is open. If a policy allows something,
    /// everything else is denied. `subnets` has those of all networks that aren't private.
    pub(super) fn rules(
        &self,
        (port, own): (&Port, Option<&OwnPolicies>),
        direction: Direction,
        (names, resolved): (&Names, Option<&Resolved>),
        (network, subnets): (Option<&Network>, &[IpNetwork]),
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
        let own_names = Vec::from_iter(
            port.container_name
                .as_deref()
                .into_iter()
                .chain([&*port.name]),
        );
        let ips = Vec::from_iter(record.ips.iter().map(|(ip, _)| ip_addr(ip)));
        let (service, stack) = (record.service.as_deref(), &record.stack);
        let of_network = Applicable::select(&self.policies, &own_names, service, stack, &ips);
        let (labels, of_image) = own.map_or_else(Default::default, |own| {
            (&own.policies[..], &own.of_image[..])
        });
        let applicable = Applicable::new(self.default, of_network.chain(labels), of_image);
        let compile = |resolved: Option<&Resolved>| {
            applicable.compile(direction, |policy| {
                let mut rule = resolve(policy, (names, resolved), network, subnets);
                if own.is_some_and(|own| own.for_other_networks.contains(&policy.name)) {
                    rule.peers.clear();
                }
                rule
            })
        };
        let fixed = compile(None)?;
        let has_domains = applicable
            .of(direction)
            .any(|policy| policy.rule.domain().is_some());
        let resolved = has_domains.then(|| compile(resolved)).flatten();
        Some(PortRules { fixed, resolved })
    }
}

/// A policy's rule, with the container or the stack that it names. A container whose name or stack is
/// unknown may be meant: no such policy allows it, and each that denies also denies it.
fn resolve(
    policy: &Policy,
    (names, resolved): (&Names, Option<&Resolved>),
    network: Option<&Network>,
    subnets: &[IpNetwork],
) -> Rule {
    let mut rule = policy.compiled_with(resolved);
    if let Selector::Container(name) = policy.rule.peer() {
        let mut ips = names.addresses(policy.vni, name);
        if matches!(rule.action, Effect::Deny | Effect::AuditDeny) {
            ips.extend(names.unnamed(policy.vni));
        }
        rule.peers = ips.iter().map(|ip| ip_addr(ip).into()).collect();
    }
    if let Selector::Stack(name) = policy.rule.peer() {
        let denies = rule.action.denies();
        let is_meant = |stack: &Stack| stack.is(name) || denies && stack.may_be(name);
        rule.peers = names.stacks.peers(policy.vni, is_meant);
    }
    if let Selector::Addresses(range) = policy.rule.peer()
        && policy.rule.direction == PolicyDirection::Ingress
        && let Some(Subnet { subnet, .. }) =
            network.and_then(|network| network.subnet_of(range.ip()))
    {
        let aliases = SubnetAlias::of_clients(*range, subnet, rule.action.denies(), subnets);
        rule.peers.extend(aliases.into_iter().map(Peer::from));
    }
    rule
}
