//! What a step's container does on its node.

mod apply;
pub mod container;
mod plan;
pub mod record;
pub mod sweep;

use std::fs::File;
use std::process::Output;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_agent::LocalState;
use overlay_api::Instance;
use overlay_api::client::agent_runs;
use overlay_api::doctor::{Check, Level};
use overlay_cluster::StoredSummary;
use overlay_docker::installation::{NAME, service};
use overlay_docker_api::{Client, Info, Node};
use serde_json::json;
use tokio::process::Command;

use crate::address::{Addresses, Choice};
use crate::releases::check_agent;
use crate::step::{
    Agent, Details, Entry, REQUEST_VARIABLE, Report, Request, Response, Step, reply,
};
use plan::{Membership, State};
use record::{Installed, Record};

/// This node, during one step.
struct Local<'a> {
    client: &'a Client,
    instance: &'a Instance,
    request: &'a Request,
    wanted: Installed,
    info: Info,
    addresses: Addresses,
}

/// Takes the step that this container was created for, and prints the response.
pub async fn serve(client: &Client, instance: &Instance) -> Result<()> {
    let (request, image_id): (Request, String) =
        serde_json::from_str(&std::env::var(REQUEST_VARIABLE)?)?;
    let response: Response = take_step(client, instance, &request, image_id)
        .await
        .map_err(|error| format!("{error:#}"));
    if let Some(config) = &request.reply_to {
        reply(client, config, &response).await?;
    }
    println!("{}", json!(response));
    Ok(())
}

/// Whether this node has the state of a member, even a damaged one.
pub fn is_member(instance: &Instance) -> bool {
    !matches!(overlay_cluster::stored(&instance.cluster_dir()), Ok(None))
}

/// Whether containers are attached by the agent's journal: tasks if `is_task`, and otherwise other ones.
/// A journal that can't be read may have some.
pub fn has_attached(instance: &Instance, is_task: bool) -> bool {
    let dir = instance.state_dir();
    let has_some = |local: LocalState| {
        let mut ports = local.containers();
        ports.any(|port| port.labels.service_id.is_some() == is_task)
    };
    !matches!(dir.try_exists(), Ok(false)) && LocalState::load(&dir).map_or(true, has_some)
}

/// Runs another command of this program, and fails with its error.
pub async fn run_command(arguments: &[&str]) -> Result<()> {
    let output = command_output(arguments).await?;
    ensure!(output.status.success(), "{}", error_of(&output));
    Ok(())
}

async fn command_output(arguments: &[&str]) -> Result<Output> {
    Ok(Command::new(std::env::current_exe()?)
        .args(arguments)
        .output()
        .await?)
}

fn error_of(output: &Output) -> String {
    let log = String::from_utf8_lossy(&output.stderr);
    log.lines()
        .last()
        .unwrap_or("no output")
        .trim_start_matches("overlay-dp: ")
        .to_owned()
}

async fn take_step(
    client: &Client,
    instance: &Instance,
    request: &Request,
    image_id: String,
) -> Result<Report> {
    // This doesn't wait for the lock, which the repair of a broken agent may hold for minutes.
    if let Step::Work(work) = &request.step {
        let details = Details {
            findings: Some(work.run(client, instance).await?),
            ..Details::default()
        };
        return Ok(Report {
            agent: Agent::Current,
            details,
        });
    }
    // The service's task and a command may both start steps. Locking a directory leaves no file behind.
    let lock = File::open("/run")?;
    lock.lock()?;
    // The step itself deals with an agent that doesn't start.
    if let Err(error) = container::recover(client, instance).await {
        eprintln!("warning: can't undo an interrupted upgrade: {error:#}");
    }
    let info = client.info().await?;
    let mut local = Local {
        client,
        instance,
        request,
        wanted: Installed {
            image_id,
            release: request.release.clone(),
            underlay: request.underlay,
        },
        addresses: Addresses::read(client, &info).await?,
        info,
    };
    let mut details = Details::default();
    match &request.step {
        Step::Check => local.check().await?,
        Step::Probe(probe) => {
            let found = probe.run(local.choose_address()?.address, is_member(instance))?;
            (details.silent, details.is_esp_port_taken) = (found.silent, found.is_esp_port_taken);
        }
        Step::Install(entry) => local.install(entry).await?,
        Step::Keep(entry) => local.keep(entry).await?,
        Step::CheckUnused => local.check_unused().await?,
        Step::Remove => local.remove().await?,
        Step::Sweep => sweep::sweep(client).await?,
        Step::Work(_) => {}
    }
    let agent = local.observe().await?.agent();
    if let Some(stored) = local.stored().filter(|_| agent != Agent::Missing) {
        details.managers = stored.managers.iter().map(|manager| manager.ip()).collect();
        (details.hosts, details.host) = (stored.hosts, stored.host);
    }
    details.address = local
        .choose_address()
        .ok()
        .and_then(|choice| choice.address);
    details.version = Some(env!("CARGO_PKG_VERSION").to_owned());
    if agent == Agent::Outdated {
        details.agent_version = container::version(instance).await;
    }
    details.data_path = local.addresses.data_path;
    details.has_backup = instance.restore_file().exists();
    details.has_free_ports = agent == Agent::Missing && !is_member(instance);
    Ok(Report { agent, details })
}

impl Local<'_> {
    fn node_id(&self) -> &str {
        &self.info.swarm.node_id
    }

    fn stored(&self) -> Option<StoredSummary> {
        overlay_cluster::stored(&self.instance.cluster_dir()).ok()?
    }

    /// Reads the node's state, once an agent that is starting has succeeded or failed.
    async fn observe(&self) -> Result<State> {
        let Local {
            client, instance, ..
        } = self;
        let found = client.container(NAME).await?;
        let is_foreign = match &found {
            Some(found) => !found.config.labels.contains_key(NAME),
            None => {
                agent_runs(instance).await
                    || instance.is_starting()
                    || is_member(instance) && Record::load()?.is_none()
            }
        };
        Ok(State {
            is_foreign,
            has_wanted_container: found
                .is_some_and(|found| container::matches(&found, &self.wanted)),
            responds: if is_foreign {
                container::responds(instance).await
            } else {
                container::wait_for_start(client, instance).await.is_ok()
            },
            membership: is_member(instance).then(|| self.membership().unwrap_or_default()),
        })
    }

    /// Fails if the running agent is too old to be replaced by this release, or to share a cluster with it.
    async fn check_release(&self, state: State) -> Result<()> {
        if state.responds
            && let Some(version) = container::version(self.instance).await
        {
            check_agent(&version, !state.is_foreign)?;
        }
        Ok(())
    }

    fn membership(&self) -> Option<Membership> {
        let stored = self.stored()?;
        let has_networks = stored
            .swarms
            .iter()
            .any(|swarm| swarm.as_ref().is_none_or(|id| *id == self.request.swarm));
        let token = match &self.request.step {
            Step::Install(Entry::Join(invitation)) | Step::Keep(Entry::Join(invitation)) => {
                invitation.token.parse().ok()
            }
            _ => None,
        };
        Some(Membership {
            is_invited: token.and_then(|token| {
                overlay_cluster::is_member_of(&self.instance.cluster_dir(), &token).ok()
            }),
            is_inherited: match Record::load().ok()??.node {
                Some(node) => node != self.node_id(),
                // Release 0.5.0 has not recorded its node.
                None => !stored.swarms.is_empty() && !has_networks,
            },
            is_manager: stored.manager,
            has_networks,
            has_tasks: has_attached(self.instance, true),
            has_containers: has_attached(self.instance, false),
        })
    }

    fn choose_address(&self) -> Result<Choice> {
        self.choose_address_for(&self.wanted)
    }

    fn choose_address_for(&self, agent: &Installed) -> Result<Choice> {
        let stored = self
            .stored()
            .filter(|_| !self.membership().is_some_and(Membership::is_obsolete));
        let current = stored.and_then(|stored| Some(stored.host?.vtep));
        self.addresses
            .choose(agent.underlay, current, &agent.release.options)
    }

    async fn check(&self) -> Result<()> {
        if self
            .info
            .security_options
            .iter()
            .any(|option| option == "name=userns")
        {
            bail!(service::userns_remedy(&Node {
                id: self.node_id().to_owned(),
                ..Node::default()
            }));
        }
        let state = self.observe().await?;
        self.check_release(state).await?;
        if state.is_foreign {
            return Ok(());
        }
        let choice = self.choose_address()?;
        if state.membership.is_some() || state.responds {
            return Ok(());
        }
        let options = choice
            .options
            .iter()
            .chain(&self.wanted.release.options)
            .map(String::as_str);
        let output = command_output(&Vec::from_iter(
            ["--json", "doctor"].into_iter().chain(options),
        ))
        .await?;
        let checks: Vec<Check> = serde_json::from_slice(&output.stdout)
            .ok()
            .with_context(|| error_of(&output))?;
        let problems = checks.iter().filter(|check| check.level == Level::Problem);
        let problems =
            Vec::from_iter(problems.map(|check| format!("{}: {}", check.subject, check.text)));
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        Ok(())
    }

    async fn check_unused(&self) -> Result<()> {
        let state = self.observe().await?;
        let is_used = state
            .membership
            .is_some_and(|membership| membership.has_tasks || membership.has_containers);
        ensure!(
            state.is_foreign || !state.responds || !is_used,
            "it has containers on the cluster's networks: remove those that 'docker exec {NAME} \
             overlay-dp container ls' lists"
        );
        Ok(())
    }
}
