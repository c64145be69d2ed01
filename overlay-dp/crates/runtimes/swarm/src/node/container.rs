//! The container that runs a node's agent.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use hyper::Method;
use overlay_api::client::{agent_runs, agent_version, fetch};
use overlay_api::{Instance, Unsupported, container};
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Container, Kind, NewContainer};
use serde_json::json;
use tokio::time::timeout;

use super::record::{Installed, STATE_DIR};
use crate::host_access::privileged;
use crate::{REACTION_TIMEOUT, START_TIMEOUT, wait};

/// Has the name of the image, for remedies.
pub const IMAGE_VARIABLE: &str = "OVERLAY_DP_SWARM_IMAGE";
/// Has the join token.
pub const TOKEN_VARIABLE: &str = "OVERLAY_DP_TOKEN";
/// The name of the agent's container while it is being replaced.
const PREVIOUS: &str = "overlay-dp-previous";
/// How long a new agent may take until it waits for the previous one.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(5);
/// All containers wait for the agent's DNS responses and encryption. This is eight times their weight, or three to five
/// times under cgroup v2. A much higher one made more round trips wait for a tick.
const CPU_SHARES: u32 = 8192;
/// The node's own file. The container's is a copy from its start.
const RESOLV_CONF: &str = "/node/etc/resolv.conf";
/// How long an agent may take to load the eBPF programs on a slow node. A step has time for two attempts.
const LOAD_TIMEOUT: Duration = Duration::from_secs(START_TIMEOUT.as_secs() / 3);
/// How long its event loop may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent's container, with this node's own `options` of `attach`. The agent drops the capabilities that it doesn't need.
pub fn spec(wanted: &Installed, mut options: Vec<String>, token: Option<&str>) -> NewContainer {
    let given = &wanted.release.options;
    options.extend(
        Path::new(RESOLV_CONF)
            .exists()
            .then(|| format!("--resolv-conf={RESOLV_CONF}")),
    );
    options.retain(|option| {
        given
            .iter()
            .all(|word| word.split('=').next() != option.split('=').next())
    });
    let arguments = [
        &["attach", "--on-exit=keep"].map(str::to_owned)[..],
        &options,
        given,
    ]
    .concat();
    let mut variables = vec![
        format!("{}=1", container::VARIABLE),
        format!("{IMAGE_VARIABLE}={}", wanted.release.image),
    ];
    variables.extend(token.map(|token| format!("{TOKEN_VARIABLE}={token}")));
    let mut spec = privileged(&wanted.image_id, &arguments, STATE_DIR);
    spec.env = variables;
    spec.labels.insert(NAME.to_owned(), label(wanted));
    spec.host_config.log_config.driver = "local".to_owned();
    spec.host_config.cpu_shares = CPU_SHARES;
    spec.host_config.restart_policy = "always".into();
    spec
}

/// Whether an inspected container has the wanted image and options.
pub fn matches(container: &Container, wanted: &Installed) -> bool {
    container.image == wanted.image_id && container.config.labels.get(NAME) == Some(&label(wanted))
}

fn label(wanted: &Installed) -> String {
    json!((&wanted.release.options, wanted.underlay)).to_string()
}

/// Whether the agent's event loop responds. This route is the cheapest one that passes through the loop.
/// An agent that is too old for it has at least told its version.
pub async fn responds(instance: &Instance) -> bool {
    let request = fetch::<()>(instance, Method::GET, "/v1/attachments", None);
    let response = timeout(RESPONSE_TIMEOUT, request).await;
    response.is_ok_and(|result| result.err().is_none_or(|error| error.is::<Unsupported>()))
}

/// The release of the running agent, if it responds.
pub async fn version(instance: &Instance) -> Option<String> {
    let request = agent_version(instance);
    timeout(RESPONSE_TIMEOUT, request).await.ok()?.ok()
}

/// Stops and removes the agent's containers. The data path goes on.
pub async fn remove(client: &Client) -> Result<()> {
    // A successor that is on standby must not take over.
    remove_one(client, NAME).await?;
    remove_previous(client).await
}

/// Whether the container that [`replace`] keeps exists: an upgrade is under way, or was interrupted.
pub async fn has_previous(client: &Client) -> Result<bool> {
    Ok(client.container(PREVIOUS).await?.is_some())
}

/// Removes the container that [`replace`] has kept.
pub async fn remove_previous(client: &Client) -> Result<()> {
    remove_one(client, PREVIOUS).await
}

async fn remove_one(client: &Client, name: &str) -> Result<()> {
    // If this fails, the removal kills it.
    let _ = client.control(name, "stop").await;
    // Docker refuses while the container removes itself.
    let removed = async || {
        Ok(client
            .remove(Kind::Container, name)
            .await
            .map_err(|error| format!("the removal of the agent's container: {error}")))
    };
    wait(client, REACTION_TIMEOUT, removed).await
}

/// Starts the agent's container in place of the current one, and waits until the agent responds.
///
/// Encrypted networks pause while no agent runs, so the old agent only stops when the new one is on standby. Its
/// container stays for [`revert`]: Docker may no longer have its image.
pub async fn replace(client: &Client, instance: &Instance, spec: &NewContainer) -> Result<()> {
    if has_previous(client).await? {
        remove_one(client, NAME).await?;
    } else if client.container(NAME).await?.is_some() {
        rename(client, NAME, PREVIOUS).await?;
    }
    let has_agent = agent_runs(instance).await;
    let started = async {
        client.create_container(NAME, spec).await?;
        client.control(NAME, "start").await
    };
    if let Err(error) = started.await {
        revert(client).await?;
        return Err(error);
    }
    if has_agent {
        // An agent that doesn't get that far shows its error below.
        let _ = wait(client, STANDBY_TIMEOUT, async || {
            let log = client.container_log(NAME).await?;
            let is_ready = log.stderr.contains(container::STANDBY_MESSAGE);
            Ok(is_ready
                .then_some(())
                .ok_or_else(|| "the new agent".to_owned()))
        })
        .await;
    }
    if has_previous(client).await? {
        client.control(PREVIOUS, "stop").await?;
    }
    wait_for_start(client, instance).await
}

/// Starts the container that [`replace`] has kept in place of the current one. Returns false if there is none.
pub async fn revert(client: &Client) -> Result<bool> {
    if !has_previous(client).await? {
        return Ok(false);
    }
    remove_one(client, NAME).await?;
    rename(client, PREVIOUS, NAME).await?;
    client.control(NAME, "start").await.map(|()| true)
}

/// Leaves only one container after an interrupted [`replace`]: the new one if it has taken over.
pub async fn recover(client: &Client, instance: &Instance) -> Result<()> {
    match client.container(PREVIOUS).await? {
        Some(previous)
            if !previous.state.running && wait_for_start(client, instance).await.is_ok() =>
        {
            remove_previous(client).await
        }
        _ => revert(client).await.map(drop),
    }
}

async fn rename(client: &Client, from: &str, to: &str) -> Result<()> {
    client.control(from, &format!("rename?name={to}")).await
}

/// Waits while the agent in the container is starting. Fails with its error if it ends, or if it hangs.
pub async fn wait_for_start(client: &Client, instance: &Instance) -> Result<()> {
    let mut restarts = None;
    wait(client, LOAD_TIMEOUT, async || {
        let container = client
            .container(NAME)
            .await?
            .context("the agent's container was removed")?;
        let count = container.restart_count;
        if container.state.status != "running" || *restarts.get_or_insert(count) != count {
            let log = client.container_log(NAME).await?;
            bail!(
                "the agent does not start: {}",
                log.error().unwrap_or("it has ended without output")
            );
        }
        if !agent_runs(instance).await {
            return Ok(Err("the agent to start".to_owned()));
        }
        if !responds(instance).await {
            bail!("the agent does not respond: see 'docker logs {NAME}' on that node");
        }
        Ok(Ok(()))
    })
    .await
}
