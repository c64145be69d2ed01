//! The policies of one port: its network's, and those in its labels.

use std::collections::BTreeSet;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::Endpoint;
use overlay_core::policy::labels::{self, LabelPolicy};
use overlay_core::policy::{
    DefaultAction, DomainPattern, Policy, PolicyAction, PolicyDirection, PolicyRule, Selector,
};
use overlay_core::tables::OwnPolicies;

use crate::local::ContainerPort;

/// What the components need to know of a port's policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortPolicies {
    /// Those in its labels, if it has any.
    pub own: Option<OwnPolicies>,
    /// The mistakes in its labels, each with its remedy.
    pub mistakes: Vec<String>,
    /// The DNS names that it may connect to. `None` if it has no egress policy, so that its queries
    /// are of no interest.
    pub domains: Option<BTreeSet<DomainPattern>>,
    /// The directions in which its connections are recorded for `policy suggest`.
    pub audited: Vec<PolicyDirection>,
}

impl PortPolicies {
    pub(super) fn derive(state: &ClusterState, port: &ContainerPort) -> PortPolicies {
        let mut this = PortPolicies::default();
        if port.labels.has_policies() {
            this.own = Some(of_labels(state, port, &mut this.mistakes));
        }
        let rules = this.rules(state, port);
        let default = state.default_action(port.endpoint.vni);
        let is_audited = |it: &_| default.with_rules(*it, &rules) == DefaultAction::Audit;
        let directions = [PolicyDirection::Ingress, PolicyDirection::Egress];
        this.audited = directions.into_iter().filter(is_audited).collect();
        if rules
            .iter()
            .any(|it| it.direction == PolicyDirection::Egress)
        {
            this.domains = Some(
                rules
                    .iter()
                    .filter_map(PolicyRule::domain)
                    .cloned()
                    .collect(),
            );
        }
        this
    }

    /// Whether nothing may pass.
    pub fn is_closed(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.is_closed)
    }

    /// The rules that apply to the port.
    fn rules(&self, state: &ClusterState, port: &ContainerPort) -> Vec<PolicyRule> {
        let endpoint = &port.endpoint;
        let applies = |Policy { vni, rule, .. }: &&Policy| {
            let (service, ips) = (endpoint.service.as_deref(), endpoint.ips.iter().copied());
            let mut names = port.container_name.iter().chain([&endpoint.name]);
            *vni == endpoint.vni && names.any(|name| rule.is_about(name, service, ips.clone()))
        };
        let own = self.own.iter().flat_map(|own| &own.policies);
        let all = state.policies().filter(applies).chain(own);
        all.map(|policy| policy.rule.clone()).collect()
    }
}

/// The policies in a container's labels that apply to this port. Each is named after its service or
/// container, and its label.
fn of_labels(
    state: &ClusterState,
    port: &ContainerPort,
    mistakes: &mut Vec<String>,
) -> OwnPolicies {
    let (endpoint, stack) = (&port.endpoint, port.labels.stack.as_deref());
    let owner = endpoint.service.as_ref().unwrap_or(&endpoint.name);
    let find_network = |name: &str| {
        let in_stack = stack.and_then(|stack| state.find_network(&labels::qualified(stack, name)));
        Some(in_stack.or_else(|| state.find_network(name))?.vni)
    };
    let mut for_other_networks = Vec::new();
    let mut resolve = |LabelPolicy {
                           name,
                           network,
                           mut rule,
                       }| {
        if network.is_none() && admits_other_network(state, endpoint, &rule) {
            for_other_networks.push(format!("{owner}.{name}"));
        }
        let vni = match network {
            None => endpoint.vni,
            Some(network) => find_network(&network).ok_or_else(|| {
                format!(
                    "label {}{name}: there is no network '{}': see 'overlay-dp network ls'",
                    labels::PREFIX,
                    network.escape_debug()
                )
            })?,
        };
        rule.set_subject(port.selector());
        let name = format!("{owner}.{name}");
        Ok(Policy { name, vni, rule })
    };
    let sets = [&port.labels.of_container, &port.labels.of_service];
    let mut policies = Vec::new();
    for parsed in sets.into_iter().flat_map(|set| set.parse(stack)) {
        match parsed.and_then(&mut resolve) {
            Ok(policy) if policy.vni == endpoint.vni => policies.push(policy),
            Ok(_) => {}
            Err(mistake) => mistakes.push(mistake),
        }
    }
    OwnPolicies {
        policies,
        for_other_networks,
        is_closed: port.labels.is_pending || !mistakes.is_empty(),
    }
}

/// Whether a task's ports are published through this endpoint, and a rule admits addresses within another
/// of its networks.
fn admits_other_network(state: &ClusterState, endpoint: &Endpoint, rule: &PolicyRule) -> bool {
    let (PolicyDirection::Ingress, PolicyAction::Allow, Selector::Addresses(range)) =
        (rule.direction, rule.action, rule.peer())
    else {
        return false;
    };
    let copy = endpoint
        .service
        .iter()
        .filter_map(|name| state.service_on(endpoint.vni, name)?.swarm.as_ref());
    copy.flat_map(|copy| copy.vips.keys())
        .filter(|vni| **vni != endpoint.vni)
        .filter_map(|vni| state.network(*vni)?.swarm_subnet())
        .any(|subnet| subnet.contains(range.ip()) && subnet.prefix() <= range.prefix())
}
