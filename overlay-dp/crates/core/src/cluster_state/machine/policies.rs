//! Commands that add and remove policies, and set the default of networks.

use std::collections::BTreeMap;

use super::networks;
use crate::cluster_state::{
    Change, ClusterState, MAX_NETWORKS, MAX_OLD_RULES, MAX_POLICIES, PolicySpec, Refusal,
    WaitingPolicies,
};
use crate::format::Only;
use crate::model::{Network, Vni, check_name};
use crate::policy::{DefaultAction, Policy, Selector};

/// Adds the policy for a spec.
pub(super) fn add(
    state: &ClusterState,
    spec: &PolicySpec,
    changes: &mut Vec<Change>,
) -> Result<Policy, Refusal> {
    check_name(&spec.name)?;
    spec.rule.check()?;
    if state.policy(&spec.name).is_some() || state.waiting_with(&spec.name).is_some() {
        return Err(Refusal::PolicyExists(spec.name.clone()));
    }
    let network = networks::named(state, &spec.network)?;
    if let Selector::Addresses(net) = spec.rule.subject()
        && !network.subnets().any(|s| s.subnet.contains(net.ip()))
    {
        return Err(Refusal::address(net.ip(), network));
    }
    if let Selector::Addresses(net) = &spec.rule.to
        && let Some(offset) = network.offset_of(net.ip())
        && let Some(service) = state.vip_at(network.vni, offset)
        && network.address_at(offset).contains(&net.ip())
        && matches!(net.prefix(), 32 | 128)
    {
        return Err(Refusal::PolicyToVip {
            ip: net.ip(),
            service: service.name.clone(),
        });
    }
    let policy = Policy {
        name: spec.name.clone(),
        vni: network.vni,
        rule: spec.rule.clone(),
    };
    // Managers of all releases must decide alike, so the case of service names counts here.
    let fits = spec.unlimited || most_about_one(state, &policy, str::to_owned) <= MAX_OLD_RULES;
    if state.policy_count() >= MAX_POLICIES || !fits {
        return Err(Refusal::TooManyPolicies);
    }
    changes.push(Change::PolicySet(policy.clone()));
    Ok(policy)
}

pub(super) fn remove(
    state: &ClusterState,
    name: &str,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    if state.policy(name).is_some() {
        changes.push(Change::PolicyGone(name.to_owned()));
        return Ok(());
    }
    let found = state.waiting_with(name);
    let (network, waiting) = found.ok_or_else(|| Refusal::NoPolicy(name.to_owned()))?;
    let mut waiting = waiting.clone();
    waiting.policies.remove(name);
    changes.push(set_waiting(network, waiting));
    Ok(())
}

/// Sets the default of a network, or the one that waits for it. Succeeds without a change if it already is the default.
pub(super) fn set_default(
    state: &ClusterState,
    name: &str,
    action: DefaultAction,
    changes: &mut Vec<Change>,
) -> Result<(), Refusal> {
    let check_stays_enforced = |present| match (present, action) {
        (DefaultAction::Deny, DefaultAction::Audit) => {
            Err(Refusal::AuditWouldOpen(name.to_owned(), Only))
        }
        _ => Ok(()),
    };
    if let Some(waiting) = state.waiting.get(name) {
        check_stays_enforced(waiting.default)?;
        if waiting.default != action {
            let changed = WaitingPolicies {
                default: action,
                ..waiting.clone()
            };
            changes.push(set_waiting(name, changed));
        }
        return Ok(());
    }
    let vni = networks::named(state, name)?.vni;
    check_stays_enforced(state.default_action(vni))?;
    change_default(state, vni, action, changes);
    Ok(())
}

fn set_waiting(network: &str, waiting: WaitingPolicies) -> Change {
    let waiting = (!waiting.is_empty()).then_some(waiting);
    Change::Waiting(network.to_owned(), waiting, Only)
}

/// Names whose policies wait count as networks, so that a network can always be removed without opening it.
pub(super) fn check_room_for_network(state: &ClusterState, name: &str) -> Result<(), Refusal> {
    let waiting = state.waiting.len();
    if state.pools.len() + waiting >= MAX_NETWORKS && state.waiting_for(name).is_none() {
        return Err(Refusal::TooManyWaiting(waiting as u32, Only));
    }
    Ok(())
}

/// Gives a new network the policies that wait for it, and the stricter of their default and the `requested` one.
pub(super) fn inherit(
    state: &ClusterState,
    network: &Network,
    requested: DefaultAction,
    changes: &mut Vec<Change>,
) {
    let mut default = requested;
    if let Some((name, waiting)) = state.waiting_for(&network.name) {
        default = default.max(waiting.default);
        changes.extend(waiting.for_network(network).map(Change::PolicySet));
        changes.push(Change::Waiting(name.clone(), None, Only));
    }
    change_default(state, network.vni, default, changes);
}

/// Adds the changes that give a network this default.
pub(super) fn change_default(
    state: &ClusterState,
    vni: Vni,
    action: DefaultAction,
    changes: &mut Vec<Change>,
) {
    let (deny, audit) = (
        action == DefaultAction::Deny,
        action == DefaultAction::Audit,
    );
    if state.denies(vni) != deny {
        changes.push(Change::PolicyDefault { vni, deny });
    }
    if state.auditing.contains(&vni) != audit {
        changes.push(Change::PolicyAudit(vni, audit, Only));
    }
}

impl ClusterState {
    /// Whether releases up to 0.2.0 have room for the rules of all endpoints after adding this policy.
    /// Unlike the managers' check, this counts all spellings of a service's name together.
    pub fn old_hosts_have_room_for(&self, policy: &Policy) -> bool {
        most_about_one(self, policy, str::to_ascii_lowercase) <= MAX_OLD_RULES
    }
}

/// The most rules that apply to the same endpoint after adding this policy. Service names count as
/// the same if `service_key` returns the same for them.
fn most_about_one(state: &ClusterState, new: &Policy, service_key: fn(&str) -> String) -> usize {
    let (mut services, mut containers, mut others) = (BTreeMap::new(), BTreeMap::new(), 0);
    let policies = state.policies().filter(|policy| policy.vni == new.vni);
    for Policy { rule, .. } in policies.chain([new]) {
        let cost = match &rule.to {
            Selector::Service(name) => services.entry(service_key(name)).or_insert(0),
            Selector::Container(name) => containers.entry(name.to_ascii_lowercase()).or_insert(0),
            _ => &mut others,
        };
        // A container has an IPv4, an IPv6 and a link-local address.
        *cost += if matches!(rule.from, Selector::Container(_)) {
            3
        } else {
            1
        };
    }
    // An endpoint has one name, and may be a task of one service.
    let most = |costs: BTreeMap<String, usize>| costs.into_values().max().unwrap_or(0);
    others + most(services) + most(containers)
}
