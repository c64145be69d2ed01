//! Finds the published ports that an upgrade closes. Up to 0.8.0, a port only obeyed the policies of the one network
//! that carried it.

use anyhow::Result;
use overlay_api::NetworkInfo;
use overlay_api::consent::{Risk, RiskKind};
use overlay_api::policies::{PolicyDefault, PolicyInfo};
use overlay_api::requests::Release;
use overlay_api::services::ServiceInfo;
use overlay_core::model::{Ingress, Protocol, Stack};
use overlay_core::policy::{Applicable, Policy, PolicyDirection, PolicyProtocol};
use overlay_core::rules::{Rule, Traffic, admitted_by_all, query_for, sample_addresses};
use overlay_dataplane::tables::OtherNetwork;

use crate::dispatch::Reports;
use crate::dispatch::nodes::Nodes;
use crate::step::Agent;

/// The first release whose ports obey all networks.
const FIRST_RELEASE: &str = "0.9.0";

/// What the agents know.
struct Cluster {
    networks: Vec<NetworkInfo>,
    defaults: Vec<PolicyDefault>,
    policies: Vec<Policy>,
}

/// Whether the installation would replace an agent from before [`FIRST_RELEASE`] with a later one.
pub fn may_close_ports(reports: &Reports<'_>) -> bool {
    let is_earlier = |version: &String| Release::parse(version) < Release::parse(FIRST_RELEASE);
    reports.iter().any(|(_, report)| {
        report.agent == Agent::Outdated
            && report
                .details
                .agent_version
                .as_ref()
                .is_some_and(is_earlier)
            && !report.details.version.as_ref().is_some_and(is_earlier)
    })
}

/// Returns a risk for each service whose ports would admit fewer clients.
pub async fn risks(nodes: &Nodes<'_>) -> Result<Vec<Risk>> {
    let mut services: Vec<ServiceInfo> = nodes.get("/v1/services").await?;
    services.retain(|service| !other_networks(service).is_empty());
    // Each request may take a container's start.
    if services.is_empty() {
        return Ok(Vec::new());
    }
    let policies: Vec<PolicyInfo> = nodes.get("/v1/policies").await?;
    let cluster = Cluster {
        networks: nodes.get("/v1/networks").await?,
        defaults: nodes.get("/v1/policy-defaults").await?,
        policies: policies
            .into_iter()
            .map(
                |PolicyInfo {
                     name, vni, rule, ..
                 }| Policy { name, vni, rule },
            )
            .collect(),
    };
    Ok(services
        .iter()
        .flat_map(|service| cluster.risks_of(service))
        .collect())
}

/// The networks of a service other than the one that carries its ports. Empty unless we publish some.
fn other_networks(service: &ServiceInfo) -> &[String] {
    match &service.swarm {
        Some(swarm) if swarm.ingress == Ingress::Overlay && !service.publish.is_empty() => {
            &swarm.other_networks
        }
        _ => &[],
    }
}

impl Cluster {
    fn risks_of(&self, service: &ServiceInfo) -> Vec<Risk> {
        let published = Traffic::of_ports(service.publish.iter().map(|port| {
            let protocol = match port.protocol {
                Protocol::Tcp => PolicyProtocol::Tcp,
                Protocol::Udp => PolicyProtocol::Udp,
            };
            (protocol.number(), port.ports())
        }));
        let before = Vec::from_iter(self.rules(service, &service.network));
        let risks = other_networks(service).iter().filter_map(|network| {
            let after = [before.clone(), vec![self.rules(service, network)?]].concat();
            let closed = lost(&admitted_by_all(&before), &admitted_by_all(&after)).and(&published);
            (!closed.is_empty()).then(|| {
                RiskKind::Policies.risk(format!(
                    "service '{}' publishes {closed}, which the policies of its network '{network}' will close \
                     to some or all clients: allow these clients there too, as with '--from outside'",
                    service.name
                ))
            })
        });
        risks.collect()
    }

    /// A network's rules for the service's clients from outside. `None` if there are none.
    fn rules(&self, service: &ServiceInfo, name: &str) -> Option<Vec<Rule>> {
        let mut networks = self.networks.iter().filter(|network| !network.internal);
        let network = networks.find(|network| network.name == name)?;
        let default = self.defaults.iter().find(|default| default.network == name);
        let own = self
            .policies
            .iter()
            .filter(|policy| policy.vni == network.vni);
        // A policy for the whole subnet applies to the tasks, whose own addresses change.
        let (names, ips) = ([""], [network.subnet.network()]);
        // No policy can name a stack while a host runs 0.8.0.
        let own = Applicable::select(own, &names, Some(&service.name), &Stack::Unknown, &ips);
        let applicable = Applicable::new(default.map(|it| it.action).unwrap_or_default(), own, &[]);
        let other = OtherNetwork::new(
            (name, vec![network.subnet]),
            (&applicable, PolicyDirection::Ingress),
            &[],
        )?;
        Some(other.rules(&[], &[], None))
    }
}

/// What `before` admits for some client, and `after` doesn't. The latter tells more clients apart.
fn lost(before: &[Rule], after: &[Rule]) -> Traffic {
    let versions = ["0.0.0.0/0", "::/0"].into_iter().flat_map(str::parse);
    let clients = versions.flat_map(|all| sample_addresses(after, all));
    clients.fold(Traffic::default(), |lost, ip| {
        let [had, has] =
            [before, after].map(|rules| Traffic::admitted(rules, &query_for(ip, None)));
        lost.or(&had.and(&has.complement()))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// The risks for a service whose port 80 leads through `public`, if each network admits these clients to it.
    fn risks_with(allowed: &[(u32, &str)], is_internal: bool) -> Vec<String> {
        let network = |name: &str, vni: u32, internal: bool| {
            let (subnet, gateway) = (format!("10.0.{vni}.0/24"), format!("10.0.{vni}.1"));
            from_value(json!({
                "name": name, "vni": vni, "subnet": subnet, "gateway": gateway, "internal": internal,
                "multicast": "flood", "multicast_by_size": false, "hosts": 0, "attached": false,
            }))
            .unwrap()
        };
        let policy = |(vni, from): &(u32, &str)| {
            let rule = json!({"to": "service:web", "from": from, "protocol": "tcp", "ports": "80"});
            from_value(json!({"name": "p", "vni": vni, "rule": rule})).unwrap()
        };
        let cluster = Cluster {
            networks: vec![network("public", 1, false), network("back", 2, is_internal)],
            defaults: Vec::new(),
            policies: allowed.iter().map(policy).collect(),
        };
        let service = from_value(json!({
            "name": "web", "network": "public", "vni": 1, "mode": "vip", "vips": [],
            "publish": [{"host_port": 8080, "port": 80, "protocol": "tcp"}],
            "swarm": {"ingress": "overlay-dp", "bind": [], "other_networks": ["back"]},
        }));
        let risks = cluster.risks_of(&service.unwrap());
        risks.into_iter().map(|risk| risk.text).collect()
    }

    #[test]
    fn a_port_is_named_if_it_loses_a_client() {
        for (allowed, loses) in [
            (&[][..], false),
            (&[(1, "192.0.2.7")], false),
            (&[(2, "service:api")], true),
            (&[(2, "10.0.2.0/24")], true),
            (&[(2, "192.0.2.7")], true),
            (&[(2, "outside")], false),
            (&[(1, "192.0.2.7"), (2, "192.0.2.0/24")], false),
            (&[(1, "192.0.2.0/24"), (2, "192.0.2.7")], true),
        ] {
            let risks = risks_with(allowed, false);
            assert_eq!(risks.len(), usize::from(loses), "{allowed:?}");
            let names_it = |text: &String| text.contains("tcp 80") && text.contains("'back'");
            assert!(risks.iter().all(names_it), "{risks:?}");
            assert_eq!(risks_with(allowed, true), [""; 0]);
        }
    }
}
