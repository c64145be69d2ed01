//! Reads what Docker has stored about a container, and doesn't show.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use overlay_docker_api::{Client, Container};
use serde::Deserialize;

/// Reads containers with only the addresses that their users have asked for.
pub struct Inspector<'a> {
    client: &'a Client,
    /// Docker's directory of containers, as this process sees it.
    dir: PathBuf,
}

impl<'a> Inspector<'a> {
    /// Finds Docker's files.
    pub async fn new(client: &'a Client) -> Result<Self> {
        let dir = client.info().await?.docker_root_dir.join("containers");
        let dir = client.daemon().await?.path(&dir);
        Ok(Self { client, dir })
    }

    /// Returns `None` if this node has no such container.
    pub async fn inspect(&self, id: &str) -> Result<Option<Container>> {
        let Some(mut container) = self.client.container(id).await? else {
            return Ok(None);
        };
        let file = self.dir.join(&container.id).join("config.v2.json");
        match drop_assigned_addresses(&mut container, &file) {
            Err(_) if self.client.container(id).await?.is_none() => Ok(None),
            result => result.map(|()| Some(container)),
        }
    }
}

/// The API shows the addresses that Swarm has assigned like requested ones. Only Docker's file tells them apart.
fn drop_assigned_addresses(container: &mut Container, file: &Path) -> Result<()> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Stored {
        network_settings: Settings,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Settings {
        networks: BTreeMap<String, Endpoint>,
    }
    #[derive(Deserialize)]
    struct Endpoint {
        #[serde(rename = "IPAMOperational")]
        is_assigned: bool,
        #[serde(rename = "DesiredMacAddress", default)]
        requested_mac: Option<String>,
    }
    let read = || anyhow::Ok(serde_json::from_slice::<Stored>(&std::fs::read(file)?)?);
    let stored = read().with_context(|| format!("can't read {}", file.display()))?;
    for (name, stored) in stored.network_settings.networks {
        if let Some(endpoint) = container.network_settings.networks.get_mut(&name) {
            endpoint.mac_address = stored.requested_mac.unwrap_or_default();
            if stored.is_assigned {
                endpoint.requested = Default::default();
            }
        }
    }
    Ok(())
}
