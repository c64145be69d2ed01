//! What a migration or a diagnosis does on a node. Only [`Work::Request`] and [`Work::Verify`] need the node's agent.

pub mod containers;
pub mod copies;
pub mod leaks;
pub mod stand_ins;
pub mod tunnels;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail};
use hyper::Method;
use overlay_api::all_hosts::HostFindings;
use overlay_api::client::{agent_runs, agent_version, call, fetch};
use overlay_api::findings::check_host;
use overlay_api::{AgentVersion, Instance};
use overlay_core::model::ServicePort;
use overlay_docker::StaleCopies;
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Mount, SWARM_DRIVER};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use crate::REACTION_TIMEOUT;
use crate::address::Addresses;
use containers::{Destination, Phase, Plain};
use stand_ins::StandIns;
use tunnels::{Tunnel, TunnelProbe};
use volumes::{inspect_mounts, last_change};

/// How long the agent may take for a request that involves no other host.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// How long it may take for `verify`.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);

/// The one route for [`Work::Request`] that also reaches an agent which is too old for this program.
pub const VERSION_PATH: &str = "/v1/version";

/// One piece of work. Each can be repeated.
#[derive(Clone, Serialize, Deserialize)]
pub enum Work {
    /// Describes what Swarm doesn't know, and changes nothing.
    Survey {
        /// The networks whose plain containers are listed.
        networks: Vec<Destination>,
        /// The mounts in which to look for data, by the service's name.
        mounts: BTreeMap<String, Vec<Mount>>,
        /// The references of the images to look for.
        #[serde(default)]
        images: BTreeSet<String>,
    },
    /// Checks that the packets of Docker's driver arrive from the other nodes.
    Probe(TunnelProbe),
    /// Enables our plugin, which needs no agent to let go of endpoints and networks.
    EnablePlugin,
    /// Moves the plain containers.
    Containers(Phase, Vec<Destination>),
    /// Releases the attachments that Docker has leaked.
    Detach(leaks::Leaks),
    /// Finds the node's unused copies of the networks with these ids.
    FindCopies(Vec<String>),
    /// Deletes its copies of removed networks.
    PruneCopies(StaleCopies),
    /// Leaves published ports to Docker's ingress.
    Release {
        /// The ids of our networks that Swarm has removed.
        removed: Vec<String>,
        /// The ports.
        ports: Vec<ServicePort>,
    },
    /// Creates the containers that keep finished tasks from running again.
    CreateStandIns(StandIns),
    /// Removes these containers.
    RemoveStandIns(StandIns),
    /// Asks the agent for its [`HostFindings`].
    Verify,
    /// Passes a request on to the agent: a POST if it has a body, and otherwise a GET.
    Request {
        /// The route.
        path: String,
        /// The body.
        body: Option<Value>,
    },
}

/// The result of a piece of work.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The node's address for Docker's driver.
    pub address: Option<IpAddr>,
    /// Whether our plugin is enabled, if the node has it.
    pub is_plugin_enabled: Option<bool>,
    /// Its plain containers.
    pub containers: Vec<Plain>,
    /// By the service's name: the last change of its data here, or `None` if there is none.
    pub data: BTreeMap<String, Option<SystemTime>>,
    /// The tasks' anonymous volumes that have files, each as the service's name and the path in the task.
    pub anonymous_volumes: BTreeSet<(String, String)>,
    /// The same volumes, each as the service's name and its own.
    #[serde(default)]
    pub anonymous_volume_ids: BTreeSet<(String, String)>,
    /// By the name of each service that runs here: the paths in its task that lead to a network file system.
    #[serde(default)]
    pub remote_mounts: BTreeMap<String, BTreeSet<String>>,
    /// Those of the images that it has.
    #[serde(default)]
    pub images: BTreeSet<String>,
    /// The senders whose probes have not arrived.
    pub unheard: Vec<(IpAddr, Tunnel)>,
    /// The ids of the networks of which it keeps an unused copy.
    #[serde(default)]
    pub copies: Vec<String>,
    /// The agent's response.
    pub response: Value,
}

impl Work {
    /// Does the work on the node of `client`, whose files and network this process must share.
    pub async fn run(&self, client: &Client, instance: &Instance) -> Result<Findings> {
        let mut findings = Findings::default();
        let address = async || {
            let addresses = Addresses::read(client, &client.info().await?).await?;
            anyhow::Ok(addresses.of_dockers_driver())
        };
        match self {
            Work::Survey {
                networks,
                mounts,
                images,
            } => {
                findings.address = address().await?;
                findings.is_plugin_enabled = client
                    .plugin(SWARM_DRIVER)
                    .await?
                    .map(|plugin| plugin.enabled);
                findings.containers = containers::survey(client, networks).await?;
                inspect_mounts(client, &mut findings).await?;
                for image in images {
                    findings
                        .images
                        .extend(client.image(image).await?.map(|_| image.clone()));
                }
                for (service, mounts) in mounts {
                    // Without an entry, this node counts as not checked.
                    if let Ok(changed) = last_change(client, mounts).await {
                        findings.data.insert(service.clone(), changed);
                    }
                }
            }
            Work::Probe(probe) => {
                findings.unheard =
                    probe.run(address().await?.context("the node has no address")?)?
            }
            Work::Containers(phase, networks) => {
                containers::migrate(client, *phase, networks).await?
            }
            Work::EnablePlugin => client.enable_plugin(SWARM_DRIVER).await?,
            Work::Detach(leaks) => leaks.release(client).await?,
            Work::FindCopies(ids) => findings.copies = copies::unused(client, ids).await?,
            Work::PruneCopies(stale) => stale.prune(client).await?,
            Work::Release { removed, ports } => {
                overlay_agent::release_swarm_networks(instance, removed, ports).await?
            }
            Work::CreateStandIns(stand_ins) => stand_ins.create(client).await?,
            Work::RemoveStandIns(stand_ins) => stand_ins.remove(client).await?,
            Work::Verify => {
                let verified = within(VERIFY_TIMEOUT, verify(client, instance)).await?;
                findings.response = serde_json::to_value(verified)?;
            }
            Work::Request { path, .. } if path == VERSION_PATH => {
                let version = within(READ_TIMEOUT, agent_version(instance)).await?;
                findings.response = serde_json::to_value(AgentVersion { version })?;
            }
            Work::Request { path, body } => {
                let (method, limit) = match body {
                    Some(_) => (Method::POST, 2 * REACTION_TIMEOUT),
                    None => (Method::GET, READ_TIMEOUT),
                };
                // A hung agent must not take the long time that other hosts may need.
                let ping = fetch::<()>(instance, Method::GET, "/v1/attachments", None);
                within(READ_TIMEOUT, ping).await?;
                let response = call(instance, method, path, body.as_ref());
                findings.response = within(limit, response).await?;
            }
        }
        Ok(findings)
    }
}

/// Waits for the agent's response.
async fn within<T>(limit: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    let response = timeout(limit, request).await;
    response.ok().context("the agent does not respond")?
}

async fn verify(client: &Client, instance: &Instance) -> Result<HostFindings> {
    // The client's own error has the cause of a failed start.
    if !agent_runs(instance).await && !instance.is_starting() && !instance.failure_file().exists() {
        match client.container(NAME).await? {
            Some(container) => bail!(
                "the agent is down, and its container is {}: if that stays so, run 'swarm install'",
                container.state.status
            ),
            None => bail!(
                "it has no running agent: start the package's service, or run 'swarm install'"
            ),
        }
    }
    check_host(instance).await
}
