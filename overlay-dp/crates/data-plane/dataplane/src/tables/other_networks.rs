//! The policies of a container's other networks. Its traffic with the outside must pass these too, because a published
//! port or a route may lead through any of its networks.

use std::collections::HashMap;

use ipnetwork::IpNetwork;
use overlay_core::model::{Network, SubnetAlias, covers};
use overlay_core::policy::{
    Applicable, DefaultAction, Policy, PolicyDirection, Resolved, Selector,
};
use overlay_core::rules::{Peer, Rule, admitted_by_all, audited_outside};

/// What one of a container's networks means for one direction of its traffic with the outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherNetwork {
    /// That direction.
    pub direction: PolicyDirection,
    /// The ifindex of the port whose resolved addresses its `dns:` policies allow. Without one, they allow none.
    pub resolver: Option<u32>,
    name: String,
    subnets: Vec<IpNetwork>,
    /// What happens to the traffic that no policy matches.
    default: DefaultAction,
    /// The policies whose peer may be outside.
    policies: Vec<Policy>,
}

impl OtherNetwork {
    /// Picks from the policies that apply to the container on the network with this name and these subnets. Returns
    /// `None` if they admit everything. Policies in `for_containers` only mean containers, whatever their addresses.
    pub fn new(
        (name, subnets): (&str, Vec<IpNetwork>),
        (applicable, direction): (&Applicable<'_>, PolicyDirection),
        for_containers: &[String],
    ) -> Option<OtherNetwork> {
        let may_be_outside = |policy: &&Policy| match policy.rule.peer() {
            Selector::Any | Selector::Outside | Selector::Dns(_) => true,
            peer => peer.addresses().is_some_and(|range| {
                !subnets.iter().any(|subnet| covers(*subnet, range))
                    && !for_containers.contains(&policy.name)
            }),
        };
        let policies = applicable.of(direction);
        let policies = Vec::from_iter(policies.filter(may_be_outside).cloned());
        let default = applicable.default_action(direction);
        (default != DefaultAction::Allow || !policies.is_empty()).then(|| OtherNetwork {
            direction,
            resolver: None,
            name: name.to_owned(),
            subnets,
            default,
            policies,
        })
    }

    /// The network's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether both admit the same, as when all their policies come from a container's labels.
    pub fn is_like(&self, other: &OtherNetwork) -> bool {
        let [own, theirs] = [self, other].map(|one| one.policies.iter().map(|policy| &policy.rule));
        (self.direction, self.default) == (other.direction, other.default) && own.eq(theirs)
    }

    /// Its rules for what passes through a network with the subnets `carrier`. Clients within either network's
    /// subnets have [aliases](SubnetAlias).
    pub fn rules(
        &self,
        carrier: &[IpNetwork],
        public_subnets: &[IpNetwork],
        resolved: Option<&Resolved>,
    ) -> Vec<Rule> {
        let with_aliases = |policy: &Policy| {
            let mut rule = policy.compiled_with(resolved);
            if let Some(range) = policy.rule.from.addresses()
                && self.direction == PolicyDirection::Ingress
            {
                let subnets = self.subnets.iter().chain(carrier);
                for subnet in subnets.filter(|subnet| subnet.is_ipv4() == range.is_ipv4()) {
                    let denies = rule.action.denies();
                    let aliases = SubnetAlias::of_clients(range, *subnet, denies, public_subnets);
                    rule.peers.extend(aliases.into_iter().map(Peer::from));
                }
            }
            rule
        };
        let rules = self
            .default
            .complete(self.policies.iter().map(with_aliases).collect());
        rules.unwrap_or_else(|| vec![Rule::allow(vec![Peer::Any])])
    }
}

/// What the other networks add to a port's rules in one direction.
#[derive(Default)]
pub(super) struct OutsideRules {
    /// A second rule set, which admits all containers. `None` if it would admit everything.
    pub enforced: Option<Vec<Rule>>,
    /// These belong into the port's own rule set, because only that one records connections.
    pub audited: Vec<Rule>,
}

impl OutsideRules {
    /// The rules for a port in the network `carrier`.
    pub fn new<'a>(
        others: impl Iterator<Item = &'a OtherNetwork>,
        carrier: Option<&Network>,
        public_subnets: &[IpNetwork],
        resolved: &HashMap<u32, Resolved>,
    ) -> OutsideRules {
        let subnets = carrier.into_iter().flat_map(Network::subnets);
        let subnets = Vec::from_iter(subnets.map(|family| family.subnet));
        let mut peers = vec![Peer::Container];
        let all = Vec::from_iter(others.map(|other| {
            if other.direction == PolicyDirection::Egress {
                // The gateway's DNS server is this network's own affair.
                peers.extend(subnets.iter().copied().map(Peer::from));
            }
            let resolved = other.resolver.and_then(|ifindex| resolved.get(&ifindex));
            other.rules(&subnets, public_subnets, resolved)
        }));
        let mut enforced = admitted_by_all(&all);
        let is_open = enforced.iter().all(|rule| rule.ports.is_none());
        enforced.push(Rule::allow(peers));
        let audited = all.iter().flatten();
        OutsideRules {
            enforced: (!is_open).then_some(enforced),
            audited: audited
                .filter_map(|rule| audited_outside(rule, &subnets))
                .collect(),
        }
    }
}
