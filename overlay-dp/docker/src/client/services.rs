//! Swarm's services, with the fields that the plugin needs. Only managers know them.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Client, Config, filters};

/// A service, as in `docker service inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmService {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub spec: Spec,
    /// Empty before the first update, and after an automatic rollback.
    pub previous_spec: Spec,
    pub endpoint: Allocated,
    /// Empty until Swarm begins to replace tasks.
    pub update_status: Status,
}

/// The position of an object's last change in Swarm's log.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    pub index: u64,
}

/// The progress of an update or a task.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Status {
    pub state: String,
}

/// A task, as in `docker service ps`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceTask {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub status: Status,
    desired_state: String,
    pub networks_attachments: Vec<TaskAttachment>,
}

impl ServiceTask {
    /// Whether a node has accepted the task, and it hasn't ended.
    pub fn is_on_node(&self) -> bool {
        ["accepted", "preparing", "ready", "starting", "running"]
            .contains(&self.status.state.as_str())
    }

    /// Whether the task has an address in the network with this id.
    pub fn is_on(&self, network: &str) -> bool {
        self.networks_attachments
            .iter()
            .any(|attachment| attachment.network.id == network)
    }

    /// Whether Swarm has told the task to end.
    pub fn is_stopping(&self) -> bool {
        matches!(self.desired_state.as_str(), "shutdown" | "remove")
    }
}

/// A task's addresses in one network, in CIDR notation.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskAttachment {
    pub network: TaskNetwork,
    pub addresses: Vec<String>,
}

/// The network of a [`TaskAttachment`].
#[derive(Debug, Default, Deserialize)]
pub struct TaskNetwork {
    #[serde(rename = "ID")]
    pub id: String,
}

/// What the user has asked for.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Spec {
    pub name: String,
    pub labels: Option<BTreeMap<String, String>>,
    pub task_template: TaskTemplate,
    /// The requested ports and endpoint mode.
    pub endpoint_spec: Value,
    /// Where older clients put [`TaskTemplate::networks`].
    pub networks: Option<Vec<Attachment>>,
}

impl Spec {
    /// The service's networks.
    pub fn attachments(&self) -> impl Iterator<Item = &Attachment> {
        self.task_template
            .networks
            .iter()
            .chain(&self.networks)
            .flatten()
    }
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
    pub aliases: Vec<String>,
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

    /// The tasks of the service with this id, on all nodes.
    pub async fn service_tasks(&self, id: &str) -> Result<Vec<ServiceTask>> {
        let path = format!("/tasks?{}", filters(&json!({"service": [id]})));
        Ok(self.get(&path).await?.unwrap_or_default())
    }

    /// Returns `None` if there is no service with this name.
    pub async fn service(&self, name: &str) -> Result<Option<SwarmService>> {
        let path = format!("/services/{}", utf8_percent_encode(name, NON_ALPHANUMERIC));
        let found: Option<SwarmService> = self.get(&path).await?;
        // Docker also takes it for the beginning of an id.
        Ok(found.filter(|it| it.spec.name == name))
    }
}
