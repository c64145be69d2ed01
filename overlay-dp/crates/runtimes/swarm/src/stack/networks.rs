//! Finds the settings of a file's networks that would be refused, or have no effect.

use overlay_core::policy::labels::{is_similar, looks_like_ours};
use overlay_docker::{DEFAULT_OPTION, DRIVER, SWARM_DRIVER, network_refusals};
use serde_json::json;

use super::file::{Network, Stack};

/// Describes the mistakes in the networks that the files create.
pub fn mistakes(stack: &Stack) -> Vec<String> {
    let (mut all, mut keys, mut requests) = (Vec::new(), Vec::new(), Vec::new());
    for (key, network) in stack
        .networks
        .iter()
        .filter(|(_, network)| !network.is_external)
    {
        if let Some(text) = network_mistake(network) {
            all.push(format!("network {key}: {text}"));
        } else if network.driver.as_deref() == Some(SWARM_DRIVER) {
            // Swarm chooses a free subnet. This one is from the range for benchmarks (RFC 2544).
            let free = network
                .subnets
                .is_empty()
                .then(|| format!("198.19.{}.{}/28", keys.len() / 16, keys.len() % 16 * 16));
            let pools = Vec::from_iter(
                network
                    .subnets
                    .iter()
                    .chain(&free)
                    .map(|subnet| json!({"Subnet": subnet})),
            );
            let request = json!({"Name": network.full_name(stack.prefix(), key), "Options": network.options, "IPAM": {"Config": pools}});
            requests.push(serde_json::from_value(request).unwrap_or_default());
            keys.push(key);
        }
    }
    let refusals = keys.into_iter().zip(network_refusals(&requests));
    all.extend(refusals.filter_map(|(key, refusal)| {
        Some(format!("network {key}: no task could use it: {}", refusal?))
    }));
    all
}

/// Describes the networks that lose settings because Swarm doesn't merge their definitions.
pub fn replaced(stack: &Stack) -> impl Iterator<Item = String> {
    let replaced = stack
        .networks
        .iter()
        .filter(|(_, network)| !network.is_external && !network.dropped.is_empty());
    replaced.map(|(key, network)| {
        format!(
            "network {key}: 'docker stack deploy' replaces its definition by that of the last \
             file: repeat there {}",
            Vec::from_iter(network.dropped.iter().cloned()).join(", ")
        )
    })
}

fn network_mistake(network: &Network) -> Option<String> {
    let driver = network.driver.as_deref().unwrap_or_default();
    let mut ours = network
        .options
        .keys()
        .filter(|key| looks_like_ours(key, "") || key.ends_with("policy-default"));
    if network.labels.contains_key(DEFAULT_OPTION) {
        Some(format!(
            "label {DEFAULT_OPTION} has no effect: move it to driver_opts"
        ))
    } else if driver == DRIVER && network.ipam_driver.as_deref() != Some(DRIVER) {
        Some(format!(
            "in a stack, use the driver {SWARM_DRIVER}; with Compose, add 'ipam: {{driver: \
             {DRIVER}}}'"
        ))
    } else if driver == SWARM_DRIVER && network.subnets.iter().any(|subnet| subnet.contains(':')) {
        Some("Swarm can't allocate an IPv6 subnet: remove it".to_owned())
    } else if driver == SWARM_DRIVER && network.ipam_driver.as_deref() == Some(DRIVER) {
        Some("Swarm assigns the addresses itself: remove ipam.driver".to_owned())
    } else if network.is_ours() {
        let misspelt = ours.find(|key| !key.starts_with("overlay-dp.")).map(|key| {
            format!("option {key} has no effect: this driver's options begin with 'overlay-dp.'")
        });
        misspelt.or(network.wanted().err().map(|error| format!("{error:#}")))
    } else if driver.starts_with(DRIVER)
        || is_similar(driver, DRIVER)
        || is_similar(driver, SWARM_DRIVER)
    {
        Some(format!(
            "there is no driver '{driver}': use {SWARM_DRIVER}, or {DRIVER} with Compose"
        ))
    } else {
        ours.next()
            .map(|key| format!("option {key} has no effect: set 'driver: {SWARM_DRIVER}'"))
    }
}
