//! The policies of removed networks. They belong to the network's name, and wait for the next network that has it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::ClusterState;
use crate::model::{Network, SubnetAlias, Vni, covers, is_same_name};
use crate::policy::{DefaultAction, Policy, PolicyRule, Selector};

/// The default and the policies that a network had when it was removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingPolicies {
    /// The VNI that the network had.
    pub vni: Vni,
    /// The subnets that it had. Addresses in them mean containers.
    pub subnets: Vec<IpNetwork>,
    /// What happens to traffic that no policy matches.
    pub default: DefaultAction,
    /// The rules, by the names of their policies.
    pub policies: BTreeMap<String, PolicyRule>,
}

impl WaitingPolicies {
    /// Whether they would leave a network open, so that there is nothing to keep.
    pub fn is_empty(&self) -> bool {
        self.policies.is_empty() && self.default == DefaultAction::Allow
    }

    /// The policies for the next network. An address within the former subnet keeps its offset in the new one.
    /// Otherwise it would stop matching containers, and start matching clients from outside. For the opposite reason, an
    /// outside address becomes its alias while the network's subnet has it.
    pub fn for_network(&self, network: &Network) -> impl Iterator<Item = Policy> {
        self.policies.iter().map(|(name, rule)| {
            let mut rule = rule.clone();
            for end in [&mut rule.from, &mut rule.to] {
                if let Some(moved) = end.addresses().and_then(|range| self.moved(range, network)) {
                    *end = Selector::Addresses(moved);
                }
            }
            Policy {
                name: name.clone(),
                vni: network.vni,
                rule,
            }
        })
    }

    /// Returns `None` if the new subnet has no room for `range`.
    fn moved(&self, range: IpNetwork, network: &Network) -> Option<IpNetwork> {
        let mut subnets = network.subnets().map(|family| family.subnet);
        let new = subnets.find(|new| new.is_ipv4() == range.is_ipv4());
        let Some(old) = self.subnets.iter().find(|old| covers(**old, range)) else {
            let aliases = self.subnets.iter().map(|old| SubnetAlias::preferred(*old));
            let former = Vec::from_iter(aliases.filter(|old| covers(old.alias, range)));
            let real =
                IpNetwork::new(SubnetAlias::resolve(&former, range.ip()), range.prefix()).ok()?;
            let alias = new
                .filter(|new| covers(*new, real))
                .map(SubnetAlias::preferred);
            return IpNetwork::new(
                SubnetAlias::apply(alias.as_slice(), real.ip()),
                real.prefix(),
            )
            .ok();
        };
        let new = new?;
        if range.prefix() == old.prefix() {
            return Some(new);
        }
        let first = match (range.network(), old.mask(), new.network()) {
            (IpAddr::V4(ip), IpAddr::V4(mask), IpAddr::V4(base)) => {
                Ipv4Addr::from_bits(base.to_bits().checked_add((ip & !mask).to_bits())?).into()
            }
            (IpAddr::V6(ip), IpAddr::V6(mask), IpAddr::V6(base)) => {
                Ipv6Addr::from_bits(base.to_bits().checked_add((ip & !mask).to_bits())?).into()
            }
            _ => return None,
        };
        let moved = IpNetwork::new(first, range.prefix()).ok()?;
        covers(new, moved).then_some(moved)
    }
}

impl ClusterState {
    /// The policies that wait for a network, each set with that network's name.
    pub fn waiting(&self) -> impl Iterator<Item = (&String, &WaitingPolicies)> {
        self.waiting.iter()
    }

    /// Those that wait for a network with this name, ignoring case as [`ClusterState::find_network`] does.
    pub fn waiting_for(&self, network: &str) -> Option<(&String, &WaitingPolicies)> {
        let like = || self.waiting().find(|(name, _)| is_same_name(name, network));
        self.waiting.get_key_value(network).or_else(like)
    }

    /// Those among which a policy has this name.
    pub fn waiting_with(&self, policy: &str) -> Option<(&String, &WaitingPolicies)> {
        self.waiting()
            .find(|(_, waiting)| waiting.policies.contains_key(policy))
    }

    /// What would wait if the network with exactly this name were removed. `None` if it is open, or doesn't exist.
    pub fn policies_to_keep(&self, name: &str) -> Option<WaitingPolicies> {
        let network = self.network_named(name)?;
        let own = self.policies().filter(|policy| policy.vni == network.vni);
        let kept = WaitingPolicies {
            vni: network.vni,
            subnets: network.subnets().map(|family| family.subnet).collect(),
            default: self.default_action(network.vni),
            policies: own
                .map(|policy| (policy.name.clone(), policy.rule.clone()))
                .collect(),
        };
        (!kept.is_empty()).then_some(kept)
    }

    /// The number of policies, including those that wait.
    pub(super) fn policy_count(&self) -> usize {
        let waiting = self.waiting.values().map(|waiting| waiting.policies.len());
        self.policies.len() + waiting.sum::<usize>()
    }
}
