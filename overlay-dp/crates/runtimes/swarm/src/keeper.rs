//! The global service, whose task keeps its node's agent running.
//!
//! The task only watches the agent's socket, and leaves each repair to a [step](crate::step). It becomes healthy
//! once the node offers the driver, and exits if a repair fails. So Swarm shows the agents' state, retries, and
//! limits the history.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, bail};
use overlay_api::client::{agent_runs, get};
use overlay_api::{Instance, Status};
use overlay_docker::SWARM_DRIVER;
use overlay_docker::installation::{INVITATION_FILE, NAME, secret_references};
use overlay_docker_api::{Client, Healthcheck, RestartPolicy, Scale, UpdateConfig};

use tokio::time::{sleep, timeout};

use crate::node::container::{has_previous, responds};
use crate::step::{Call, Entry, Request, Step};
use crate::{REACTION_TIMEOUT, task, wait_for_agent};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long a task that has never been healthy stays after an error. That spaces the retries, and keeps its log
/// readable in a swarm without a task history.
const FAILURE_DELAY: Duration = Duration::from_secs(15);
/// How often the task tries to withdraw the driver meanwhile.
const WITHDRAW_INTERVAL: Duration = Duration::from_secs(1);
/// How long the plugin may be missing before the agent is asked why.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(25);
/// Exists once the task is healthy.
const READY_FILE: &str = "/dev/shm/ready";
/// In the unit of Docker's API.
const SECOND: i64 = 1_000_000_000;

/// Creates the service anew, and returns its id. Unlike an update, that reaches all nodes at once.
pub async fn create_service(client: &Client, request: &Request) -> Result<String> {
    let call = Call::Keeper(request.clone());
    let mut spec = task::service_spec(NAME, request.image(), &call, Vec::new());
    spec.mode.global = Some(Scale::default());
    spec.update_config = Some(UpdateConfig {
        parallelism: 1,
        delay: SECOND,
        failure_action: "pause".to_owned(),
        ..UpdateConfig::default()
    });
    spec.task_template.restart_policy = Some(RestartPolicy {
        condition: "any".to_owned(),
        delay: Some(2 * SECOND),
        ..RestartPolicy::default()
    });
    let container = &mut spec.task_template.container_spec;
    let program = ["CMD", "overlay-dp"].map(str::to_owned);
    // Only the first success matters, but Docker before 25 has no separate interval for the start.
    container.healthcheck = Some(Healthcheck {
        test: program
            .into_iter()
            .chain(Call::Health.arguments())
            .collect(),
        interval: 30 * SECOND,
        start_interval: 2 * SECOND,
        start_period: 600 * SECOND,
        ..Healthcheck::default()
    });
    let secret = wait_for_agent(client, |settings| settings.secret).await?;
    container.secrets = secret_references(client, &secret).await?;
    task::replace_service(client, &spec).await
}

/// Whether the task in this container is healthy.
pub fn is_ready() -> bool {
    Path::new(READY_FILE).exists()
}

/// Runs the task until it fails.
pub async fn run(client: &Client, instance: &Instance, request: Request) -> anyhow::Error {
    let Err(error) = watch(client, instance, request).await;
    let mut delay = Duration::ZERO;
    if !is_ready() {
        eprintln!("overlay-dp: {error:#}");
        delay = FAILURE_DELAY;
    }
    let failed = Instant::now();
    loop {
        // Docker refuses while a task uses the plugin, even one that is failing to start.
        if !agent_runs(instance).await {
            overlay_docker::withdraw_driver(client).await;
        }
        if failed.elapsed() >= delay {
            break;
        }
        sleep(WITHDRAW_INTERVAL).await;
    }
    error
}

async fn watch(client: &Client, instance: &Instance, mut request: Request) -> Result<!> {
    let own = task::own_container(client).await?;
    request.step = Step::Keep(Entry::Join(serde_json::from_slice(&fs::read(
        INVITATION_FILE,
    )?)?));
    request.service = own
        .config
        .labels
        .get("com.docker.swarm.service.id")
        .cloned();
    // So `docker service update --image` takes effect too.
    if own.config.image != request.image() {
        request.release.image = own.config.image;
    }
    loop {
        request.run(client, &own.image).await?;
        println!("the agent runs");
        let (checked, since) = (start_time(instance), Instant::now());
        while responds(instance).await && start_time(instance) == checked {
            // The next step waits for an upgrade that is under way, and undoes an interrupted one.
            if matches!(has_previous(client).await, Ok(true)) {
                break;
            }
            if !is_ready() {
                check_plugin(client, instance, since).await?;
            }
            sleep(CHECK_INTERVAL).await;
        }
        println!("the agent has stopped responding, or is being replaced");
        // Whoever is recreating the container gets time to finish.
        sleep(CHECK_INTERVAL).await;
    }
}

/// Identifies the running agent, which creates its socket anew.
fn start_time(instance: &Instance) -> Option<SystemTime> {
    fs::metadata(instance.socket()).ok()?.modified().ok()
}

/// Makes the task healthy if Docker runs the plugin. Fails if the agent can't install it.
async fn check_plugin(client: &Client, instance: &Instance, since: Instant) -> Result<()> {
    let plugin = client.plugin(SWARM_DRIVER).await?;
    if plugin.is_some_and(|plugin| plugin.enabled) {
        return Ok(fs::write(READY_FILE, "")?);
    }
    if since.elapsed() > PLUGIN_TIMEOUT {
        let status = timeout(REACTION_TIMEOUT, get::<Status>(instance, "/v1/status")).await??;
        if let Some(problem) = status
            .swarm_problems
            .iter()
            .find_map(|problem| problem.strip_prefix(overlay_docker::DRIVER_FAILURE))
        {
            bail!("{}", problem.trim_start_matches(": "));
        }
    }
    Ok(())
}
