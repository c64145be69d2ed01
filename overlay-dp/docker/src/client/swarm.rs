//! The parts of Docker's API that concern Swarm and managed plugins.

use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper::{Method, header};
use overlay_api::http;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Client, LIMIT, Network, filters, refusal, request};

/// The grace period of a task whose service sets none.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// This node's view of its swarm, as in `docker info`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    pub local_node_state: NodeState,
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The address that this node advertises.
    pub node_addr: String,
    /// Whether this node is a manager.
    pub control_available: bool,
    /// The number of managers. Only managers know it.
    pub managers: u32,
    /// Only present on a manager that reaches the leader.
    pub cluster: Option<SwarmCluster>,
    /// The managers that this node knows.
    remote_managers: Option<Vec<Value>>,
}

impl SwarmInfo {
    /// Whether this node is certain to be a worker. A manager that is starting has no control API yet.
    pub fn is_worker(&self) -> bool {
        let mut managers = self.remote_managers.iter().flatten();
        self.local_node_state == NodeState::Active
            && !self.control_available
            && managers.all(|manager| manager["NodeID"] != self.node_id)
    }
}

/// Whether a node is in a swarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// It is in none.
    #[default]
    Inactive,
    /// It is a working member.
    Active,
    /// It is joining, is locked, or has failed to start.
    #[serde(other)]
    Waiting,
}

/// What a manager knows about its swarm.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmCluster {
    #[serde(rename = "ID")]
    pub id: String,
    /// The UDP port of Docker's overlay networks.
    pub data_path_port: u16,
}

/// A managed plugin, as in `docker plugin inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagedPlugin {
    pub enabled: bool,
    pub config: Value,
}

impl Client {
    /// Whether this node is in a swarm, and what it knows of it.
    pub async fn swarm(&self) -> Result<SwarmInfo> {
        #[derive(Default, Deserialize)]
        #[serde(rename_all = "PascalCase", default)]
        struct Info {
            swarm: SwarmInfo,
        }
        let info: Option<Info> = self.get("/info").await?;
        Ok(info.context("Docker does not answer /info")?.swarm)
    }

    /// Swarm's networks. A worker only lists those that it has tasks on, and so does a manager that
    /// can't reach the leader.
    pub async fn swarm_networks(&self) -> Result<Vec<Network>> {
        let path = format!("/networks?{}", filters(&json!({"scope": ["swarm"]})));
        Ok(self.get(&path).await?.unwrap_or_default())
    }

    /// Same as [`Client::network`], with Swarm's services.
    pub async fn network_with_services(&self, id: &str) -> Result<Option<Network>> {
        self.get(&format!("/networks/{id}?verbose=true")).await
    }

    /// The longest time that the tasks of removed services on a network get to stop. Only managers
    /// know it.
    pub async fn stop_grace_period(&self, network_id: &str) -> Result<Duration> {
        let path = format!("/tasks?{}", filters(&json!({"desired-state": ["remove"]})));
        let tasks: Vec<Value> = self.get(&path).await?.unwrap_or_default();
        Ok(longest_grace_period(&tasks, network_id))
    }

    /// Returns `None` if there is no such plugin.
    pub async fn plugin(&self, name: &str) -> Result<Option<ManagedPlugin>> {
        self.get(&format!("/plugins/{name}/json")).await
    }

    /// Creates a plugin from a tar archive with `config.json` and `rootfs`. There is no timeout,
    /// because Docker compresses the archive first.
    pub async fn create_plugin(&self, name: &str, archive: Vec<u8>) -> Result<()> {
        let path = self
            .versioned(&format!("/plugins/create?name={name}"))
            .await?;
        let request =
            request(Method::POST, &path).header(header::CONTENT_TYPE, "application/x-tar");
        let response = http::send_bytes(self.connect().await?, request, archive.into()).await?;
        let status = response.status().as_u16();
        check(status, &http::read(response, LIMIT, "Docker's").await?)
    }

    /// Starts a plugin.
    pub async fn enable_plugin(&self, name: &str) -> Result<()> {
        let path = format!("/plugins/{name}/enable?timeout=0");
        let (status, body) = self.change(Method::POST, &path, None).await?;
        check(status, &body)
    }

    /// Stops a plugin. Docker refuses while a network on this node uses it.
    pub async fn disable_plugin(&self, name: &str) -> Result<()> {
        let path = format!("/plugins/{name}/disable");
        let (status, body) = self.change(Method::POST, &path, None).await?;
        check(status, &body)
    }

    /// Stops and removes a plugin, even if networks use it.
    pub async fn remove_plugin(&self, name: &str) -> Result<()> {
        let path = format!("/plugins/{name}?force=1");
        let (status, body) = self.change(Method::DELETE, &path, None).await?;
        check(status, &body)
    }
}

fn longest_grace_period(tasks: &[Value], network_id: &str) -> Duration {
    let is_attached = |task: &&Value| {
        let mut all = task["NetworksAttachments"].as_array().into_iter().flatten();
        all.any(|it| it["Network"]["ID"] == network_id)
    };
    let nanos = |task: &Value| task["Spec"]["ContainerSpec"]["StopGracePeriod"].as_u64();
    let periods = tasks.iter().filter(is_attached).filter_map(nanos);
    let periods = periods.map(Duration::from_nanos);
    periods.fold(DEFAULT_GRACE_PERIOD, Duration::max)
}

/// Turns an unsuccessful response into an error.
pub(super) fn check(status: u16, body: &[u8]) -> Result<()> {
    match status {
        200..300 => Ok(()),
        _ => Err(refusal(status, body)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tasks_on_a_network_extend_its_grace_period() {
        let task = |network: &str, seconds: u64| {
            json!({
                "Spec": {"ContainerSpec": {"StopGracePeriod": seconds * 1_000_000_000}},
                "NetworksAttachments": [{"Network": {"ID": network}}],
            })
        };
        let tasks = [task("a", 90), task("a", 60), task("b", 600), json!({})];
        assert_eq!(longest_grace_period(&tasks, "a"), Duration::from_secs(90));
        assert_eq!(longest_grace_period(&tasks, "c"), DEFAULT_GRACE_PERIOD);
    }
}
