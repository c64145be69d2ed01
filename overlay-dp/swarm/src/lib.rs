//! `overlay-dp swarm`: commands for a manager of Swarm, which work through Docker's API.
//!
//! ```text
//!   install, uninstall ── jobs ──▶ node, on each node ──▶ container, which runs the agent
//! ```
//!
//! The agent can't be a service itself, because Swarm has neither `--privileged` nor `--pid`. The commands
//! print their progress on standard error, and return their result as one line.

mod container;
mod install;
mod jobs;
mod migrate;
mod node;
mod probe;
pub mod stack;
mod uninstall;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

pub(crate) use container::is_agents_container;
pub use container::{protect_from_oom_killer, supervise};
pub use install::install;
pub use migrate::{Migration, migrate};
pub use node::run_step;
pub use uninstall::uninstall;

use overlay_docker::client::{Client, Node};
use overlay_docker::installation::Settings;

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
/// Fails if no agent takes the setting up.
pub async fn follow(socket: &Path, wanted: Option<bool>) -> Result<String> {
    let client = connect(socket).await?;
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

async fn connect(socket: &Path) -> Result<Client> {
    let mut client = Client::new(socket.to_owned());
    client.is_unversioned = true;
    ensure!(
        client.swarm().await?.cluster.is_some(),
        "this Docker is not a manager of a working swarm: run the command on a manager node (see 'docker node ls')"
    );
    Ok(client)
}

/// Waits until an agent has filled in a setting.
async fn wait_for_agent(
    client: &Client,
    setting: fn(Settings) -> Option<String>,
) -> Result<String> {
    let what = "an agent of release 0.5.0 or later on a host that is a manager of both the swarm and the cluster \
                (see 'overlay-dp status' and 'overlay-dp host promote')";
    wait(REACTION_TIMEOUT, async || {
        Ok(setting(Settings::read(client).await?).ok_or_else(|| what.to_owned()))
    })
    .await
}

/// Polls until `check` succeeds. While pending, `check` returns a description of what it is waiting for.
async fn wait<T>(
    limit: Duration,
    mut check: impl AsyncFnMut() -> Result<Result<T, String>>,
) -> Result<T> {
    let (started, mut next_report) = (Instant::now(), PROGRESS_INTERVAL);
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

/// The error of one of our processes, from its standard error.
fn last_line(output: &str) -> &str {
    output
        .lines()
        .last()
        .unwrap_or("no output")
        .trim_start_matches("overlay-dp: ")
}
