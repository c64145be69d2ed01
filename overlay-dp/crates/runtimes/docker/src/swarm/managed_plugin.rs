//! Installs, enables and removes the managed plugin.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use overlay_api::container::is_agents_container;
use overlay_api::findings::{Code, Finding};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::reached::check_reached;
use super::{Swarm, archive, swarm_finding};
use crate::client::{Client, Listed};
use crate::records::{self, Store};
use crate::{SWARM_DRIVER, relay};

/// Tells our plugin from another one with its name.
const DESCRIPTION: &str = "overlay-dp's network driver for Swarm";
/// Where the plugin sees the directory of the agent's socket.
const MOUNT_POINT: &str = "/agent";
/// How long `detach` waits for Docker.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long an agent that has failed waits for Docker. At boot, Docker may be waiting for that agent.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node must be without tasks before its plugin is replaced. A task that starts during the
/// replacement fails, and an update leaves a shorter gap between a task and its successor.
const IDLE_DELAY: Duration = Duration::from_secs(5);

/// A plugin of another release that is yet to be replaced.
#[derive(Default)]
pub(super) struct Outdated {
    idle_since: Option<Instant>,
}

impl Swarm {
    /// Makes sure that Docker runs the plugin, once this host can serve tasks.
    pub async fn offer_driver(&self) -> Result<()> {
        let reached = check_reached(&self.agent.cluster, &self.store).await;
        // A leader without the plugin would start no task on any node.
        if reached.is_ok() || self.client.swarm().await?.control_available {
            self.install_plugin().await?;
        }
        reached
    }

    /// Describes an outdated plugin.
    pub(super) fn plugin_problem(&self) -> Option<Finding> {
        self.outdated.lock().as_ref().map(|_| {
            swarm_finding(Code::PluginOutdated,
"Docker's plugin is older than this agent: it keeps working, and is replaced once no \
                 task on this node uses it".to_owned())
        })
    }

    /// Stops an outdated plugin if it is unused. Returns true if it has.
    async fn stop_outdated_plugin(&self) -> bool {
        let is_used = self.store.read(|records| {
            let mut endpoints = records.endpoints.values();
            endpoints.any(|endpoint| records.is_swarm(endpoint))
        });
        let is_due = {
            let mut outdated = self.outdated.lock();
            let since = &mut outdated.get_or_insert_default().idle_since;
            *since = since.or(Some(Instant::now())).filter(|_| !is_used);
            since.is_some_and(|since| since.elapsed() >= IDLE_DELAY)
        };
        is_due && self.client.disable_plugin(SWARM_DRIVER).await.is_ok()
    }

    async fn install_plugin(&self) -> Result<()> {
        let wanted = config(&self.socket)?;
        let found = self.client.plugin(SWARM_DRIVER).await?;
        ensure!(
            found.iter().all(|it| is_ours(&it.config)),
            "Docker has another plugin called {SWARM_DRIVER}: remove it with 'docker plugin rm -f \
             {SWARM_DRIVER}'"
        );
        self.store
            .update(|records| records.installed_in = Some(self.daemon.clone()))?;
        let installed = async {
            let is_outdated = found
                .as_ref()
                .is_some_and(|found| found.config["Documentation"] != wanted["Documentation"]);
            if !is_outdated {
                *self.outdated.lock() = None;
            }
            match found {
                Some(found)
                    if !has_same_socket(&found.config, &wanted)
                        || is_outdated && (!found.enabled || self.stop_outdated_plugin().await) =>
                {
                    *self.outdated.lock() = None;
                    self.client.remove_plugin(SWARM_DRIVER).await?;
                    self.create_plugin(wanted).await?;
                }
                Some(found) if found.enabled => return Ok(()),
                Some(_) => {}
                None => self.create_plugin(wanted).await?,
            }
            self.client.enable_plugin(SWARM_DRIVER).await?;
            tracing::info!("enabled the plugin {SWARM_DRIVER} in Docker");
            anyhow::Ok(())
        };
        let failed = || format!("can't install the plugin {SWARM_DRIVER} yet");
        installed.await.with_context(failed)
    }

    /// Removes the plugin, if this agent has installed it.
    pub async fn remove_plugin(&self) -> Result<()> {
        if self.store.read(|records| records.installed_in.is_none()) {
            return Ok(());
        }
        *self.outdated.lock() = None;
        if remove(&self.client).await? {
            tracing::info!("removed the plugin {SWARM_DRIVER}, as Docker has left the swarm");
        }
        self.store.update(|records| records.installed_in = None)
    }

    async fn create_plugin(&self, config: Value) -> Result<()> {
        let archive = spawn_blocking(|| archive::build(config)).await??;
        // Docker keeps the name locked after an interrupted upload, so this has no timeout.
        self.client.create_plugin(SWARM_DRIVER, archive).await
    }
}

/// Removes the plugin that an agent with this state directory has installed. Returns a line that says
/// what was done, or what is left to do.
pub async fn uninstall(state_dir: &Path) -> Option<String> {
    if !state_dir.join(records::FILE).exists() {
        return None;
    }
    let Ok(store) = Store::open(state_dir, true) else {
        return Some(format!(
            "could not read whether Docker has our plugin: if so, run 'docker plugin rm -f \
             {SWARM_DRIVER}'"
        ));
    };
    let client = Client::new(store.read(|records| records.installed_in.clone())?);
    if is_agents_container() {
        // The removal below reports a Docker that doesn't answer.
        let _ = release_plugin(&client).await;
    }
    match timeout(REMOVE_TIMEOUT, remove(&client)).await {
        Ok(Ok(false)) => None,
        Ok(Ok(true)) => Some(format!("removed Docker's plugin {SWARM_DRIVER}")),
        Ok(Err(_)) | Err(_) => Some(format!(
            "could not remove Docker's plugin: run 'docker plugin rm -f {SWARM_DRIVER}' when \
             Docker runs"
        )),
    }
}

/// The containers of this node's running tasks on our networks.
///
/// # Errors
/// Fails if Docker doesn't answer.
pub async fn local_tasks(client: &Client) -> Result<Vec<Listed>> {
    let mut networks = client.swarm_networks().await?;
    networks.retain(|network| network.driver == SWARM_DRIVER);
    if networks.is_empty() {
        return Ok(Vec::new());
    }
    let mut filters = vec![
        ("is-task", "true"),
        ("status", "running"),
        ("status", "paused"),
    ];
    filters.extend(networks.iter().map(|network| ("network", &*network.id)));
    client.containers(&filters).await
}

/// Stops this node's tasks on our networks, so that Swarm replaces them, and then the plugin. Without the plugin,
/// Docker would take minutes to stop a task.
///
/// # Errors
/// Fails if Docker doesn't answer.
pub async fn release_plugin(client: &Client) -> Result<()> {
    let tasks = local_tasks(client).await?;
    // A task may have ended meanwhile.
    join_all(Vec::from_iter(
        tasks.iter().map(|task| client.control(&task.id, "stop")),
    ))
    .await;
    let started = Instant::now();
    while !tasks.is_empty()
        && started.elapsed() < IDLE_DELAY
        && client.disable_plugin(SWARM_DRIVER).await.is_err()
    {
        sleep(IDLE_DELAY / 20).await;
    }
    Ok(())
}

/// Keeps Swarm from assigning tasks on our networks to a node whose agent can't start, by disabling the plugin. The
/// next agent enables it again. Docker refuses while tasks use it, so call this after each failure.
pub async fn withdraw_driver(client: &Client) {
    let reconcile = async {
        let plugin = client.plugin(SWARM_DRIVER).await?;
        let Some(plugin) = plugin.filter(|plugin| is_ours(&plugin.config)) else {
            return Ok(());
        };
        // A migration may be standing in for the agent.
        if let Some(socket) = agents_socket(&plugin.config)
            && tokio::net::UnixStream::connect(socket).await.is_ok()
        {
            return Ok(());
        }
        let info = client.swarm().await?;
        // A leader without the plugin would start no task on any node.
        match (info.control_available, plugin.enabled) {
            (true, false) => client.enable_plugin(SWARM_DRIVER).await,
            (false, true) if info.is_worker() => client.disable_plugin(SWARM_DRIVER).await,
            _ => Ok(()),
        }
    };
    if let Ok(Err(error)) = timeout(WITHDRAW_TIMEOUT, reconcile).await {
        tracing::debug!("can't withdraw the driver from Swarm: {error:#}");
    }
}

/// Returns whether there was a plugin of ours.
async fn remove(client: &Client) -> Result<bool> {
    match client.plugin(SWARM_DRIVER).await? {
        Some(found) if is_ours(&found.config) => client.remove_plugin(SWARM_DRIVER).await?,
        _ => return Ok(false),
    }
    Ok(true)
}

/// The plugin's `config.json`. It mounts the directory of the agent's socket, because each agent
/// creates the socket anew.
fn config(socket: &Path) -> Result<Value> {
    let (dir, name) = socket
        .parent()
        .zip(socket.file_name())
        .context("--docker-plugin")?;
    let inside = Path::new(MOUNT_POINT).join(name);
    Ok(json!({
        "Description": DESCRIPTION,
        "Documentation": format!("relay of overlay-dp {}", relay::RELEASE),
        "Interface": {"Types": ["docker.networkdriver/1.0"], "Socket": relay::SOCKET},
        "Entrypoint": [relay::PROGRAM, inside.to_string_lossy()],
        "Mounts": [{
            "Type": "bind",
            "Source": dir.to_string_lossy(),
            "Destination": MOUNT_POINT,
            "Options": ["bind", "ro"],
        }],
    }))
}

/// The reverse of [`config`].
pub(super) fn agents_socket(config: &Value) -> Option<PathBuf> {
    let name = Path::new(config["Entrypoint"][1].as_str()?).file_name()?;
    Some(Path::new(config["Mounts"][0]["Source"].as_str()?).join(name))
}

fn is_ours(config: &Value) -> bool {
    config["Description"] == DESCRIPTION
}

fn has_same_socket(one: &Value, other: &Value) -> bool {
    let parts = ["/Entrypoint", "/Mounts/0/Source"];
    parts.iter().all(|it| one.pointer(it) == other.pointer(it))
}
