//! Compares a file's networks with those that exist. `docker stack deploy` never changes an existing one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Result, ensure};
use overlay_api::client::get;
use overlay_api::policies::PolicyDefault;
use overlay_api::{Instance, NetworkInfo};
use overlay_core::model::{INGRESS_LABEL, Ingress, overlap};
use overlay_core::policy::DefaultAction;
use overlay_core::shell;

use super::Report;
use super::file::{Network, Stack};
use overlay_docker::options::is_automatic;
use overlay_docker::{
    DEFAULT_OPTION, DOCKERS_DRIVER, ENCRYPTED_OPTION, IPV6_OPTION, LIST_TIMEOUT, NETWORK_OPTION,
    SWARM_DRIVER,
};
use overlay_docker_api::Client;

/// Completes the external networks, and on a manager reports the changes that Swarm would ignore. Does
/// nothing without Docker.
pub async fn compare(
    stack: &mut Stack,
    socket: Option<PathBuf>,
    instance: &Instance,
    report: &mut Report,
) -> Result<()> {
    let client = Client::new(crate::docker_socket(socket)?);
    if !client.responds(LIST_TIMEOUT).await {
        return Ok(());
    }
    let swarm = client.swarm().await?;
    swarm.check_leader()?;
    let all = client.networks(&[]).await?;
    let (is_manager, prefix) = (swarm.cluster.is_some(), stack.prefix().to_owned());
    if is_manager {
        let services = client.services(&[]).await?.into_iter();
        let with_networks = services.map(|service| {
            let own = all.iter().filter(|network| service.spec.is_on(&network.id));
            let names = own.map(|network| network.name.clone()).collect();
            (service.spec.name, names)
        });
        stack.swarm_services = Some(with_networks.collect());
    }
    for (key, wanted) in &mut stack.networks {
        let name = wanted.full_name(&prefix, key);
        let Some(found) = all.iter().find(|network| network.name == name) else {
            let subnet = wanted
                .subnet()
                .filter(|_| stack.name.is_some() && wanted.driver.as_deref() == Some(SWARM_DRIVER));
            let taken = all.iter().filter(|other| {
                subnet.is_some_and(|own| other.subnets().any(|other| overlap(own, other)))
            });
            report.mistakes.extend(taken.map(|other| {
                format!(
                    "network {key}: its subnet overlaps the network {}: choose another one",
                    other.name
                )
            }));
            continue;
        };
        let mut existing = Network {
            driver: Some(found.driver.clone()),
            options: found.options.clone(),
            is_internal: found.internal,
            is_external: true,
            subnets: found
                .subnets()
                .filter(|subnet| subnet.is_ipv4())
                .map(|subnet| subnet.to_string())
                .collect(),
            name: Some(name.clone()),
            ..Network::default()
        };
        let in_cluster = existing
            .options
            .get(NETWORK_OPTION)
            .unwrap_or(&name)
            .clone();
        let created_with = existing.options.clone();
        if existing.is_ours() {
            existing.options.extend(
                current_options(instance, &in_cluster)
                    .await
                    .into_iter()
                    .flatten(),
            );
        }
        if wanted.subnets.is_empty() {
            wanted.subnets.clone_from(&existing.subnets);
        }
        if wanted.is_external {
            *wanted = existing;
        } else if is_manager && [DOCKERS_DRIVER, SWARM_DRIVER].contains(&found.driver.as_str()) {
            // What the operator has set by a command only counts where the file has, or had, an option for it.
            existing.options.retain(|key, _| {
                wanted.options.contains_key(key) || created_with.contains_key(key)
            });
            for (change, remedy) in changes(wanted, &existing, &name, &in_cluster) {
                let remedy = remedy.map_or_else(
                    || {
                        format!(
                            "tie the services with volumes to their nodes by constraints, and then \
                             give the network another name in the file, or run 'docker stack rm \
                             {}' first",
                            shell::quote(&prefix)
                        )
                    },
                    |command| format!("run 'overlay-dp {command}'"),
                );
                report.mistakes.insert(format!(
                    "network {key}: 'docker stack deploy' ignores the change of {change}, because \
                     {name} exists: {remedy}, or adapt the file"
                ));
            }
        }
    }
    ensure!(!is_manager || stack.name.is_some(), "give the stack's name");
    let is_for_swarm = stack
        .networks
        .values()
        .any(|network| !network.is_external && network.driver.as_deref() == Some(SWARM_DRIVER));
    ensure!(
        is_manager || !is_for_swarm,
        "run the check on a manager of the swarm"
    );
    Ok(())
}

/// The options that commands can change, as the agent has them now.
async fn current_options(instance: &Instance, name: &str) -> Option<BTreeMap<String, String>> {
    let networks: Vec<NetworkInfo> = get(instance, "/v1/networks").await.ok()?;
    let defaults: Vec<PolicyDefault> = get(instance, "/v1/policy-defaults").await.ok()?;
    let network = networks.iter().find(|network| network.name == name)?;
    let options = [
        (
            DEFAULT_OPTION,
            defaults
                .iter()
                .find(|default| default.network == name)?
                .action
                .name(),
        ),
        (
            ENCRYPTED_OPTION,
            if network.encrypted { "true" } else { "false" },
        ),
        (
            INGRESS_LABEL,
            network.ingress.unwrap_or(Ingress::Docker).name(),
        ),
    ];
    Some(
        options
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
    )
}

/// What differs, each with our command that applies it, if there is one.
pub(super) fn changes(
    wanted: &Network,
    existing: &Network,
    name: &str,
    in_cluster: &str,
) -> Vec<(String, Option<String>)> {
    let [name, in_cluster] = [name, in_cluster].map(shell::quote);
    let (mut all, driver) = (
        Vec::new(),
        wanted.driver.as_deref().unwrap_or(DOCKERS_DRIVER),
    );
    if existing.driver.as_deref() != Some(driver) {
        let command = match driver {
            SWARM_DRIVER => Some(format!("swarm migrate {name}")),
            DOCKERS_DRIVER => Some(format!("swarm migrate --to {driver} {name}")),
            _ => None,
        };
        all.push((format!("its driver to {driver}"), command));
    }
    all.extend(
        (wanted.is_internal != existing.is_internal).then(|| ("'internal'".to_owned(), None)),
    );
    let parsed = wanted
        .wanted()
        .ok()
        .zip(existing.wanted().ok())
        .filter(|_| wanted.is_ours());
    let keys = BTreeSet::from_iter(wanted.options.keys().chain(existing.options.keys()));
    for key in keys.into_iter().filter(|key| !is_automatic(key)) {
        let (is_changed, command) = match (key.as_str(), &parsed) {
            (DEFAULT_OPTION, Some((new, old))) => (
                new.policy_default != old.policy_default,
                Some(match (old.policy_default, new.policy_default) {
                    // Audit mode is refused while the default denies.
                    (DefaultAction::Deny, DefaultAction::Audit) => format!(
                        "policy default {in_cluster} allow && overlay-dp policy default \
                         {in_cluster} audit"
                    ),
                    (_, action) => format!("policy default {in_cluster} {}", action.name()),
                }),
            ),
            (ENCRYPTED_OPTION, Some((new, old))) => (
                new.encrypted != old.encrypted,
                new.encrypted
                    .then(|| format!("network update --encrypted {in_cluster}")),
            ),
            (IPV6_OPTION, Some((new, old))) => (
                new.ipv6 != old.ipv6,
                new.ipv6.then(|| format!("swarm migrate --ipv6 {name}")),
            ),
            (INGRESS_LABEL, Some((new, old))) => {
                let [new, old] =
                    [new, old].map(|options| options.ingress.unwrap_or(Ingress::Overlay));
                (
                    new != old,
                    Some(format!(
                        "network update --ingress {} {in_cluster}",
                        new.name()
                    )),
                )
            }
            _ => (wanted.options.get(key) != existing.options.get(key), None),
        };
        all.extend(is_changed.then(|| (format!("option {key}"), command)));
    }
    all
}
