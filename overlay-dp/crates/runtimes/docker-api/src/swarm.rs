//! The daemon's view of itself and its swarm, and its managed plugins.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use hyper::{Method, header};
use overlay_api::http;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::client::{Client, LIMIT, check, request};
use crate::object::null_as_default;

/// The daemon, as in `docker info`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Info {
    /// The node's hostname.
    pub name: String,
    /// The data directory, as the daemon sees it.
    pub docker_root_dir: PathBuf,
    /// Such as `name=userns`.
    #[serde(deserialize_with = "null_as_default")]
    pub security_options: Vec<String>,
    /// Its swarm.
    pub swarm: SwarmInfo,
}

/// This node's view of its swarm, as in `docker info`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmInfo {
    /// Whether it is in one.
    pub local_node_state: NodeState,
    /// Its id, if it is.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The address that this node advertises.
    pub node_addr: String,
    /// Whether this node is a manager.
    pub control_available: bool,
    /// The number of managers. Only managers know it.
    pub managers: u32,
    /// Only present on a manager that has a leader.
    #[serde(deserialize_with = "cluster_with_id")]
    pub cluster: Option<SwarmCluster>,
    /// The managers that this node knows.
    remote_managers: Option<Vec<Value>>,
}

impl SwarmInfo {
    /// Whether this node is a manager that reaches no leader.
    pub fn lacks_leader(&self) -> bool {
        self.control_available && self.cluster.is_none()
    }

    /// Keeps a manager without a leader from being taken for a worker.
    ///
    /// # Errors
    /// Fails on such a manager, with the remedy.
    pub fn check_leader(&self) -> Result<()> {
        ensure!(
            !self.lacks_leader(),
            "Swarm has no leader: start enough managers for a majority, or if they are gone, see 'docker \
             swarm init --force-new-cluster'"
        );
        Ok(())
    }

    /// The addresses of the other managers, as this node last knew them.
    pub fn other_managers(&self) -> Vec<&str> {
        let all = self.remote_managers.iter().flatten();
        let others = all.filter(|manager| manager["NodeID"] != self.node_id);
        others
            .filter_map(|manager| manager["Addr"].as_str())
            .collect()
    }

    /// Whether this node is certain to be a worker. A manager that is starting has no control API yet.
    pub fn is_worker(&self) -> bool {
        let mut managers = self.remote_managers.iter().flatten();
        self.local_node_state == NodeState::Active
            && !self.control_available
            && managers.all(|manager| manager["NodeID"] != self.node_id)
    }
}

/// A manager without a leader reports a cluster whose fields are all empty. That is no other swarm.
fn cluster_with_id<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SwarmCluster>, D::Error> {
    let cluster = Option::<SwarmCluster>::deserialize(input)?;
    Ok(cluster.filter(|cluster| !cluster.id.is_empty()))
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
    /// Describes the daemon.
    pub async fn info(&self) -> Result<Info> {
        self.get("/info")
            .await?
            .context("Docker does not answer /info")
    }

    /// Whether this node is in a swarm, and what it knows of it.
    pub async fn swarm(&self) -> Result<SwarmInfo> {
        Ok(self.info().await?.swarm)
    }

    /// Swarm's join token for managers.
    pub async fn manager_token(&self) -> Result<String> {
        let swarm: Value = self.get("/swarm").await?.unwrap_or_default();
        let token = swarm["JoinTokens"]["Manager"].as_str();
        let token = token.filter(|token| !token.is_empty());
        Ok(token
            .context("Docker does not show Swarm's join tokens")?
            .to_owned())
    }

    /// How many tasks Swarm remembers for each slot, or `None` if it remembers all.
    pub async fn task_history_limit(&self) -> Result<Option<usize>> {
        let swarm: Value = self.get("/swarm").await?.unwrap_or_default();
        let limit = swarm["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"].as_i64();
        Ok(limit
            .context("Docker does not show Swarm's task history limit")?
            .try_into()
            .ok())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_without_a_leader_has_no_cluster() {
        let lacks_leader = |is_manager, id| {
            let info = serde_json::json!({"ControlAvailable": is_manager, "Cluster": {"ID": id}});
            let info = serde_json::from_value::<SwarmInfo>(info).unwrap();
            assert_eq!(info.cluster.is_none(), str::is_empty(id));
            info.lacks_leader()
        };
        assert!(lacks_leader(true, ""));
        assert!(!lacks_leader(true, "x") && !lacks_leader(false, ""));
    }
}
