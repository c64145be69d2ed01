//! Parses the labels in a file as the agent will, and reports their mistakes.

use overlay_core::model::{check_name, is_same_name};
use overlay_core::policy::Selector;
use overlay_core::policy::labels::{
    DockerNetwork, LabelPolicy, LabelSet, NamedNetwork, PREFIX, find_network, is_similar,
    peer_text, qualified, unqualified,
};

use super::Report;
use super::file::{Network, Service, Stack};
use overlay_docker::{DRIVER, SWARM_DRIVER};
use overlay_docker::{SERVICE_LABEL, is_service_label, unenforced_policies, unknown_label};
use overlay_docker::{hold_warnings, service_label_mistakes};

/// A service with its policies.
pub struct Member<'a> {
    /// Its name in the file.
    pub key: &'a str,
    pub service: &'a Service,
    /// The name by which policies know it.
    pub name: String,
    /// The name of its stack or project.
    pub stack: &'a str,
    /// Each names its network by the key in the file.
    pub policies: Vec<LabelPolicy>,
}

impl Member<'_> {
    /// Whether a peer in a policy includes this service.
    pub fn matches(&self, peer: &Selector) -> bool {
        match peer {
            Selector::Service(name) => is_same_name(name, &self.name),
            Selector::Stack(name) => is_same_name(name, self.stack),
            Selector::Container(name) => self
                .service
                .container_name
                .iter()
                .any(|own| is_same_name(own, name)),
            _ => *peer == Selector::Any,
        }
    }
}

/// Whether a service has a name that this stack would give it. For one outside the file, that is all that the
/// check knows.
pub fn has_prefix(service: &str, stack: &str) -> bool {
    let [service, stack] = [service, stack].map(str::to_ascii_lowercase);
    unqualified(Some(&stack), &service).is_some()
}

/// Returns the services with their valid policies.
pub fn parse<'a>(stack: &'a Stack, report: &mut Report) -> Vec<Member<'a>> {
    let members = Vec::from_iter(
        stack
            .services
            .iter()
            .map(|(key, service)| parse_service(stack, key, service, report)),
    );
    for member in &members {
        for policy in member.policies.iter().filter(|policy| !policy.is_forced) {
            let about = |text| {
                format!(
                    "service {}: label {PREFIX}{}: {text}",
                    member.key, policy.name
                )
            };
            report
                .mistakes
                .extend(peer_mistake(stack, &members, member, policy).map(about));
            report
                .warnings
                .extend(unknown_foreign_peer(stack, &members, policy).map(about));
        }
    }
    members
}

fn parse_service<'a>(
    stack: &'a Stack,
    key: &'a str,
    service: &'a Service,
    report: &mut Report,
) -> Member<'a> {
    let (prefix, mut warnings) = (stack.prefix(), Vec::new());
    let mut mistakes = Vec::from_iter(
        service
            .labels
            .iter()
            .filter_map(|(key, value)| unknown_label(key, value)),
    );
    mistakes.extend(
        service_label_mistakes(
            &service.deploy_labels,
            service.endpoint_mode.as_deref() == Some("dnsrr"),
        )
        .iter()
        .map(|text| format!("it {text}")),
    );
    let of_holding = hold_warnings(&service.deploy_labels, &service.task);
    warnings.extend(of_holding.iter().map(|text| format!("it {text}")));
    mistakes.extend(super::ports::mistakes(stack, service));
    let undefined = service
        .networks
        .iter()
        .filter(|key| !stack.networks.contains_key(*key));
    mistakes.extend(
        undefined.map(|key| {
            format!("the file has no network '{key}': add it to the section 'networks'")
        }),
    );
    let networks = Vec::from_iter(stack.networks_of(service));
    let has_driver = |driver| {
        networks
            .iter()
            .any(|(_, network)| network.driver.as_deref() == Some(driver))
    };
    let mut of_service = service.deploy_labels.keys();
    if let Some(label) = of_service.find(|label| is_service_label(label))
        && !networks.iter().any(|(_, network)| network.is_ours())
    {
        mistakes.push(format!(
            "label {} has no effect: add a network with the driver {SWARM_DRIVER}",
            label.escape_debug()
        ));
    }
    let declared = service.labels.get(SERVICE_LABEL);
    mistakes.extend(
        declared
            .and_then(|name| check_name(name).err())
            .map(|error| format!("label {SERVICE_LABEL}: {error}")),
    );
    if declared.is_some() && has_driver(SWARM_DRIVER) {
        mistakes.push(format!(
            "label {SERVICE_LABEL} has no effect on Swarm's networks: remove it"
        ));
    }
    let sets = [&service.labels, &service.deploy_labels].map(LabelSet::select);
    if !sets[1].is_empty() && has_driver(DRIVER) {
        mistakes.push("Compose ignores deploy.labels: move the policies to labels".to_owned());
    }
    let mut policies = Vec::new();
    for parsed in sets.iter().flat_map(|set| set.parse(Some(prefix))) {
        match parsed.and_then(|policy| resolve_network(stack, &networks, policy)) {
            Ok(policy) => policies.push(policy),
            Err(mistake) => mistakes.push(mistake),
        }
    }
    if !policies.is_empty() && !networks.iter().any(|(_, network)| network.is_ours()) {
        mistakes.push(unenforced_policies(
            service.network_mode.iter().any(|mode| mode.contains(':')),
        ));
        policies.clear();
    }
    for (name, network) in networks
        .iter()
        .filter(|_| policies.iter().any(|policy| policy.network.is_none()))
    {
        if !network.is_ours() {
            warnings.push(format!(
                "its policies don't filter the containers on network {name}, which has another \
                 driver"
            ));
        } else if network.driver.is_none() {
            report.warnings.insert(format!(
                "network {name}: it is external, so this check assumes that it uses an overlay-dp \
                 driver"
            ));
        }
    }
    for policy in &policies {
        let fixed = service.fixed_names.iter().filter(|name| {
            policy
                .rule
                .domain()
                .is_some_and(|pattern| pattern.matches(name))
        });
        mistakes.extend(fixed.map(|name| {
            format!(
                "label {PREFIX}{}: {name} is in extra_hosts, so it is never looked up: use its \
                 address",
                policy.name
            )
        }));
    }
    let about = |text| format!("service {key}: {text}");
    report.mistakes.extend(mistakes.into_iter().map(about));
    report.warnings.extend(warnings.into_iter().map(about));
    Member {
        key,
        service,
        name: declared
            .filter(|_| !has_driver(SWARM_DRIVER))
            .cloned()
            .unwrap_or_else(|| qualified(prefix, key)),
        stack: prefix,
        policies,
    }
}

/// Replaces `--network` by its key in the file, and checks that the agent, which lacks the file, finds the same network.
fn resolve_network(
    stack: &Stack,
    networks: &[(&String, &Network)],
    mut policy: LabelPolicy,
) -> Result<LabelPolicy, String> {
    let (Some(name), prefix) = (&policy.network, stack.prefix()) else {
        return Ok(policy);
    };
    let about = |text| format!("label {PREFIX}{}: {text}", policy.name);
    let attached = Vec::from_iter(networks.iter().map(|(key, network)| {
        let name = network.full_name(prefix, key);
        let has_label = !network.is_external && network.driver.as_deref() == Some(DRIVER);
        let key = has_label
            .then_some(key.as_str())
            .or(unqualified(Some(prefix), &name))
            .map(str::to_owned);
        DockerNetwork {
            name,
            key,
            is_in_stack: !network.is_external,
            is_foreign: !network.is_ours(),
            ..DockerNetwork::default()
        }
    }));
    let in_cluster =
        |network: &Network| network.options.get(overlay_docker::NETWORK_OPTION) == Some(name);
    let meant = networks
        .iter()
        .zip(&attached)
        .find(|((key, network), known)| {
            is_same_name(key, name) || is_same_name(&known.name, name) || in_cluster(network)
        });
    let Some(((key, network), meant)) = meant else {
        let keys = Vec::from_iter(networks.iter().map(|(key, _)| key.as_str()));
        return Err(about(format!(
            "the service has no network '{name}': omit --network, or use one of [{}]",
            keys.join(", ")
        )));
    };
    match find_network(name, Some(prefix), &attached, |_| None) {
        Err(mistake) if meant.is_foreign => return Err(about(mistake)),
        Ok(NamedNetwork::Attached(found) | NamedNetwork::Presumed(found)) if found == meant => {}
        _ if in_cluster(network) => {}
        _ => {
            return Err(about(format!(
                "Docker doesn't record that the file calls this network '{key}': use --network {}",
                meant.name
            )));
        }
    }
    policy.network = Some((*key).clone());
    Ok(policy)
}

/// Describes a service or stack that is neither in this file nor in the swarm. It may be deployed later.
fn unknown_foreign_peer(
    stack: &Stack,
    members: &[Member<'_>],
    policy: &LabelPolicy,
) -> Option<String> {
    if let Selector::Stack(name) = policy.rule.peer() {
        if stack.name.is_none() {
            return Some(format!(
                "this check assumes that the file isn't stack '{name}': give it the stack's name"
            ));
        }
        let mut deployed = stack.swarm_services.as_ref()?.keys();
        let exists =
            is_same_name(name, stack.prefix()) || deployed.any(|service| has_prefix(service, name));
        return (!exists).then(|| {
            format!("Swarm has no stack '{name}': check the name with 'docker stack ls'")
        });
    }
    let peer @ Selector::Service(name) = policy.rule.peer() else {
        return None;
    };
    let is_own = unqualified(Some(stack.prefix()), name).is_some()
        || members.iter().any(|member| member.matches(peer));
    let exists = stack
        .swarm_services
        .as_ref()?
        .keys()
        .any(|service| is_same_name(service, name));
    (!is_own && !exists)
        .then(|| format!("Swarm has no service '{name}': check the name with 'docker service ls'"))
}

/// Why a policy's peer matches nothing, if it is one of the file's services.
fn peer_mistake(
    stack: &Stack,
    members: &[Member<'_>],
    owner: &Member<'_>,
    policy: &LabelPolicy,
) -> Option<String> {
    let peer @ Selector::Service(full) = policy.rule.peer() else {
        return None;
    };
    let name = unqualified(Some(stack.prefix()), full)?;
    if let Some(found) = members.iter().find(|member| member.matches(peer)) {
        let mut shared = owner.service.networks.intersection(&found.service.networks);
        let is_reachable = shared.any(|key| {
            policy.network.iter().all(|own| own == key)
                && stack.networks.get(key).is_some_and(Network::is_ours)
        });
        return (!is_reachable).then(|| {
            format!(
                "service {name} is on none of the overlay-dp networks that the label applies to: \
                 connect it to one"
            )
        });
    }
    let similar = members.iter().find(|member| {
        is_similar(member.key, name)
            || member.name == name
            || name.ends_with(&format!("_{}", member.key))
    });
    let hint = similar.map_or("its name in the file".to_owned(), |member| {
        peer_text(
            Some(stack.prefix()),
            &Selector::Service(member.name.clone()),
        )
    });
    Some(format!(
        "service:{name} matches nothing in this file: use {hint}, or service:/NAME for a service \
         defined elsewhere"
    ))
}
