//! Runs beside the agent in the container of `swarm install`, and ties the host's membership to its node's.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_agent::Expelled;
use overlay_api::client::post;
use overlay_api::container::is_agents_container;
use overlay_api::{Detach, Instance};
use overlay_core::shell;
use overlay_docker::DRIVER;
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Kind, NodeState};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::SOCKET;
use crate::address::SWARM_STATE_FILE;
use crate::dispatch::order;
use crate::node::container::{IMAGE_VARIABLE, TOKEN_VARIABLE};
use crate::node::record::Record;
use crate::node::{has_attached, is_member, run_command};

/// How often the node's role is read.
const ROLE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after an error, before a manager looks for an order again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive checks for which the node may be in no swarm.
const MAX_MISSES: u32 = 3;

/// Gives the agent in this container the same protection from the OOM killer that dockerd has. Needs
/// `CAP_SYS_RESOURCE`, which a node that is itself a container lacks. There, Docker's option for this
/// would fail the start.
pub fn protect_from_oom_killer() {
    if is_agents_container() {
        let _ = std::fs::write("/proc/self/oom_score_adj", "-500");
    }
}

/// Runs the agent. In the container of `swarm install`, the host leaves the cluster when the node leaves
/// the swarm. Without its membership the container removes itself, or Docker would start it again.
///
/// # Errors
/// Returns the agent's error.
pub async fn supervise(instance: &Instance, agent: impl Future<Output = Result<()>>) -> Result<()> {
    if !is_agents_container() {
        return agent.await;
    }
    let client = Client::new(SOCKET.into());
    let record = Record::load()?.unwrap_or_default();
    ensure!(
        is_member(instance) || record.may_create || std::env::var_os(TOKEN_VARIABLE).is_some(),
        "this node has lost its state, and waits for Swarm's service '{NAME}' to let it join again"
    );
    if is_orphaned(&client, instance, &record).await {
        return remove_installation(&client, instance).await;
    }
    let mut followers = JoinSet::new();
    followers.spawn(follow_node(instance.clone()));
    followers.spawn(serve_orders());
    let result = agent.await;
    drop(followers);
    let is_over = match &result {
        // The original has answered, so nothing is lost.
        Err(error)
            if matches!(
                error.downcast_ref(),
                Some(overlay_cluster::Error::Copy { .. })
            ) =>
        {
            true
        }
        Err(error) => error.is::<Expelled>(),
        Ok(()) => !is_member(instance),
    };
    if is_over {
        remove_installation(&client, instance).await?;
    }
    result.map_err(|error| anyhow!(without_exec(&format!("{error:#}"))))
}

/// The command line that runs `overlay-dp swarm ARGUMENTS` from this container's image.
pub fn swarm_command(arguments: &str) -> String {
    let image = std::env::var(IMAGE_VARIABLE).unwrap_or_else(|_| "IMAGE".to_owned());
    overlay_api::container::swarm_command(&image, arguments)
}

/// Rewrites the remedies of an agent that doesn't start, whose container `docker exec` can't enter.
fn without_exec(error: &str) -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let reset = swarm_command(&format!("reset {}", shell::quote(name.trim())));
    error
        .replace("overlay-dp detach --force", &reset)
        .replace("overlay-dp detach", &reset)
        .replace(" (on a manager with --force), or omit --join to resume", "")
        .replace(
            "`overlay-dp cluster restore` with a backup",
            "`swarm install`, which restores the backup in Swarm",
        )
}

/// Whether this is an unused worker whose node has lost its Swarm state, as a clone does. If the original is
/// switched off, this agent would take its place in the cluster.
async fn is_orphaned(client: &Client, instance: &Instance, record: &Record) -> bool {
    record.node.as_ref().is_some_and(|node| !node.is_empty())
        && has_swarm_state(client, record).await == Some(false)
        && matches!(overlay_cluster::stored(&instance.cluster_dir()), Ok(Some(stored)) if !stored.manager)
        && !has_attached(instance, false)
}

/// Whether dockerd has the files of a swarm's member. `None` if they can't be read.
async fn has_swarm_state(client: &Client, record: &Record) -> Option<bool> {
    let dir = client
        .daemon()
        .await
        .ok()?
        .path(record.docker_dir.as_ref()?);
    let has_file = dir.join(SWARM_STATE_FILE).try_exists().ok();
    has_file.filter(|_| dir.exists())
}

/// Removes what is left of the agent, and this container.
async fn remove_installation(client: &Client, instance: &Instance) -> Result<()> {
    run_command(&["detach", "--force"]).await?;
    Record::remove(instance);
    client.remove(Kind::Container, NAME).await
}

/// Leaves the cluster once the node is in no swarm.
async fn follow_node(instance: Instance) {
    let (client, mut misses) = (Client::new(SOCKET.into()), 0_u32);
    loop {
        // The installation completes the record after the agent has started.
        let record = Record::load().ok().flatten().unwrap_or_default();
        // On a manager, `docker info` is a request to Swarm's leader. `await_orders` says why that matters.
        let has_left = has_swarm_state(&client, &record).await != Some(true)
            && (client.swarm().await).is_ok_and(|it| it.local_node_state == NodeState::Inactive);
        misses = if has_left {
            misses.saturating_add(1)
        } else {
            0
        };
        if misses > MAX_MISSES
            && let Err(error) = leave(&client, &instance).await
            && misses.is_power_of_two()
        {
            tracing::warn!(
                "Docker has left the swarm, but this host stays in the cluster: {error:#}"
            );
        }
        sleep(ROLE_INTERVAL).await;
    }
}

/// Carries out orders while the node is a manager.
async fn serve_orders() {
    let client = Client::new(SOCKET.into());
    loop {
        let Err(error) = await_orders(&client).await;
        tracing::debug!("can't serve an order of 'swarm install': {error:#}");
        sleep(RETRY_INTERVAL).await;
    }
}

/// Looks for an order now, and whenever a config changes. Events come from the node's own copy of Swarm's
/// state. Polling would go to the leader, and so start the backoff of Raft's connection as soon as that is cut off.
async fn await_orders(client: &Client) -> Result<!> {
    let mut configs = client.events(&["config"], &["create", "update"]).await?;
    loop {
        let node = client.swarm().await?;
        if node.control_available {
            order::serve(client, &node.node_id).await?;
            configs.receive().await.context("Docker has stopped")?;
        } else {
            sleep(ROLE_INTERVAL).await;
        }
    }
}

async fn leave(client: &Client, instance: &Instance) -> Result<()> {
    Record::change(|record| record.node = Some(String::new()))?;
    let mut is_used = has_attached(instance, false);
    // Stopped containers count too: they could not start again.
    for network in client.networks(&[("driver", DRIVER)]).await? {
        is_used |= !client.containers_on(&network.name, &[]).await?.is_empty();
    }
    ensure!(!is_used, "containers still use its networks");
    post::<_, Value>(instance, "/v1/detach", &Detach { force: false }).await?;
    Ok(())
}
