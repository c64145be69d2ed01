//! `overlay-dp swarm` and `overlay-dp stack`: the operator's commands, which work through Docker's API.
//!
//! ```text
//!   install, migrate … ── dispatch ─┬─ directly, on the own node ───┐
//!                                   ├─ a job, on an active node ────┼─▶ a step's container ──▶ the agent's
//!                                   └─ an order, to a manager ──────┤   (node)                 container
//!   the global service's task (keeper) ─────────────────────────────┘                          (supervisor)
//! ```
//!
//! The agent can't be a service itself, because Swarm has neither `--privileged` nor `--pid`. The commands
//! print their progress on standard error, and return their result.

mod address;
mod dispatch;
mod docker_config;
mod host_access;
mod image;
mod install;
mod keeper;
mod migrate;
mod node;
mod probe;
mod releases;
mod reset;
mod restart;
mod risks;
mod self_test;
pub mod stack;
mod status;
mod step;
mod supervisor;
mod survey;
mod task;
mod test_objects;
mod traffic;
mod uninstall;
mod work;

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_api::Instance;
use overlay_docker::installation::Settings;
use overlay_docker_api::{Client, Node};

pub use dispatch::cancel;
pub use dispatch::checks::cancel_checks;
use dispatch::checks::job_name;
use dispatch::nodes::Nodes;
pub use docker_config::docker_socket;
pub use install::{Installation, install};
pub use migrate::{Migration, migrate};
pub use reset::reset;
pub use restart::{Restart, restart};
pub use self_test::SelfTest;
pub use status::status;
use step::Call;
pub use supervisor::{protect_from_oom_killer, supervise};
pub use uninstall::uninstall;

/// Docker's socket on every node.
const SOCKET: &str = "/run/docker.sock";
/// The name of a job that is removed when it has run, and the label of the steps' containers.
const STEP: &str = "overlay-dp-step";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an agent or Swarm may take to react.
const REACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may take to pull an image, or to start an agent and its plugin.
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a long wait says what it is for.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Switches on or off whether the cluster's hosts follow Swarm's nodes. With `None`, only shows that.
///
/// # Errors
/// Fails if no agent takes the setting up, or if this node's is too old for that.
pub async fn follow(socket: &Path, instance: &Instance, wanted: Option<bool>) -> Result<String> {
    let client = connect(socket).await?;
    if wanted == Some(true) {
        let nodes = Nodes::new(&client, instance, None, job_name(&client).await?).await?;
        nodes.check_release().await?;
    }
    let before = Settings::read(&client).await?.follow;
    let is_on = wanted.unwrap_or(before);
    Settings::change(&client, |settings| settings.follow = is_on).await?;
    if wanted == Some(true)
        && let Err(error) = wait_for_agent(&client, |settings| settings.proof).await
    {
        Settings::change(&client, |settings| settings.follow = before).await?;
        return Err(error);
    }
    Ok(if is_on { "on" } else { "off" }.to_owned())
}

/// Runs `swarm step`, the entry point of the containers that the commands create. Returns the exit status.
///
/// # Errors
/// Returns the cause and the remedy.
pub async fn run_step(instance: &Instance, call: &str) -> Result<u8> {
    let call = serde_json::from_str(call).context(
        "the command and the image are of different releases: run the command from the image",
    )?;
    let client = Client::new(SOCKET.into());
    match call {
        Call::Step => node::serve(&client, instance).await.map(|()| 0),
        Call::Job(request) => dispatch::job::serve(&client, &request).await,
        Call::Keeper(request) => Err(keeper::run(&client, instance, request).await),
        Call::Test(role) => role.run().await.map(|()| 0),
        Call::Health => Ok(u8::from(!keeper::is_ready())),
    }
}

async fn connect(socket: &Path) -> Result<Client> {
    let mut client = Client::new(socket.to_owned());
    client.uses_newest_version = true;
    let info = client.swarm().await?;
    info.check_leader()?;
    ensure!(
        info.cluster.is_some(),
        "this Docker is not a manager of a working swarm: run the command on a manager node, and \
         restart its Docker if 'docker node ls' fails there"
    );
    Ok(client)
}

/// Same as [`connect`], for a command that must not leave its work half done because Swarm elects another leader.
async fn connect_across_elections(socket: &Path) -> Result<Client> {
    let mut client = connect(socket).await?;
    // Each round of an election takes up to 20 s, and may end in a split vote. Undoing the work needs a leader too.
    client.election_timeout = 3 * REACTION_TIMEOUT;
    Ok(client)
}

/// Waits until an agent has filled in a setting.
async fn wait_for_agent(
    client: &Client,
    setting: fn(Settings) -> Option<String>,
) -> Result<String> {
    let what = "an agent of this release that reaches Docker, on a host that is a manager of both the swarm \
                and the cluster (see 'overlay-dp status' and 'overlay-dp host promote')";
    wait(client, REACTION_TIMEOUT, async || {
        Ok(setting(Settings::read(client).await?).ok_or_else(|| what.to_owned()))
    })
    .await
}

/// Polls until `check` succeeds. While pending, `check` returns a description of what it is waiting for.
/// The time in which `client` waits for an election doesn't count towards the `limit`.
async fn wait<T>(
    client: &Client,
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<Result<T, String>>,
) -> Result<T> {
    let (started, mut next_report) = (client.stopwatch(), PROGRESS_INTERVAL);
    loop {
        match check().await? {
            Ok(result) => return Ok(result),
            Err(what) if started.elapsed() > limit => bail!("gave up waiting for {what}"),
            Err(what) if started.elapsed() > next_report => {
                eprintln!("waiting for {what}");
                next_report *= 2;
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// For [`wait`]: succeeds if nothing is left to wait for.
fn none_left(what: &str, left: &str) -> Result<(), String> {
    left.is_empty()
        .then_some(())
        .ok_or_else(|| format!("{what} {left}"))
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> String {
    Vec::from_iter(nodes.into_iter().map(|node| node.name.as_str())).join(", ")
}

/// Reads a file. Returns `None` only if it doesn't exist.
fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read
            .map(Some)
            .with_context(|| format!("can't read {}", path.display())),
    }
}

/// The value of an option in a command line.
fn option_value<'a>(arguments: &'a [String], option: &str) -> Option<&'a str> {
    let words = arguments.iter().flat_map(|word| word.splitn(2, '='));
    words.skip_while(|word| *word != option).nth(1)
}

/// Prints each obstacle, and fails if there is any.
fn refuse(obstacles: &[String]) -> Result<()> {
    if let [only] = obstacles {
        bail!("{only}");
    }
    obstacles
        .iter()
        .for_each(|obstacle| eprintln!("{obstacle}"));
    ensure!(
        obstacles.is_empty(),
        "{} problems: solve those above, and run the command again",
        obstacles.len()
    );
    Ok(())
}

/// Same as [`refuse`], for risks that the operator may have accepted.
fn refuse_unless_forced(risks: &[String], is_forced: bool) -> Result<()> {
    let mut obstacles = Vec::new();
    for risk in risks {
        if is_forced {
            eprintln!("warning: {risk}");
        } else {
            obstacles.push(format!("only with --force: {risk}"));
        }
    }
    refuse(&obstacles)
}

/// Refuses a command that would end together with the agent's container.
fn refuse_inside(arguments: &str) -> Result<()> {
    ensure!(
        !overlay_api::container::is_agents_container(),
        "this command would stop the container that it runs in: use '{}'",
        supervisor::swarm_command(arguments)
    );
    Ok(())
}
