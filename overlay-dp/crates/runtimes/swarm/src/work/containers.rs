//! Moves a node's plain containers, those that are no tasks, to another network.
//!
//! A running container joins the next network before it leaves the previous one. So it keeps its published ports and
//! its egress, and one of its endpoints always has its settings. A stopped one only gets the final network's id.

mod connect;
mod plan;
pub mod stored;

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, stream};

use overlay_docker_api::{Client, Container};
use serde::{Deserialize, Serialize};

use connect::connect;
use plan::{Action, fixed_address, plan};
pub use plan::{Destination, Phase, mark_for_start, should_start};
use stored::Inspector;

/// The number of containers that move at the same time. With a hung agent, each takes half a minute.
const PARALLEL_MOVES: usize = 16;

/// A plain container on a migrated network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plain {
    /// The container's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The name of the migrated network.
    pub network: String,
    /// Whether it runs.
    pub is_running: bool,
    /// See [`should_start`].
    pub should_start: bool,
    /// Its image's name.
    pub image: String,
    /// `--ip`
    pub address: Option<IpAddr>,
    /// The address that Swarm has assigned to it, if it runs.
    pub assigned: Option<IpAddr>,
    /// Whether it has asked for a MAC address.
    pub has_fixed_mac: bool,
    /// Whether it was created with the network's id. Docker then refuses to connect it to a successor.
    pub is_tied_to_id: bool,
}

impl Plain {
    /// The address that it is to have after the migration.
    pub fn kept_address(&self) -> Option<IpAddr> {
        self.address.or(self.assigned)
    }
}

/// Describes the containers on these networks.
pub async fn survey(client: &Client, networks: &[Destination]) -> Result<Vec<Plain>> {
    let mut all = Vec::new();
    for container in read_all(client, networks).await? {
        all.extend(networks.iter().filter_map(|network| {
            let (_, endpoint) = network.endpoints(&container).next()?;
            Some(Plain {
                id: container.id.clone(),
                should_start: should_start(&container),
                name: container.name.trim_start_matches('/').to_owned(),
                network: network.name.clone(),
                is_running: container.state.running,
                image: container.config.image.clone(),
                address: fixed_address(endpoint),
                assigned: network.assigned_address(&container),
                has_fixed_mac: !endpoint.mac_address.is_empty(),
                is_tied_to_id: network.is_tied_to_id(&container),
            })
        }));
    }
    Ok(all)
}

/// Takes all containers through a phase. A failure of one doesn't stop the others.
pub async fn migrate(client: &Client, phase: Phase, networks: &[Destination]) -> Result<()> {
    let moves = stream::iter(read_all(client, networks).await?).map(async |container| {
        for (action, network) in plan(&container, phase, networks) {
            // An earlier phase has reported a failed start, which must not keep the migration from ending.
            if let Err(error) = take(client, &container, &action, network).await
                && (&action, phase) != (&Action::Start, Phase::Disconnect)
            {
                // It may have ended meanwhile, and removed itself.
                let is_gone = matches!(client.container(&container.id).await, Ok(None));
                let name = container.name.trim_start_matches('/');
                return (!is_gone).then(|| format!("container '{name}': {error:#}"));
            }
        }
        None
    });
    let results: Vec<_> = moves.buffered(PARALLEL_MOVES).collect().await;
    let failures = Vec::from_iter(results.into_iter().flatten());
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

async fn take(
    client: &Client,
    container: &Container,
    action: &Action,
    network: &Destination,
) -> Result<()> {
    let id = &container.id;
    match action {
        Action::Stop => client.control(id, "stop").await,

        Action::Start => start_with_sidecars(client, container)
            .await
            .context("can't start it"),
        Action::Disconnect(previous) => client.disconnect_container(previous, id).await,
        Action::Connect(settings, assigned) => {
            connect(client, id, network, settings, *assigned).await
        }
    }
}

/// Starts a container, and those that have failed to join its network namespace.
async fn start_with_sidecars(client: &Client, container: &Container) -> Result<()> {
    client.control(&container.id, "start").await?;
    let names = [&container.id, container.name.trim_start_matches('/')];
    for other in client.containers(&[("status", "exited")]).await? {
        let shared = other.host_config.network_mode.strip_prefix("container:");
        if shared.is_some_and(|name| names.contains(&name))
            && client
                .container(&other.id)
                .await?
                .is_some_and(|sidecar| should_start(&sidecar))
        {
            client.control(&other.id, "start").await?;
        }
    }
    Ok(())
}

/// Reads the containers on these networks, with only the addresses that their users have asked for.
async fn read_all(client: &Client, networks: &[Destination]) -> Result<Vec<Container>> {
    let (inspector, mut all) = (Inspector::new(client).await?, Vec::new());
    for listed in client.containers(&[("is-task", "false")]).await? {
        let mut keys = listed.network_settings.networks.keys();
        if keys.any(|key| networks.iter().any(|network| network.has_key(key))) {
            all.extend(inspector.inspect(&listed.id).await?);
        }
    }
    Ok(all)
}
