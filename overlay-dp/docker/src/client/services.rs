//! Swarm's services, with the fields that the plugin needs. Only managers know them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::{Client, Config};

/// A service, as in `docker service inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmService {
    pub spec: Spec,
    pub endpoint: Allocated,
}

/// What the user has asked for.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spec {
    pub name: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub task_template: TaskTemplate,
    /// Where older clients put [`TaskTemplate::networks`].
    pub networks: Option<Vec<Attachment>>,
}

/// What each task gets.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskTemplate {
    pub container_spec: Config,
    pub networks: Option<Vec<Attachment>>,
}

/// One of a service's networks.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attachment {
    /// The network's id.
    pub target: String,
}

/// What Swarm has allocated for a service.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Allocated {
    pub ports: Option<Vec<PublishedPort>>,
    #[serde(rename = "VirtualIPs")]
    pub vips: Option<Vec<VirtualIp>>,
}

/// One published port. Swarm lists each port of a range by itself.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PublishedPort {
    pub protocol: String,
    pub target_port: u32,
    pub published_port: u32,
    /// `ingress` or `host`.
    pub publish_mode: String,
}

/// A service's VIP in one network.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VirtualIp {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// In CIDR notation.
    pub addr: String,
}

impl Client {
    /// All of Swarm's services.
    pub async fn services(&self) -> Result<Vec<SwarmService>> {
        let all = self.get("/services").await?;
        all.context("Docker does not answer /services")
    }

    /// Returns `None` if there is no service with this name.
    pub async fn service(&self, name: &str) -> Result<Option<SwarmService>> {
        let path = format!("/services/{}", utf8_percent_encode(name, NON_ALPHANUMERIC));
        let found: Option<SwarmService> = self.get(&path).await?;
        // Docker also takes it for the beginning of an id.
        Ok(found.filter(|it| it.spec.name == name))
    }
}
