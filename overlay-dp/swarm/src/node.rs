//! What a job does on its node. It has the node's network, /run and /var/lib, but no privileges.

use std::fs::{self, DirBuilder, File};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use hyper::Method;
use overlay_api::client::{agent_runs, call};
use overlay_api::doctor::Check;
use overlay_api::{Instance, Status};
use overlay_core::model::Host;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::container::{self, MARKER, SOCKET, STATE_DIR};
use super::jobs::STEP;
use super::probe::Probe;
use overlay_docker::client::{Client, text};
use overlay_docker::installation::{INVITATION_FILE, Invitation, NAME, Release};

/// The work of a job. A job for new nodes outlives upgrades of the command, but keeps its image.
#[derive(Serialize, Deserialize)]
pub enum Step {
    /// Returns a [`Survey`].
    Survey,
    /// Returns the addresses that don't answer.
    Probe(Probe),
    /// Starts an agent that joins the cluster, unless the node has one.
    Join,
    /// Replaces the agent's container. An agent that is no member creates a cluster.
    Start,
    /// Leaves the cluster, and removes the agent.
    Remove,
    /// Removes the containers of our jobs, including its own. Docker 20.10 keeps those of removed jobs.
    Sweep,
}

/// The state of overlay-dp on a node.
#[derive(Serialize, Deserialize)]
pub struct Survey {
    pub agent: Agent,
    /// The address that it advertises in Swarm.
    pub address: IpAddr,
    /// Its host, if it is a member.
    pub host: Option<Host>,
    /// The addresses of its cluster's managers, and the number of hosts.
    pub managers: Vec<IpAddr>,
    pub hosts: usize,
    /// The number of containers' interfaces on the cluster's networks.
    pub ports: usize,
    /// The results of `doctor`, if it has no agent.
    pub checks: Vec<Check>,
}

/// How a node's agent was installed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Agent {
    Missing,
    /// From a package, or by hand.
    Foreign,
    /// By `swarm install`, but the agent has another image or other options, or isn't running.
    Outdated,
    Current,
}

struct Local<'a> {
    client: Client,
    instance: &'a Instance,
    /// The image's id.
    image: String,
    address: IpAddr,
    /// The options of `attach`.
    options: Vec<String>,
    container: Option<Value>,
}

/// Takes the step that a job has as its argument, and returns the result as JSON.
///
/// # Errors
/// Returns the cause and the remedy.
pub async fn run_step(instance: &Instance, request: &str) -> Result<String> {
    let (step, release): (Step, Release) = serde_json::from_str(request).context(
        "the command and the image are of different releases: run the command from the image",
    )?;
    if let Step::Probe(probe) = step {
        let address = own_address(&Client::new(SOCKET.into())).await?;
        return Ok(json!(probe.run(address)?).to_string());
    }
    // The job for new nodes may run beside another one. Locking a directory leaves no file behind.
    let lock = File::open("/run")?;
    lock.lock()?;
    let local = Local::read(instance, release).await?;
    match (step, local.agent().await) {
        (Step::Survey, agent) => return Ok(json!(local.survey(agent).await?).to_string()),
        (Step::Join, Agent::Missing) => {
            local
                .start(Some(serde_json::from_slice(&fs::read(INVITATION_FILE)?)?))
                .await?
        }
        (Step::Start, Agent::Missing | Agent::Outdated) => local.start(None).await?,
        (Step::Remove, Agent::Outdated | Agent::Current) => local.remove().await?,
        (Step::Sweep, _) => sweep(&local.client).await?,
        _ => {}
    }
    Ok(json!("done").to_string())
}

impl Local<'_> {
    async fn read(instance: &Instance, release: Release) -> Result<Local<'_>> {
        let client = Client::new(SOCKET.into());
        let (address, mut options) = (own_address(&client).await?, release.options);
        // The agents use the same network as Swarm, which need not have the default route.
        if !options.iter().any(|option| option.starts_with("--iface")) {
            options.push(format!("--advertise-addr={address}"));
            options.extend(interface_with(address)?.map(|name| format!("--iface={name}")));
        }
        let image = client
            .object("images", &release.image)
            .await?
            .context("the image is no longer on this node")?;
        let container = client.object("containers", NAME).await?;
        Ok(Local {
            image: text(&image["Id"]).to_owned(),
            client,
            instance,
            address,
            options,
            container,
        })
    }

    async fn agent(&self) -> Agent {
        let (is_running, is_member) = (
            agent_runs(self.instance).await,
            container::is_member(self.instance),
        );
        match &self.container {
            Some(found) if !found["Config"]["Labels"][NAME].is_string() => Agent::Foreign,
            None if is_running || is_member && !Path::new(MARKER).exists() => Agent::Foreign,
            _ if !is_member => Agent::Missing,
            Some(found)
                if is_running
                    && found["Image"] == self.image
                    && found["Config"]["Labels"][NAME] == self.options.join(" ") =>
            {
                Agent::Current
            }
            _ => Agent::Outdated,
        }
    }

    /// A container that runs a command, with the options of `attach`.
    fn spec(&self, command: &str) -> Value {
        let arguments = command
            .split(' ')
            .map(str::to_owned)
            .chain(self.options.clone());
        container::spec(&self.image, &Vec::from_iter(arguments))
    }

    async fn survey(&self, agent: Agent) -> Result<Survey> {
        let mut checks = Vec::new();
        if agent == Agent::Missing {
            let output = container::run_once(&self.client, &self.spec("--json doctor")).await?;
            checks = serde_json::from_str(&output).with_context(|| output.clone())?;
        }
        let status = call::<(), Status>(self.instance, Method::GET, "/v1/status", None).await;
        let stored = overlay_cluster::stored(&self.instance.cluster_dir())?;
        Ok(Survey {
            agent,
            address: self.address,
            managers: stored
                .iter()
                .flat_map(|stored| &stored.managers)
                .map(|manager| manager.ip())
                .collect(),
            hosts: stored.as_ref().map_or(0, |stored| stored.hosts),
            host: stored.and_then(|stored| stored.host),
            ports: status.map_or(0, |status| status.ports),
            checks,
        })
    }

    /// Starts the agent. On failure, restores the node's previous state.
    async fn start(&self, invitation: Option<Invitation>) -> Result<()> {
        let Local {
            client, instance, ..
        } = self;
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(STATE_DIR)?;
        File::create(MARKER)?;
        let join = invitation.as_ref().map_or(String::new(), |invitation| {
            format!(" --join={}", invitation.managers.join(","))
        });
        let mut spec = self.spec(&format!("attach --on-exit=keep{join}"));
        spec["Labels"][NAME] = self.options.join(" ").into();
        if let (Some(Invitation { token, .. }), Some(variables)) =
            (invitation, spec["Env"].as_array_mut())
        {
            variables.push(format!("OVERLAY_DP_TOKEN={token}").into());
        }
        let Err(error) = container::start(client, instance, spec).await else {
            return Ok(());
        };
        if !container::is_member(instance) {
            container::remove(client).await?;
            container::remove_directories(instance);
        } else if let Some(before) = &self.container {
            let mut spec = before["Config"].clone();
            spec["HostConfig"] = before["HostConfig"].clone();
            container::start(client, instance, spec)
                .await
                .with_context(|| format!("{error:#}; restarting the previous agent also failed"))?;
            anyhow::bail!("{error:#}; the previous agent runs again");
        }
        Err(error)
    }

    async fn remove(&self) -> Result<()> {
        let arguments = ["--json", "detach", "--force"].map(str::to_owned);
        container::run_once(&self.client, &container::spec(&self.image, &arguments)).await?;
        ensure!(
            !container::is_member(self.instance),
            "the agent has not detached: see 'docker logs {NAME}' on that node"
        );
        // Docker refuses while the container removes itself.
        let removed = async || {
            Ok(container::remove(&self.client)
                .await
                .map_err(|error| format!("the removal of the agent's container: {error}")))
        };
        super::wait(super::REACTION_TIMEOUT, removed).await?;
        container::remove_directories(self.instance);
        Ok(())
    }
}

async fn sweep(client: &Client) -> Result<()> {
    for (job, status) in [(NAME, "exited"), (STEP, "exited"), (STEP, "running")] {
        let filters =
            json!({"label": [format!("com.docker.swarm.service.name={job}")], "status": [status]});
        for container in client.list("containers/json", filters).await? {
            // Later releases of Docker are removing it already.
            let _ = client.remove("containers", text(&container["Id"])).await;
        }
    }
    Ok(())
}

async fn own_address(client: &Client) -> Result<IpAddr> {
    client
        .swarm()
        .await?
        .node_addr
        .parse()
        .context("'docker info' shows no address of this node")
}

fn interface_with(ip: IpAddr) -> Result<Option<String>> {
    let found = nix::ifaddrs::getifaddrs()?.find(|entry| {
        entry.address.is_some_and(|address| {
            address.as_sockaddr_in().is_some_and(|own| own.ip() == ip)
                || address.as_sockaddr_in6().is_some_and(|own| own.ip() == ip)
        })
    });
    // An address may have a label, as in eth0:1.
    Ok(found.and_then(|entry| Some(entry.interface_name.split(':').next()?.to_owned())))
}
