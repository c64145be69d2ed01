//! Derives the cluster's copy of one of Swarm's services, without I/O.

mod former;
mod hold;
mod verify;

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use overlay_api::findings::{Code, Finding};
use overlay_core::cluster_state::{ClusterState, MAX_PUBLISHED};
use overlay_core::health::{HealthCheck, Probe};
use overlay_core::model::{
    self, Balancing, FormerPorts, Ingress, Network, Service, ServicePort, Vni,
};
use overlay_core::policy::labels::{LabelSet, is_policy, looks_like_ours};

use super::networks::find;
use super::swarm_finding;
use crate::client::{Attachment, ServiceTask, SwarmService};
use crate::observer::{
    BIND, CHECK, HOLD, PREFER_LOCAL, RESOLVE_UNREADY, STACK_LABEL, STICKY, bound_port,
    is_service_label,
};
use crate::options::parse_bool;
use crate::port_ranges::{join_ranges, single_port};
pub use hold::hold_warnings;
pub use verify::differences;

/// The result for one service.
#[derive(Debug, Default)]
pub struct ServiceCopy {
    /// The copy, unless the service is left alone.
    pub service: Option<Service>,
    /// What it asks for in vain.
    pub problems: Vec<Finding>,
    /// Whether the copy may change without an event of this service: when an old task ends, or another
    /// service gives up a port.
    pub is_unsettled: bool,
}

/// What a service's labels ask for.
#[derive(Default)]
struct Labels {
    balancing: Balancing,
    check: Option<Box<HealthCheck>>,
    resolves_unready: bool,
    /// By published port; `None` stands for all others.
    bind: BTreeMap<Option<u16>, Vec<IpNetwork>>,
}

/// Derives the copy. It is in the network through which the ports are published. `tasks` may be empty
/// unless [`needs_tasks`] says otherwise.
pub fn derive(state: &ClusterState, theirs: &SwarmService, tasks: &[ServiceTask]) -> ServiceCopy {
    let (spec, mut faults, mut warnings) = (&theirs.spec, Vec::new(), Vec::new());
    let policies = LabelSet::select(&spec.labels);
    let of_containers = spec.task_template.container_spec.labels.iter();
    let container_policies = LabelSet::select(of_containers.clone());
    let stack = of_containers
        .clone()
        .find(|(key, _)| *key == STACK_LABEL)
        .map(|(_, it)| it.as_str());
    let parsed = policies.parse(stack).chain(container_policies.parse(stack));
    faults.extend(
        parsed
            .filter_map(Result::err)
            .map(|it| format!("can't start new tasks because of {it}")),
    );
    for (key, _) in of_containers.filter(|(key, _)| is_service_label(key)) {
        faults.push(format!(
            "has the label {} on its containers, where it has no effect: move it to \
             deploy.labels, or use --label",
            key.escape_debug()
        ));
    }
    let networks: Vec<&Network> = spec
        .attachments()
        .filter_map(|it| find(state, &it.target))
        .collect();
    let stored = state.service(&spec.name);
    let current = stored.map(|service| service.vni);
    let lacks_tasks = |network: &Network| {
        let mut running = tasks.iter().filter(|task| task.is_running());
        network
            .swarm_ids()
            .is_some_and(|(_, id)| running.any(|task| !task.is_on(id)))
    };
    // The network only changes when it must, because connections end with it.
    let rank = |it: &&&Network| {
        let is_dockers = state.ingress(it.vni) != Some(Ingress::Overlay);
        (
            it.internal,
            lacks_tasks(it),
            is_dockers,
            Some(it.vni) != current,
        )
    };
    let chosen = networks
        .iter()
        .filter(|it| state.ingress(it.vni).is_some())
        .min_by_key(rank);
    let mut is_unsettled = false;
    let service = chosen.map(|network| {
        let Labels {
            balancing,
            check,
            resolves_unready,
            bind,
        } = parse_labels(&spec.labels, &mut faults);
        // A mistake in the label must not send connections to a standby.
        let last_check = stored.and_then(|stored| stored.swarm.as_ref()?.check.clone());
        let check = check.or(last_check.filter(|_| spec.labels.contains_key(CHECK)));
        let is_dnsrr = spec.endpoint_spec.iter().any(|spec| spec.mode == "dnsrr");
        faults.extend(labels_without_vip(&spec.labels, is_dnsrr));
        warnings.extend(hold_warnings(&spec.labels, &spec.task_template));
        let mut ports = ingress_ports(theirs, &mut warnings);
        let is_ours = state.ingress(network.vni) == Some(Ingress::Overlay);
        if network.internal && !std::mem::take(&mut ports).is_empty() && is_ours {
            warnings.push(
                "is only on internal networks, so Docker's ingress serves its ports, and hides \
                 the clients' addresses: add a network that isn't internal"
                    .to_owned(),
            );
        }
        for port in bind.keys() {
            let label = port.map_or(BIND.to_owned(), |port| format!("{BIND}.{port}"));
            if !ports
                .iter()
                .any(|it| port.is_none_or(|port| port == it.host_port))
            {
                faults.push(format!(
                    "has the label {label}, but overlay-dp publishes no such port for the \
                     service: remove the label"
                ));
            } else if !is_ours {
                faults.push(format!(
                    "has the label {label}, which Docker's ingress ignores: {}",
                    switch(network)
                ));
            }
        }
        // Docker's ingress keeps the ports until an update has brought all tasks to our network.
        if lacks_tasks(network)
            && bind.is_empty()
            && theirs
                .previous_spec
                .endpoint_spec
                .iter()
                .any(|previous| !previous.ports.is_empty())
            && stored.is_none_or(|stored| !stored.has_ports())
        {
            ports.clear();
        }
        let bind_of =
            |port: &ServicePort| bind.get(&Some(port.host_port)).or(bind.get(&None)).cloned();
        let mut publish = join_ranges(&ports, bind_of);
        let has_conflict = drop_refused_ports(state, &spec.name, &mut publish, &mut faults);
        let former_network =
            stored.and_then(|stored| former::network(state, stored, &networks, tasks));
        is_unsettled = former_network.is_some()
            || has_conflict
            || networks.iter().any(|network| lacks_tasks(network));
        let mut removed = stored.map_or(Vec::new(), |stored| former::removed_ports(stored, theirs));
        removed.truncate(MAX_PUBLISHED - publish.len());
        let former = Vec::from_iter((!removed.is_empty()).then(|| FormerPorts {
            publish: removed.iter().map(|(port, _)| *port).collect(),
            tasks: BTreeMap::new(),
        }));
        let mut swarm = model::SwarmService {
            vips: vips(state, theirs),
            bind: removed
                .into_iter()
                .chain(publish.iter().map(|port| (*port, bind_of(port))))
                .filter_map(|(port, bind)| Some((port.host_port, bind?)))
                .collect(),
            policies,
            id: Some(theirs.id.clone()),
            former,
            former_network,
            aliases: aliases(state, theirs),
            check,
            resolves_unready,
        };
        // A new service has no tasks yet.
        let has_run_out = spec.may_run_out_of_tasks()
            && !tasks.is_empty()
            && !tasks.iter().any(ServiceTask::is_wanted);
        if spec.replicas() == Some(0) || has_run_out {
            swarm.want_no_tasks();
        }
        Service {
            name: spec.name.clone(),
            vni: network.vni,
            publish,
            vip: None,
            check: None,
            balancing,
            swarm: Some(swarm),
        }
    });
    if let (None, Some((key, _))) = (&service, our_labels(&spec.labels).next()) {
        let remedy = networks.first().map_or(
            "add a network with the driver overlay-dp:swarm".to_owned(),
            |it| switch(it),
        );
        faults.push(format!(
            "has the label {}, which has no effect: {remedy}",
            key.escape_debug()
        ));
    }
    if networks.is_empty() && !container_policies.is_empty() {
        faults.push(
            "has policies in its containers' labels, which have no effect: add a network with the \
             driver overlay-dp:swarm"
                .to_owned(),
        );
    }
    let finding = |code, text: &str| swarm_finding(code, format!("service '{}' {text}", spec.name));
    let fault = |text: &String| finding(Code::SwarmService, text);
    let warning = |text: &String| finding(Code::ServiceSetting, text);
    let mut problems = Vec::from_iter(faults.iter().map(fault));
    problems.extend(warnings.iter().map(warning));
    ServiceCopy {
        service,
        problems,
        is_unsettled,
    }
}

/// Describes the mistakes in those labels of a service that aren't policies.
pub fn service_label_mistakes(labels: &BTreeMap<String, String>, is_dnsrr: bool) -> Vec<String> {
    let mut mistakes = Vec::from_iter(labels_without_vip(labels, is_dnsrr));
    parse_labels(labels, &mut mistakes);
    mistakes
}

/// Describes the labels that have no effect because of the service's endpoint mode.
fn labels_without_vip(
    labels: &BTreeMap<String, String>,
    is_dnsrr: bool,
) -> impl Iterator<Item = String> {
    let ignored = [HOLD, CHECK]
        .into_iter()
        .filter(move |label| is_dnsrr && labels.contains_key(*label));
    ignored.map(|label| {
        format!("has the label {label}, which only affects a VIP: use the endpoint mode vip")
    })
}

/// Whether the service's copy depends on its tasks, for which Docker sends no events.
pub fn needs_tasks(state: &ClusterState, theirs: &SwarmService) -> bool {
    let is_ours = |attachment: &Attachment| find(state, &attachment.target).is_some();
    former::has_left_network(state, theirs)
        || is_adding_network(theirs)
        || (theirs.spec.may_run_out_of_tasks() && theirs.spec.attachments().any(is_ours))
}

/// Whether some tasks of a service with published ports may still lack one of its networks.
fn is_adding_network(theirs: &SwarmService) -> bool {
    let SwarmService {
        spec,
        previous_spec,
        ..
    } = theirs;
    !theirs.endpoint.ports.is_empty()
        && !previous_spec.name.is_empty()
        && !theirs.update_status.is_complete()
        && spec
            .attachments()
            .any(|new| !previous_spec.is_on(&new.target))
}

/// As many of a service's aliases in the cluster's networks as a copy can have.
fn aliases(state: &ClusterState, theirs: &SwarmService) -> Vec<(Vni, String)> {
    let ours = theirs
        .spec
        .attachments()
        .filter_map(|attachment| Some((find(state, &attachment.target)?.vni, &attachment.aliases)));
    ours.flat_map(|(vni, aliases)| aliases.iter().map(move |alias| (vni, alias.clone())))
        .filter(|(_, alias)| model::check_name(alias).is_ok())
        .take(model::SwarmService::MAX_ADDRESSES)
        .collect()
}

/// A service's VIPs in the cluster's networks.
fn vips(state: &ClusterState, theirs: &SwarmService) -> BTreeMap<Vni, IpAddr> {
    let vips = theirs.endpoint.vips.iter().filter_map(|vip| {
        Some((
            find(state, &vip.network_id)?.vni,
            vip.addr.parse::<IpNetwork>().ok()?.ip(),
        ))
    });
    vips.collect()
}

/// Leaves out the ports for which the managers would refuse the whole copy. No task starts without it.
/// Returns true if another service has one of them.
fn drop_refused_ports(
    state: &ClusterState,
    name: &str,
    ranges: &mut Vec<ServicePort>,
    faults: &mut Vec<String>,
) -> bool {
    let count = ranges.len();
    ranges.retain(|range| {
        let mut others = state.services().filter(|other| other.name != name);
        let owner = others.find(|other| {
            other
                .publish
                .iter()
                .any(|port| port.conflict(range).is_some())
        });
        faults.extend(owner.map(|owner| {
            format!(
                "can't publish {range}, which conflicts with service '{}': give one of them \
                 another port",
                owner.name
            )
        }));
        owner.is_none()
    });
    let has_conflict = ranges.len() < count;
    if let Some(first) = ranges.get(MAX_PUBLISHED) {
        faults.push(format!(
            "has more than {MAX_PUBLISHED} ports or ranges, so Docker's ingress serves those from \
             {first} on, on all node addresses, and hides the clients' addresses: publish fewer \
             ports, or consecutive ones"
        ));
    }
    ranges.truncate(MAX_PUBLISHED);
    has_conflict
}

fn switch(network: &Network) -> String {
    format!(
        "run 'overlay-dp network update --ingress overlay-dp {}'",
        network.name
    )
}

/// The labels that seem to be meant for overlay-dp.
fn our_labels(all: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    all.iter()
        .filter(|(key, value)| looks_like_ours(key, value))
}

/// A mistake in an address closes the port: it must not be open at more addresses than were meant.
fn parse_labels(labels: &BTreeMap<String, String>, faults: &mut Vec<String>) -> Labels {
    let mut parsed = Labels::default();
    for (key, value) in our_labels(labels).filter(|(key, _)| !is_policy(key)) {
        let mut refuse = |remedy: &str| {
            faults.push(format!(
                "has the label {}={}: {remedy}",
                key.escape_debug(),
                value.escape_debug()
            ));
        };
        match (key.as_str(), parse_bool(value), bound_port(key)) {
            (STICKY, Some(is), _) => parsed.balancing.sticky = is,
            (PREFER_LOCAL, Some(is), _) => parsed.balancing.prefer_local = is,
            (RESOLVE_UNREADY, Some(is), _) => parsed.resolves_unready = is,
            (STICKY | PREFER_LOCAL | RESOLVE_UNREADY, None, _) => refuse("use true or false"),
            (HOLD, ..) => match Balancing::parse_hold(value) {
                Ok(seconds) => parsed.balancing.hold = Some(seconds),
                Err(remedy) => refuse(&remedy),
            },
            (CHECK, ..) => match value.parse() {
                Ok(probe) => parsed.check = Some(failover_check(probe).into()),
                Err(_) => refuse("use tcp:PORT or http:PORT/PATH"),
            },
            (.., Some(port)) => {
                let addresses = parse_addresses(value).unwrap_or_else(|| {
                    refuse(
                        "the port stays closed until the value is a list of addresses or \
                         prefixes, such as 127.0.0.1,10.1.0.0/16",
                    );
                    Vec::new()
                });
                parsed.bind.insert(port, addresses);
            }
            _ => refuse(&format!(
                "the key is unknown; use {BIND}, {BIND}.PORT, {STICKY}, {PREFER_LOCAL}, {HOLD}, \
                 {CHECK}, {RESOLVE_UNREADY} or overlay-dp.policy.NAME"
            )),
        }
    }
    parsed
}

/// The check of a [`CHECK`] label. It is frequent, because a demoted primary gets connections until it has failed.
fn failover_check(probe: Probe) -> HealthCheck {
    HealthCheck {
        probe,
        interval_ms: 1000,
        timeout_ms: 3000,
        retries: 2,
    }
}

/// As with `docker run -p`, 0.0.0.0 and :: stand for all addresses of their family.
fn parse_addresses(text: &str) -> Option<Vec<IpNetwork>> {
    let parse = |word: &str| {
        let (address, prefix) = word
            .trim()
            .split_once('/')
            .map_or((word.trim(), None), |(it, len)| (it, Some(len)));
        // `IpNetwork` would also take abbreviations such as 10.1.
        let ip: IpAddr = address.parse().ok()?;
        let whole = if ip.is_unspecified() {
            0
        } else {
            IpNetwork::from(ip).prefix()
        };
        IpNetwork::new(ip, prefix.map_or(Some(whole), |it| it.parse().ok())?).ok()
    };
    let all: Vec<IpNetwork> = text.split(',').map(parse).collect::<Option<_>>()?;
    (all.len() <= model::SwarmService::MAX_ADDRESSES).then_some(all)
}

/// The single ports that a service publishes in ingress mode, in order.
pub fn ingress_ports(theirs: &SwarmService, warnings: &mut Vec<String>) -> Vec<ServicePort> {
    let all = theirs.endpoint.ports.iter();
    let all = all.filter(|it| it.publish_mode != "host" && it.published_port != 0);
    if let Some(other) = all.clone().find(|it| single_port(it).is_none()) {
        warnings.push(format!(
            "publishes {}/{}, which stays with Docker's ingress: overlay-dp only preserves the \
             client's address for TCP and UDP",
            other.published_port,
            other.protocol.escape_debug()
        ));
    }
    let mut ports: Vec<ServicePort> = all.filter_map(single_port).collect();
    ports.sort_by_key(|it| (it.protocol, it.host_port));
    ports
}

#[cfg(test)]
mod tests;
