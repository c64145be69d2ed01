//! The networks of a migration: their settings, creation and removal.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_api::ingress::SPARE_RANGES;
use overlay_core::model::overlap;
use overlay_docker::client::{Client, items, text};
use overlay_docker::installation::PLAN_LABEL;
use overlay_docker::options::{DOCKERS_VNI_OPTION, parse_bool};
use overlay_docker::{DOCKERS_DRIVER, NETWORK_OPTION};
use serde_json::{Value, json};

use crate::{REACTION_TIMEOUT, wait};

/// How long Swarm may take to give a new network its subnet.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Swarm's names have at most 63 characters.
pub fn temporary_name(name: &str) -> String {
    format!("{name:.53}-migration")
}

pub fn name_in_cluster(network: &Value) -> &str {
    network["Options"][NETWORK_OPTION]
        .as_str()
        .unwrap_or(text(&network["Name"]))
}

pub fn subnets(network: &Value) -> impl Iterator<Item = IpNetwork> {
    items(&network["IPAM"]["Config"]).filter_map(|pool| text(&pool["Subnet"]).parse().ok())
}

/// The request that creates a network like this one.
pub fn request_for(network: &Value) -> Value {
    let mut request = Value::from_iter(
        [
            "Name",
            "Internal",
            "Attachable",
            "IPAM",
            "Options",
            "Labels",
        ]
        .map(|key| (key, network[key].clone())),
    );
    if let Some(options) = request["Options"].as_object_mut() {
        options.remove(DOCKERS_VNI_OPTION);
        // Docker's driver encrypts with any value of this option, and ours doesn't.
        if let Some(value) = options.get("encrypted")
            && parse_bool(text(value)) != Some(true)
        {
            options.remove("encrypted");
            options.extend(
                (network["Driver"] == DOCKERS_DRIVER).then(|| ("encrypted".to_owned(), json!(""))),
            );
        }
    }
    request
}

/// The request for the temporary network, which stores the request for the final one.
pub fn temporary_for(wanted: &Value, subnet: IpNetwork) -> Value {
    json!({
        "Name": temporary_name(text(&wanted["Name"])),
        "Driver": DOCKERS_DRIVER,
        "Internal": wanted["Internal"],
        "IPAM": {"Driver": "default", "Config": [{"Subnet": subnet}]},
        "Options": wanted["Options"],
        "Labels": {PLAN_LABEL: wanted.to_string()},
    })
}

/// A subnet of at least `size` addresses outside `used`. Swarm's own choice would be where clouds put their machines.
pub fn spare_subnet(size: usize, used: &[IpNetwork]) -> Option<IpNetwork> {
    let bits = size.next_power_of_two().ilog2().clamp(8, 16);
    let starts = SPARE_RANGES.into_iter().flat_map(|[first, second]| {
        (0..=u8::MAX)
            .step_by(1 << (bits - 8))
            .rev()
            .map(move |third| Ipv4Addr::new(first, second, third, 0))
    });
    // A VPN's 0.0.0.0/1 is a default route.
    let used = used.iter().filter(|range| range.prefix() >= 8);
    starts
        .filter_map(|start| IpNetwork::new(start.into(), 32 - bits as u8).ok())
        .find(|subnet| !used.clone().any(|range| overlap(*range, *subnet)))
}

pub async fn find(client: &Client, name: &str) -> Result<Option<Value>> {
    let all = client.list("networks", json!({"scope": ["swarm"]})).await?;
    Ok(all.into_iter().find(|network| network["Name"] == name))
}

/// Creates a network, unless it exists. Swarm doesn't try again if the subnet wasn't free yet.
pub async fn create(client: &Client, request: &Value) -> Result<Value> {
    let name = text(&request["Name"]);
    wait(REACTION_TIMEOUT, async || {
        if find(client, name).await?.is_none() {
            eprintln!(
                "creating {name} with the driver {}",
                text(&request["Driver"])
            );
            client.post("/networks/create", request).await?;
        }
        let allocated = async || {
            Ok(find(client, name)
                .await?
                .filter(|network| network["Driver"] != "")
                .ok_or_else(String::new))
        };
        let network = wait(ALLOCATION_TIMEOUT, allocated).await;
        if network.is_err() {
            client.remove("networks", name).await?;
        }
        Ok(network.map_err(|_| {
            format!("Swarm to allocate the subnet of {name}: see Docker's log on the leader")
        }))
    })
    .await
}

/// Removes a network as soon as Docker allows.
pub async fn remove(client: &Client, network: &Value) -> Result<()> {
    let name = text(&network["Name"]);
    eprintln!("removing {name}");
    wait(REACTION_TIMEOUT, async || {
        let refusal = client
            .remove("networks", text(&network["Id"]))
            .await
            .err()
            .map(|error| format!(": {error}"));
        let is_gone = find(client, name).await?.is_none();
        Ok(is_gone.then_some(()).ok_or(format!(
            "the removal of {name}{}",
            refusal.unwrap_or_default()
        )))
    })
    .await
}

#[cfg(test)]
mod tests {
    use overlay_docker::SWARM_DRIVER;

    use super::*;

    #[test]
    fn encryption_stays_as_the_old_driver_has_understood_it() {
        for (driver, expected) in [
            (DOCKERS_DRIVER, json!({"encrypted": ""})),
            (SWARM_DRIVER, json!({})),
        ] {
            let network = json!({"Driver": driver, "Options": {"encrypted": "false", DOCKERS_VNI_OPTION: "4097"}});
            assert_eq!(request_for(&network)["Options"], expected);
        }
    }

    #[test]
    fn the_temporary_subnet_is_large_enough_and_hides_nothing() {
        for (size, used, expected) in [
            (9, "0.0.0.0/1 10.0.0.0/16", "10.255.255.0/24"),
            (257, "10.255.255.7/32", "10.255.252.0/23"),
            (9, "10.0.0.0/8", "172.30.255.0/24"),
            (9, "10.0.0.0/8 172.16.0.0/12", "198.19.255.0/24"),
        ] {
            let used = Vec::from_iter(used.split(' ').map(|range| range.parse().unwrap()));
            assert_eq!(spare_subnet(size, &used), Some(expected.parse().unwrap()));
        }
    }
}
