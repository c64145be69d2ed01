//! The policies for a container's interface on Docker's gateway bridge.
//!
//! Docker adds that interface when a network offers no gateway, and publishes ports through it. Its
//! traffic doesn't pass our port, so the host's firewall has to filter it.

use overlay_core::cluster_state::ClusterState;
use overlay_core::policy::PolicyAction::{Allow, Deny};
use overlay_core::policy::PolicyDirection::{self, Egress, Ingress};
use overlay_core::policy::{PolicyRule, Selector};

use crate::local::{Bridge, ContainerPort};

/// What a container may receive and send through the bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeFilter {
    /// The container's interface.
    pub bridge: Bridge,
    /// The rules that can match peers outside the network, with those that deny first.
    pub rules: Vec<PolicyRule>,
    /// The directions in which traffic that no rule matches is dropped.
    pub isolated: Vec<PolicyDirection>,
}

impl BridgeFilter {
    /// Whether it may drop traffic in a direction.
    pub fn restricts(&self, direction: PolicyDirection) -> bool {
        self.isolated.contains(&direction) || self.rules.iter().any(|it| it.direction == direction)
    }
}

/// The filter for a port's container. `None` if it needs none.
pub(super) fn filter(state: &ClusterState, port: &ContainerPort) -> Option<BridgeFilter> {
    let (bridge, endpoint) = (port.bridge.as_ref()?, &port.endpoint);
    let all = state.policies().filter(|it| it.vni == endpoint.vni);
    let mut rules: Vec<PolicyRule> = all.map(|policy| policy.rule.clone()).collect();
    // Until Docker has started the container, its name isn't known either.
    if !port.is_joining_bridge() {
        let (name, service) = (&endpoint.name, endpoint.service.as_deref());
        rules.retain(|rule| rule.is_about(name, service, endpoint.ips.iter().copied()));
    }
    let is_isolated = |direction: &PolicyDirection| {
        (*direction == Ingress && state.denies(endpoint.vni))
            || rules
                .iter()
                .any(|it| it.direction == *direction && it.action == Allow)
    };
    let isolated: Vec<_> = [Ingress, Egress].into_iter().filter(is_isolated).collect();
    rules.retain(|rule| !matches!(rule.peer(), Selector::Service(_) | Selector::Container(_)));
    rules.sort_by_key(|rule| rule.action != Deny);
    (!isolated.is_empty() || !rules.is_empty()).then(|| BridgeFilter {
        bridge: bridge.clone(),
        rules,
        isolated,
    })
}
