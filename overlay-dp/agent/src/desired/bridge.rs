//! The policies for the interfaces that Docker adds to a container.
//!
//! It adds one on its gateway bridge when a network offers no gateway, and one in Swarm's ingress network
//! to a task that publishes ports. Their traffic doesn't pass our port, so nftables has to filter it.

use std::net::IpAddr;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::Ingress as Publisher;
use overlay_core::policy::PolicyAction::{Allow, Deny};
use overlay_core::policy::PolicyDirection::{self, Egress, Ingress};
use overlay_core::policy::{PolicyRule, Selector};

use crate::local::{Bridge, ContainerPort};

/// What a container may receive from outside its network, and send there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutsideRules {
    /// The rules that can match such peers, with those that deny first.
    pub rules: Vec<PolicyRule>,
    /// The directions in which traffic that no rule matches is dropped.
    pub isolated: Vec<PolicyDirection>,
}

/// The filter for a container's interface on the gateway bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeFilter {
    /// The container's interface.
    pub bridge: Bridge,
    /// What may pass there.
    pub policy: OutsideRules,
}

/// The filter for a task's interface in Docker's ingress network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshFilter {
    /// The interface's address.
    pub ip: IpAddr,
    /// What may pass there.
    pub policy: OutsideRules,
}

impl OutsideRules {
    /// Whether they may drop traffic in a direction.
    pub fn restricts(&self, direction: PolicyDirection) -> bool {
        self.isolated.contains(&direction) || self.rules.iter().any(|it| it.direction == direction)
    }
}

/// The bridge's filter for a port's container. `None` if it needs none.
pub(super) fn filter(state: &ClusterState, port: &ContainerPort) -> Option<BridgeFilter> {
    let bridge = port.bridge.clone()?;
    let policy = outside_rules(state, port)?;
    Some(BridgeFilter { bridge, policy })
}

/// The ingress network's filter for a port's task. `None` if it needs none.
///
/// Docker's mesh hides who a client is. So a rule that allows some addresses admits nobody there, and
/// one that denies some denies all.
pub(super) fn mesh_filter(state: &ClusterState, port: &ContainerPort) -> Option<MeshFilter> {
    let is_ours = state.ingress(port.endpoint.vni) == Some(Publisher::Overlay);
    let ip = port.mesh_ip.filter(|_| is_ours)?;
    let mut policy = outside_rules(state, port)?;
    policy.rules.retain_mut(|rule| {
        if rule.direction == Egress || rule.from.addresses().is_none_or(|it| it.prefix() == 0) {
            return true;
        }
        rule.from = Selector::Outside;
        rule.action == Deny
    });
    Some(MeshFilter { ip, policy })
}

fn outside_rules(state: &ClusterState, port: &ContainerPort) -> Option<OutsideRules> {
    let endpoint = &port.endpoint;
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
    (!isolated.is_empty() || !rules.is_empty()).then_some(OutsideRules { rules, isolated })
}
