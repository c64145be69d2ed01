//! Connects a container to its next network.
//!
//! A container only gets a certain address by asking for it, and Docker then asks for it at each later start. That
//! start fails if a task has taken the address meanwhile, so an assigned address must not become a requested one.
//! Docker has Swarm allocate the address before it validates the other settings, and keeps the allocation for the
//! next attempt. So an invalid request reserves the address, and a request without an address then receives it.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_core::shell::quote;
use overlay_docker_api::{Client, InNetwork};

use super::Destination;
use crate::wait;

/// How long a node may take to let go of a removed network, whose name or subnet the next one has.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The option with an interface's sysctls.
const SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";
/// Neither a MAC address nor a sysctl. Docker's error and its log quote this value.
const INVALID_VALUE: &str = "overlay-dp-reserves-an-address";
/// The first release of Docker that validates sysctls. From 29 on, it rejects an invalid MAC address too early.
const SYSCTLS_RELEASE: u32 = 27;

/// Connects the container with this id, and has Swarm give it the `assigned` address.
pub(super) async fn connect(
    client: &Client,
    id: &str,
    network: &Destination,
    settings: &InNetwork,
    assigned: Option<IpAddr>,
) -> Result<()> {
    let name = network.next_name();
    let attempt = async || {
        // Docker would connect the container to that copy.
        let local = client.network(name).await?;
        ensure!(
            local.is_none_or(|local| local.id == network.id),
            "its node still has an earlier network {name}"
        );
        match assigned {
            Some(ip) => connect_with_address(client, id, name, settings, ip).await,
            None => client.connect_container(name, id, settings).await,
        }
    };
    let aliases = settings.aliases.iter();
    let aliases = String::from_iter(aliases.map(|alias| format!(" --alias {}", quote(alias))));
    wait(client, CONNECT_TIMEOUT, async || {
        Ok(attempt().await.map_err(|error| {
            format!(
                "Docker to connect it ({error}): stop it, or if its address is taken, run \
                 'docker network connect{aliases} {name} {id:.12}'"
            )
        }))
    })
    .await
}

async fn connect_with_address(
    client: &Client,
    id: &str,
    network: &str,
    settings: &InNetwork,
    ip: IpAddr,
) -> Result<()> {
    let mut invalid = settings.clone();
    invalid.requested.ipv4_address = ip.to_string();
    if client.release().await? >= Some((SYSCTLS_RELEASE, 0)) {
        let options = &mut invalid.driver_opts;
        options.insert(SYSCTLS_OPTION.to_owned(), INVALID_VALUE.to_owned());
    } else {
        invalid.mac_address = INVALID_VALUE.to_owned();
    }
    match client.connect_container(network, id, &invalid).await {
        Err(error) if error.to_string().contains(INVALID_VALUE) => {
            client.connect_container(network, id, settings).await
        }
        // Docker 24 and earlier ignore the MAC address, so there the address becomes a requested one.
        result => result,
    }
}
