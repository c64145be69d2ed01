//! The policies in the labels of this host's containers.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::findings::Code;
use overlay_api::policies::{PolicyInfo, PolicyOwner};
use overlay_cluster::Cluster;
use overlay_core::model::Vni;
use overlay_core::policy::{Policy, Selector, labels};
use overlay_dataplane::Datapath;
use overlay_dataplane::tables::OwnPolicies;

use super::Domains;
use crate::desired::{Delta, Desired, Port};
use crate::report::{Report, network_name};

/// The labels that have yet to reach the tables, by the ifindex of their ports.
#[derive(Default)]
pub struct LabelUpdates(BTreeMap<u32, Option<OwnPolicies>>);

impl LabelUpdates {
    /// Records the change of a container's port. Its record is saved by itself, so nothing waits for the
    /// cluster state.
    pub fn on_port(&mut self, Delta { key, before, after }: &Delta<u32, Port>) {
        let [was, own] = [before, after].map(|port| port.as_ref()?.policies.own.as_ref());
        if was != own {
            self.0.insert(*key, own.cloned());
        }
        let known = before
            .as_ref()
            .map_or(&[][..], |port| &port.policies.mistakes);
        if let Some(Port { port, policies, .. }) = after {
            for mistake in policies
                .mistakes
                .iter()
                .filter(|mistake| !known.contains(mistake))
            {
                tracing::warn!(
                    container = %port.endpoint.name,
                    "the container's traffic is blocked because of {mistake}"
                );
            }
        }
    }

    /// Enforces the labels that don't wait for the addresses of a DNS name.
    pub fn apply(&mut self, domains: &Domains, datapath: &Datapath) {
        for (ifindex, own) in self
            .0
            .extract_if(.., |ifindex, _| !domains.is_resolving(Some(*ifindex)))
        {
            datapath.set_own_policies(ifindex, own);
        }
    }
}

/// The names of policies, each with a network of another driver that one of its containers is on.
pub fn unfiltered_networks(desired: &Desired) -> BTreeSet<(String, String)> {
    let mut all = BTreeSet::new();
    for Port { port, policies, .. } in desired.ports.values() {
        for network in port
            .labels
            .foreign_networks()
            .filter(|network| network.reaches_containers())
        {
            all.extend(
                policies
                    .names
                    .iter()
                    .map(|name| (name.clone(), network.name.clone())),
            );
        }
    }
    all
}

/// Reports the labels that name a service, stack or container which is on none of their networks.
pub(super) fn check_peers(desired: &Desired, cluster: &Cluster, report: &mut Report) {
    let (mut present, mut labels) = (BTreeMap::new(), BTreeMap::new());
    for Port { port, policies, .. } in desired.ports.values() {
        let vni = port.endpoint.vni;
        for (label, peer) in &policies.expected_peers {
            if peer.names_containers() {
                let names = present.entry(vni).or_insert_with(|| peers_on(cluster, vni));
                *labels
                    .entry((port.selector(), label, peer, port.labels.stack.as_deref()))
                    .or_insert(false) |= names.contains(&peer.to_string().to_ascii_lowercase());
            }
        }
    }
    for ((owner, label, peer, stack), _) in labels.into_iter().filter(|(_, is_found)| !is_found) {
        let remedy = match (peer, stack) {
            (Selector::Service(_), Some(_)) => {
                "use its name in the file, or service:/NAME for a service outside this stack or \
                 project"
            }
            (Selector::Stack(_), _) => "see 'docker stack ls' or 'docker compose ls'",
            _ => "see 'overlay-dp container ls'",
        };
        let problem = format!(
            "label {label} matches nothing, because there is no {peer} on its networks: {remedy}; \
             add --force to the label if that peer isn't always running"
        );
        // The peer may be starting too.
        report.add_with(true, Code::PolicyIneffective, owner, problem);
    }
}

/// The services, stacks and containers of a network, as selectors in lower case.
fn peers_on(cluster: &Cluster, vni: Vni) -> BTreeSet<String> {
    let mut all: Vec<Selector> = cluster.state(|state| {
        let services = state.services().filter(|service| {
            service.vni == vni
                || service
                    .swarm
                    .iter()
                    .any(|copy| copy.vips.contains_key(&vni))
        });
        services
            .map(|service| Selector::Service(service.name.clone()))
            .collect()
    });
    for (_, endpoint) in cluster.endpoints(vni) {
        all.extend(endpoint.service.map(Selector::Service));
        all.extend(endpoint.stack.name().cloned().map(Selector::Stack));
        all.push(Selector::Container(endpoint.name));
    }
    all.iter()
        .map(|peer| peer.to_string().to_ascii_lowercase())
        .collect()
}

/// The policies, once for each port.
pub fn label_policies(desired: &Desired, cluster: &Cluster) -> Vec<PolicyInfo> {
    let mut all = Vec::new();
    for Port { port, policies, .. } in desired.ports.values() {
        let owner = port
            .endpoint
            .service
            .as_ref()
            .unwrap_or(&port.endpoint.name);
        let own = policies
            .own
            .iter()
            .flat_map(|own| own.policies.iter().chain(&own.of_image));
        for Policy { name, vni, rule } in own
            .filter(|policy| policies.names.contains(&policy.name))
            .cloned()
        {
            let label = name.get(owner.len() + 1..).unwrap_or_default();
            let owner = PolicyOwner {
                label: format!("{}{label}", labels::PREFIX),
                of: port.selector(),
                stack: port.labels.stack.clone(),
            };
            let network = network_name(cluster, vni);
            all.push(PolicyInfo {
                name,
                network,
                vni,
                rule,
                owner: Some(owner),
                unfiltered_networks: Vec::new(),
                waiting: false,
            });
        }
    }
    all
}

/// What keeps labels from working, each with the container that it is about.
pub fn label_problems(desired: &Desired) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for Port { port, policies, .. } in desired.ports.values() {
        let mut add = |problem| all.push((format!("container {}", port.endpoint.name), problem));
        for mistake in &policies.mistakes {
            add(format!("its traffic is blocked because of {mistake}"));
        }
        policies
            .warnings
            .iter()
            .chain(&port.labels.ignored_options)
            .cloned()
            .for_each(&mut add);
        if port.labels.is_pending {
            add(
                "all traffic is blocked until Docker returns its labels: see whether 'docker ps' \
                 answers"
                    .to_owned(),
            );
        }
    }
    all.sort();
    all.dedup();
    all
}
