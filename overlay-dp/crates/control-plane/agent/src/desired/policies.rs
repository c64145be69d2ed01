//! The policies of one port: its network's, and those in its labels.

use std::collections::BTreeSet;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Endpoint, covers};
use overlay_core::policy::labels::{LabelPolicy, PREFIX};
use overlay_core::policy::{
    Applicable, DefaultAction, DnsRules, Policy, PolicyAction, PolicyDirection, PolicyRule,
    Selector,
};
use overlay_dataplane::tables::{OtherNetwork, OwnPolicies};

use crate::local::{ContainerPort, ScopedLabel};

const DIRECTIONS: [PolicyDirection; 2] = [PolicyDirection::Ingress, PolicyDirection::Egress];

/// What the components need to know of a port's policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortPolicies {
    /// Those in its labels, if it has any.
    pub own: Option<OwnPolicies>,
    /// The mistakes in its labels, each with its remedy.
    pub mistakes: Vec<String>,
    /// Why policies may not do what was meant, each with its remedy.
    pub warnings: Vec<String>,
    /// The names of the policies that apply to it.
    pub names: BTreeSet<String>,
    /// The peers that should exist, each with the name of its label.
    pub expected_peers: Vec<(String, Selector)>,
    /// `None` if it has no egress policy.
    pub dns: Option<DnsRules>,
    /// The directions in which its connections are recorded for `policy suggest`.
    pub audited: Vec<PolicyDirection>,
    /// The directions in which a label is enforced for the whole container. There the port's policies also
    /// apply to traffic with the outside through other drivers' networks.
    pub container_wide: BTreeSet<PolicyDirection>,
    /// What they mean for traffic with the outside through another of the container's networks, in each direction
    /// that they restrict.
    pub for_outside: Vec<OtherNetwork>,
}

impl PortPolicies {
    pub(super) fn derive(state: &ClusterState, port: &ContainerPort) -> PortPolicies {
        let (mut this, endpoint) = (PortPolicies::default(), &port.endpoint);
        let own = this.parse_labels(state, port);
        let names = Vec::from_iter(
            port.container_name
                .iter()
                .chain([&endpoint.name])
                .map(String::as_str),
        );
        let of_network = state.policies().filter(|policy| policy.vni == endpoint.vni);
        let all = Vec::from_iter(Applicable::select(
            of_network,
            &names,
            endpoint.service.as_deref(),
            &endpoint.stack,
            &endpoint.ips,
        ));
        let default = state.default_action(endpoint.vni);
        // `--network` says that other networks' containers are not meant, but there is only one outside.
        let is_for_outside =
            |policy: &&Policy| matches!(policy.rule.peer(), Selector::Outside | Selector::Dns(_));
        let mut enforced = this.container_wide.clone();
        enforced.extend(
            all.iter()
                .copied()
                .chain(own.policies.iter().filter(is_for_outside))
                .filter(|policy| !policy.rule.audit)
                .map(|policy| policy.rule.direction),
        );
        enforced.extend((default == DefaultAction::Deny).then_some(PolicyDirection::Ingress));
        this.warn_of_foreign_networks(port, &enforced);
        this.warnings
            .extend(port.labels.image_claim(state, endpoint.vni));

        let applicable =
            Applicable::new(default, all.into_iter().chain(&own.policies), &own.of_image);
        let all = applicable.all();
        this.names = all.iter().map(|policy| policy.name.clone()).collect();
        for ignored in own.of_image.iter().filter(|policy| !all.contains(policy)) {
            this.warnings.push(format!(
                "policy '{}' is ignored, because it is a label of the image, which may only \
                 restrict a container: to allow that traffic, give the container a label with \
                 another name",
                ignored.name
            ));
        }
        this.audited = DIRECTIONS
            .into_iter()
            .filter(|direction| applicable.default_action(*direction) == DefaultAction::Audit)
            .collect();
        this.dns = state
            .network(endpoint.vni)
            .and_then(|network| DnsRules::derive(network, &applicable, &own.of_image));
        // As in the tables, a container whose name is unknown may be the subject of any policy.
        let is_enforced = |policy: &Policy| policy.vni == endpoint.vni && !policy.rule.audit;
        let closed = Applicable::new(DefaultAction::Deny, [], &[]);
        let is_closed = own.is_closed || port.is_unidentified && state.policies().any(is_enforced);
        let network = state
            .network(endpoint.vni)
            .filter(|network| !network.internal);
        let applicable = if is_closed { &closed } else { &applicable };
        this.for_outside
            .extend(DIRECTIONS.into_iter().filter_map(|direction| {
                let subnets = network?.subnets().map(|family| family.subnet).collect();
                let (network, policies) =
                    ((network?.name.as_str(), subnets), (applicable, direction));
                OtherNetwork::new(network, policies, &own.for_other_networks)
            }));
        if own.is_closed {
            this.container_wide.extend(DIRECTIONS);
        }
        this.own = port.labels.has_policies().then_some(own);
        this
    }

    /// Whether nothing may pass.
    pub fn is_closed(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.is_closed)
    }

    /// The policies in a container's labels that apply to this port. Each is named after its service or
    /// container, and its label.
    fn parse_labels(&mut self, state: &ClusterState, port: &ContainerPort) -> OwnPolicies {
        let (
            ContainerPort {
                endpoint, labels, ..
            },
            mut own,
        ) = (port, OwnPolicies::default());
        let owner = endpoint.service.as_ref().unwrap_or(&endpoint.name);
        for (set, is_from_image) in [
            (&labels.of_container, false),
            (&labels.of_service, false),
            (&labels.of_image, true),
        ] {
            let valid = labels
                .parse(set, state)
                .filter_map(|parsed| parsed.map_err(|mistake| self.mistakes.push(mistake)).ok());
            for ScopedLabel {
                policy,
                subnets,
                warning,
            } in valid
            {
                let LabelPolicy {
                    name: label,
                    mut rule,
                    is_forced,
                    ..
                } = policy;
                let name = format!("{owner}.{label}");
                self.warnings.extend(warning);
                match subnets {
                    Some(subnets)
                        if subnets
                            .iter()
                            .any(|subnet| port.routable_ips().any(|ip| subnet.contains(ip))) => {}
                    Some(_) => continue,
                    None => {
                        self.container_wide
                            .extend((!rule.audit).then_some(rule.direction));
                        own.for_other_networks.extend(
                            admits_other_network(state, endpoint, &rule).then(|| name.clone()),
                        );
                    }
                }
                if !is_forced && !is_from_image {
                    self.expected_peers
                        .push((format!("{PREFIX}{label}"), rule.peer().clone()));
                }
                rule.set_subject(port.selector());
                let list = if is_from_image {
                    &mut own.of_image
                } else {
                    &mut own.policies
                };
                list.push(Policy {
                    name,
                    vni: endpoint.vni,
                    rule,
                });
            }
        }
        self.warnings
            .extend(labels.service_mistake.iter().map(|mistake| {
                format!("it keeps its service's previous policies, because of {mistake}")
            }));
        own.is_closed = labels.is_pending || !self.mistakes.is_empty();
        own
    }

    fn warn_of_foreign_networks(
        &mut self,
        port: &ContainerPort,
        enforced: &BTreeSet<PolicyDirection>,
    ) {
        for network in port
            .labels
            .foreign_networks()
            .filter(|_| !enforced.is_empty())
        {
            let peers = match (
                enforced.is_subset(&self.container_wide),
                !network.reaches_containers(),
            ) {
                (true, true) => continue,
                (true, false) => "other containers",
                (false, true) => "the outside",
                (false, false) => "other containers and the outside",
            };
            let remedy = if enforced.is_subset(&self.container_wide) {
                ""
            } else {
                ", or filter the outside by a label without --network"
            };
            self.warnings.push(format!(
                "its policies don't filter its traffic with {peers} on network '{}', which has \
                 another driver: use only networks of overlay-dp for it{remedy}",
                network.name
            ));
        }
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
        .any(|subnet| covers(subnet, *range))
}
