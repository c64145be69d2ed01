//! The work that is done on one node, and the container that does it.
//!
//! Each step runs in a privileged container of its own. So it completes even if its caller is interrupted, or
//! Swarm stops the caller's task.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, anyhow};
use overlay_core::model::Host;
use overlay_docker::installation::{Invitation, Release, Underlay};
use overlay_docker_api::{Client, SwarmService};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::host_access::privileged;
use crate::probe::Probe;
use crate::traffic::Role;
use crate::work::{Findings, Work};
use crate::{START_TIMEOUT, STEP, image};

/// Has a step's [`Request`]. Other users of the node could read a token in the arguments.
pub const REQUEST_VARIABLE: &str = "OVERLAY_DP_SWARM_REQUEST";
/// The label of an order with the [`Response`]. It is empty while the step runs.
pub const RESULT: &str = "result";

/// The argument of `swarm step`.
#[derive(Serialize, Deserialize)]
pub enum Call {
    /// Takes the step in [`REQUEST_VARIABLE`].
    Step,
    /// Runs a step's container once, as the task of a job.
    Job(Request),
    /// Runs as the task of the global service.
    Keeper(Request),
    /// That task's health check.
    Health,
    /// Runs as a task of `swarm test`.
    Test(Role),
}

impl Call {
    /// The program's arguments.
    pub fn arguments(&self) -> [String; 3] {
        [
            "swarm".to_owned(),
            "step".to_owned(),
            json!(self).to_string(),
        ]
    }
}

/// A step, and the installation that it belongs to.
#[derive(Clone, Serialize, Deserialize)]
pub struct Request {
    /// What to do.
    pub step: Step,
    /// What the agent is to run.
    pub release: Release,
    /// The reference of the release's image if it is not from a registry: see [`image`].
    pub loaded: Option<String>,
    /// Which address it is to use.
    pub underlay: Underlay,
    /// The swarm's id, which workers can't read.
    pub swarm: String,
    /// The id of the global service, if there is one.
    pub service: Option<String>,
    /// The id of the config that gets the result of an order.
    pub reply_to: Option<String>,
}

/// The work on one node.
#[derive(Clone, Serialize, Deserialize)]
pub enum Step {
    /// Checks that the node can run the agent, and changes nothing.
    Check,
    /// Checks the UDP ports between the nodes.
    Probe(Probe),
    /// Makes the node run the requested release.
    Install(Entry),
    /// Same as `Install`, but keeps a release that a command has installed since the service was created.
    Keep(Entry),
    /// Checks that no container uses the agent.
    CheckUnused,
    /// Leaves the cluster, and removes the agent with its state.
    Remove,
    /// Removes the containers of our jobs. Docker 20.10 keeps those of removed jobs.
    Sweep,
    /// Does work for a migration or a diagnosis. It leaves the agent alone, and so reports it as current.
    Work(Work),
}

/// How a node that is no member gets into a cluster.
#[derive(Clone, Serialize, Deserialize)]
pub enum Entry {
    /// It doesn't: the step fails.
    None,
    /// It joins.
    Join(Invitation),
    /// It creates one, from the backup that `cluster restore` has stored on the node if there is one.
    Create,
    /// It restores such a backup, or else the one in Swarm's store.
    Restore,
}

/// A node's agent. The value is the exit status of a job's task, which reaches the manager even if its log doesn't.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Agent {
    /// It runs as requested.
    Current = 0,
    /// The node is no member, or only of an obsolete cluster.
    Missing = 10,
    /// It is from a package, or was started by hand.
    Foreign = 11,
    /// It has another image or other options.
    Outdated = 12,
    /// The node is a member, but its agent doesn't respond.
    Stopped = 13,
}

impl Agent {
    /// Returns `None` for the status of a failure.
    pub fn from_exit_status(status: u64) -> Option<Agent> {
        let all = [
            Agent::Current,
            Agent::Missing,
            Agent::Foreign,
            Agent::Outdated,
            Agent::Stopped,
        ];
        all.into_iter().find(|agent| *agent as u64 == status)
    }
}

/// The result of a step.
#[derive(Clone, Serialize, Deserialize)]
pub struct Report {
    /// The agent after the step.
    pub agent: Agent,
    /// They are empty if Swarm can't fetch a job's log.
    pub details: Details,
}

/// What improves checks and messages, but is not needed to succeed.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Details {
    /// The address for the containers' traffic.
    pub address: Option<IpAddr>,
    /// The release of the node's image. It is missing if the image is too old to report it.
    pub version: Option<String>,
    /// The release of an agent that would be replaced.
    pub agent_version: Option<String>,
    /// The node's `--data-path-addr` in Swarm.
    pub data_path: Option<IpAddr>,
    /// Whether no agent holds the UDP ports.
    pub has_free_ports: bool,
    /// Whether `cluster restore` has stored a backup on the node.
    #[serde(default)]
    pub has_backup: bool,
    /// The node's host, if it is a member.
    pub host: Option<Host>,
    /// The addresses of its cluster's managers.
    pub managers: Vec<IpAddr>,
    /// The number of hosts in its cluster.
    pub hosts: usize,
    /// The addresses that haven't answered a probe.
    pub silent: BTreeSet<SocketAddr>,
    /// Whether another program has the port for ESP.
    pub is_esp_port_taken: bool,
    /// The result of [`Step::Work`].
    pub findings: Option<Findings>,
}

/// What a step's container prints.
pub type Response = Result<Report, String>;

impl Request {
    /// Takes the step on Docker's own node. A check pulls the release's image, unless that was loaded.
    pub async fn pull_and_run(&self, client: &Client) -> Result<Report> {
        let image = image::id(client, self.image(), self.pulls()).await?;
        self.run(client, &image).await
    }

    /// Whether the step looks for a newer image under the same name.
    pub fn pulls(&self) -> bool {
        matches!(self.step, Step::Check) && self.loaded.is_none()
    }

    /// The reference by which nodes find the release's image.
    pub fn image(&self) -> &str {
        self.loaded.as_ref().unwrap_or(&self.release.image)
    }

    /// Takes the step on Docker's own node, with the image that has this id.
    pub async fn run(&self, client: &Client, image: &str) -> Result<Report> {
        let response = run_container(client, &json!(self), image).await;
        let response =
            response.with_context(|| format!("can't run the image {}", self.release.image))?;
        serde_json::from_value::<Response>(response)?.map_err(|error| anyhow!(error))
    }
}

/// Runs a step's container, and returns its response. An agent also does this for later releases, so they must
/// accept this container, and neither the request nor the response is parsed here.
pub async fn run_container(client: &Client, request: &Value, image: &str) -> Result<Value> {
    let mut spec = privileged(image, &Call::Step.arguments(), "/var/lib");
    spec.env = vec![format!("{REQUEST_VARIABLE}={}", json!((request, image)))];
    spec.labels.insert(STEP.to_owned(), String::new());
    spec.host_config.log_config.driver = "none".to_owned();
    let output = client.run_container(spec, START_TIMEOUT).await?;
    let error = output.error().unwrap_or(
        "its container was stopped, so run the command again, or it is not overlay-dp's image",
    );
    serde_json::from_str(&output.stdout).map_err(|_| anyhow!("{error}"))
}

/// The request that the global service was created with.
pub fn request_of(service: &SwarmService) -> Option<Request> {
    match serde_json::from_str(service.spec.task_template.container_spec.args.get(2)?) {
        Ok(Call::Keeper(request)) => Some(request),
        _ => None,
    }
}

/// Stores the result of an order, unless that was withdrawn.
pub async fn reply(client: &Client, id: &str, response: &Response) -> Result<()> {
    let Some(config) = client.config(id).await? else {
        return Ok(());
    };
    client
        .set_config_label(config, RESULT, serde_json::to_string(response)?)
        .await
}
