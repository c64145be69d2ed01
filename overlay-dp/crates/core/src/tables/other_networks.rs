//! The policies of a container's other networks. Clients from outside must pass these too, because a published port
//! may lead through any of its networks.

use ipnetwork::IpNetwork;

use crate::model::{Network, SubnetAlias, covers};
use crate::policy::{Applicable, DefaultAction, Policy, PolicyDirection, Selector};
use crate::rules::{Peer, Rule, admitted_by_all, audited_outside};

/// What one of a container's networks means for clients from outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherNetwork {
    name: String,
    subnets: Vec<IpNetwork>,
    /// What happens to the traffic that no policy matches.
    default: DefaultAction,
    /// The ingress policies whose peer may be outside.
    policies: Vec<Policy>,
}

impl OtherNetwork {
    /// Picks from the policies that apply to the container on the network with this name and these subnets. Returns
    /// `None` if they admit all clients. Policies in `for_containers` only mean containers, whatever their addresses.
    pub fn new(
        (name, subnets): (&str, Vec<IpNetwork>),
        applicable: &Applicable<'_>,
        for_containers: &[String],
    ) -> Option<OtherNetwork> {
        let may_be_outside = |policy: &&Policy| match policy.rule.peer() {
            Selector::Any | Selector::Outside => true,
            peer => peer.addresses().is_some_and(|range| {
                !subnets.iter().any(|subnet| covers(*subnet, range))
                    && !for_containers.contains(&policy.name)
            }),
        };
        let policies = applicable.of(PolicyDirection::Ingress);
        let policies = Vec::from_iter(policies.filter(may_be_outside).cloned());
        let default = applicable.default_action(PolicyDirection::Ingress);
        (default != DefaultAction::Allow || !policies.is_empty()).then(|| OtherNetwork {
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

    /// Its rules for the clients that come through a network with the subnets `carrier`. Clients within either
    /// network's subnets have [aliases](SubnetAlias::of_clients).
    pub fn rules(&self, carrier: &[IpNetwork], public_subnets: &[IpNetwork]) -> Vec<Rule> {
        let with_aliases = |policy: &Policy| {
            let mut rule = policy.compiled();
            if let Some(range) = policy.rule.peer().addresses() {
                let subnets = self.subnets.iter().chain(carrier);
                for subnet in subnets.filter(|subnet| subnet.is_ipv4() == range.is_ipv4()) {
                    let denies = rule.action.denies();
                    let aliases = SubnetAlias::of_clients(range, *subnet, denies, public_subnets);
                    rule.peers.extend(aliases.into_iter().map(Peer::from));
                }
            }
            rule
        };
        let applicable = Applicable::new(self.default, &self.policies, &[]);
        let rules = applicable.compile(PolicyDirection::Ingress, with_aliases);
        rules.unwrap_or_else(|| vec![Rule::allow(vec![Peer::Any])])
    }
}

/// What the other networks add to a port's ingress rules.
#[derive(Default)]
pub(super) struct OutsideRules {
    /// A second rule set, which admits all containers. `None` if it would admit everything.
    pub enforced: Option<Vec<Rule>>,
    /// These belong into the port's own rule set, because only that one records connections.
    pub audited: Vec<Rule>,
}

impl OutsideRules {
    /// The rules for a port in the network `carrier`.
    pub fn new(
        others: &[OtherNetwork],
        carrier: Option<&Network>,
        public_subnets: &[IpNetwork],
    ) -> OutsideRules {
        let subnets = carrier.into_iter().flat_map(Network::subnets);
        let subnets = Vec::from_iter(subnets.map(|family| family.subnet));
        let all = others.iter();
        let all = Vec::from_iter(all.map(|other| other.rules(&subnets, public_subnets)));
        let mut enforced = admitted_by_all(&all);
        let is_open = enforced.iter().all(|rule| rule.ports.is_none());
        enforced.push(Rule::allow(vec![Peer::Container]));
        let audited = all.iter().flatten();
        OutsideRules {
            enforced: (!is_open).then_some(enforced),
            audited: audited
                .filter_map(|rule| audited_outside(rule, &subnets))
                .collect(),
        }
    }
}
