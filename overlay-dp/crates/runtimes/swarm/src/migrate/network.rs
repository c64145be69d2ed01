//! The networks of a migration: their settings, creation and removal.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_api::ingress::SPARE_RANGES;
use overlay_core::model::overlap;
use overlay_docker::options::{is_automatic, parse_bool};
use overlay_docker::{DOCKERS_DRIVER, ENCRYPTED_OPTION, IPV6_OPTION, NETWORK_OPTION, SWARM_DRIVER};
use overlay_docker_api::{Client, Ipam, Kind, Network};

use crate::work::containers::Destination;
use crate::{REACTION_TIMEOUT, wait};

/// How long Swarm may take to give a new network its subnet.
const ALLOCATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The prefix length of the smallest subnet that Swarm allocates.
const GATE_PREFIX: u8 = 30;

/// Swarm's names have at most 63 characters.
pub fn temporary_name(name: &str) -> String {
    format!("{name:.53}-migration")
}

/// The name of the network that keeps Swarm from allocating the final one.
pub fn gate_name(name: &str) -> String {
    format!("{name:.53}-migr-gate")
}

/// The request for that network. It has the temporary network's labels, so that it counts as a part of the migration.
/// Returns `None` if an overlap might not stop Swarm.
pub fn gate_request(wanted: &Network, temporary: &Network) -> Option<Network> {
    let is_default = ["", "default"].contains(&&*wanted.ipam.driver);
    // Some releases of Docker let two networks share a subnet if they have all of it.
    let subnet = wanted
        .subnets()
        .find(|subnet| is_default && subnet.prefix() < GATE_PREFIX)?;
    Some(Network {
        name: gate_name(&wanted.name),
        driver: DOCKERS_DRIVER.to_owned(),
        ipam: Ipam {
            config: vec![IpNetwork::new(subnet.network(), GATE_PREFIX).ok()?.into()],
            ..temporary.ipam.clone()
        },
        labels: temporary.labels.clone(),
        ..Network::default()
    })
}

/// The name of the cluster's network for one of Swarm's.
pub fn name_in_cluster(network: &Network) -> &str {
    network.options.get(NETWORK_OPTION).unwrap_or(&network.name)
}

/// Whether a network has our driver, and IPv6.
pub fn has_ipv6(network: &Network) -> bool {
    network.driver == SWARM_DRIVER && (network.enable_ipv6 || is_set(network, IPV6_OPTION))
}

/// Whether a request from [`request_for`] creates an encrypted network.
pub fn is_encrypted(request: &Network) -> bool {
    is_set(request, ENCRYPTED_OPTION)
}

fn is_set(network: &Network, option: &str) -> bool {
    network
        .options
        .get(option)
        .and_then(|value| parse_bool(value))
        == Some(true)
}

/// The request that creates a network like this one, with either driver.
pub fn request_for(network: &Network) -> Network {
    let (mut options, mut ipam) = (network.options.clone(), network.ipam.clone());
    options.retain(|key, _| !is_automatic(key));
    // Docker's driver encrypts with any value of this option, and ours doesn't.
    if !is_set(network, ENCRYPTED_OPTION)
        && options.remove(ENCRYPTED_OPTION).is_some()
        && network.driver == DOCKERS_DRIVER
    {
        options.insert(ENCRYPTED_OPTION.to_owned(), String::new());
    }
    // Swarm can't allocate an IPv6 subnet. Docker's driver ignores our option, and so keeps it for a return.
    ipam.config.retain(|pool| !pool.subnet.contains(':'));
    if network.enable_ipv6 {
        options.insert(IPV6_OPTION.to_owned(), "true".to_owned());
    }
    Network {
        name: network.name.clone(),
        internal: network.internal,
        attachable: network.attachable,
        labels: network.labels.clone(),
        ipam,
        options,
        ..Network::default()
    }
}

/// Sends the plain containers of the migrated network with this name to `next`.
pub fn destination(name: &str, next: &Network) -> Destination {
    Destination {
        name: name.to_owned(),
        temporary: temporary_name(name),
        is_temporary: next.name != name,
        id: next.id.clone(),
        subnet: next.subnets().find(IpNetwork::is_ipv4),
        taken: Vec::new(),
        goes_back: next.driver == DOCKERS_DRIVER,
    }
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

/// Swarm's networks, and this node's own.
pub async fn list(client: &Client) -> Result<Vec<Network>> {
    let all = client.networks(&[]).await?;
    let is_from_leader = |network: &Network| network.scope == "swarm" && !network.is_copy();
    if all.iter().any(is_from_leader) {
        return Ok(all);
    }
    // Without a leader, Docker silently leaves out Swarm's networks. This request waits for one, or fails.
    client.nodes().await?;
    client.networks(&[]).await
}

/// Swarm's network with this name.
pub async fn find(client: &Client, name: &str) -> Result<Option<Network>> {
    let mut all = list(client).await?.into_iter();
    Ok(all.find(|network| network.name == name && network.scope == "swarm"))
}

/// Makes sure that a network with the request's name exists. Swarm may have yet to allocate it.
pub async fn request_if_missing(client: &Client, request: &Network) -> Result<()> {
    let name = &request.name;
    if find(client, name).await?.is_none() {
        eprintln!("creating {name} with the driver {}", request.driver);
        // A deployment may be faster, and a request that has failed in an election may have taken effect.
        if let Err(error) = client.create_network(request).await {
            find(client, name).await?.ok_or(error)?;
        }
    }
    Ok(())
}

/// Creates a network, unless it exists, and waits for its subnet. Swarm doesn't try again if that wasn't free yet.
pub async fn create(client: &Client, request: &Network) -> Result<Network> {
    let name = &request.name;
    wait(client, REACTION_TIMEOUT, async || {
        request_if_missing(client, request).await?;
        let allocated = async || {
            Ok(find(client, name)
                .await?
                .filter(Network::is_allocated)
                .ok_or_else(String::new))
        };
        let network = wait(client, ALLOCATION_TIMEOUT, allocated).await;
        match &network {
            Ok(Network { driver, .. }) => ensure!(
                *driver == request.driver,
                "somebody else has created {name} with the driver {driver}, as a deployment does"
            ),
            Err(_) => {
                client.remove(Kind::Network, name).await?;
                ensure_free_subnet(request, &list(client).await?)?;
            }
        }
        Ok(network.map_err(|_| {
            format!("Swarm to allocate the subnet of {name}: if no other network has it, restart Docker on the leader")
        }))
    })
    .await
}

/// A deployment or another migration may take a subnet between the plan and the request.
fn ensure_free_subnet(request: &Network, all: &[Network]) -> Result<()> {
    let overlaps = |other: &&Network| {
        let mut theirs = other.subnets();
        theirs.any(|theirs| request.subnets().any(|own| overlap(own, theirs)))
    };
    let mut others = all
        .iter()
        .filter(|other| other.scope == "swarm" && !other.is_copy() && other.name != request.name);
    match others.find(overlaps) {
        Some(other) => bail!(
            "network {} has taken the subnet of {} meanwhile: if that happens again, choose another with --subnet",
            other.name,
            request.name
        ),
        None => Ok(()),
    }
}

/// Removes a network as soon as Docker allows. Fails at once if a service is on it.
pub async fn remove(client: &Client, network: &Network) -> Result<()> {
    let name = &network.name;
    eprintln!("removing {name}");
    wait(client, REACTION_TIMEOUT, async || {
        let refusal = match client.remove(Kind::Network, &network.id).await {
            Ok(()) => String::new(),
            Err(error) if error.to_string().contains("in use by service") => {
                bail!("a service was put on {name} meanwhile, as a deployment does")
            }
            Err(error) => format!(" ({error}): if nothing uses it, restart Docker on this node"),
        };
        // A deployment may already have created the next network with this name.
        let is_gone = list(client)
            .await?
            .iter()
            .all(|other| other.id != network.id);
        Ok(is_gone
            .then_some(())
            .ok_or(format!("the removal of {name}{refusal}")))
    })
    .await
}

#[cfg(test)]
mod tests {
    use overlay_docker::options::DOCKERS_VNI_OPTION;
    use serde_json::json;

    use super::*;

    #[test]
    fn encryption_stays_as_the_old_driver_has_understood_it() {
        for (driver, expected) in [
            (DOCKERS_DRIVER, json!({"encrypted": ""})),
            (SWARM_DRIVER, json!({})),
        ] {
            let network = json!({"Driver": driver, "Options": {"encrypted": "false", DOCKERS_VNI_OPTION: "4097"}});
            assert_eq!(
                json!(request_for(&serde_json::from_value(network).unwrap()).options),
                expected
            );
        }
    }

    #[test]
    fn the_network_that_has_taken_a_subnet_is_named() {
        let network = |name: &str, subnet: &str| -> Network {
            let ipam = json!({"Config": [{"Subnet": subnet}]});
            serde_json::from_value(json!({"Name": name, "Scope": "swarm", "IPAM": ipam})).unwrap()
        };
        let all = [
            network("shop", "10.0.1.0/24"),
            network("blog", "10.0.2.0/24"),
        ];
        ensure_free_subnet(&all[0], &all).unwrap();
        let error = ensure_free_subnet(&network("shop", "10.0.2.0/25"), &all).unwrap_err();
        assert!(error.to_string().starts_with("network blog has taken"));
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
