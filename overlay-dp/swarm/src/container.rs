//! The container that runs a node's agent.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use hyper::Method;
use overlay_agent::Expelled;
use overlay_api::client::call;
use overlay_api::{Detach, Instance};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{START_TIMEOUT, last_line, wait};
use overlay_docker::client::{Client, NodeState, items, text};
use overlay_docker::installation::NAME;

/// Docker's socket on every node.
pub const SOCKET: &str = "/run/docker.sock";
/// The agents' state on every node.
pub const STATE_DIR: &str = "/var/lib/overlay-dp";
/// Marks the state directory as our container's rather than a package's, even after the container is
/// removed.
pub const MARKER: &str = "/var/lib/overlay-dp/swarm-install";
/// Tells the agent that it runs in this container.
const VARIABLE: &str = "OVERLAY_DP_SWARM_CONTAINER";
/// How often the agent checks that its node is in a swarm, and the limit of consecutive failed checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MAX_MISSES: u32 = 3;
/// How long a container may take to load the eBPF programs on a slow node. A job has time for two
/// attempts.
const RUN_TIMEOUT: Duration = Duration::from_secs(START_TIMEOUT.as_secs() / 3);

/// Whether this process runs in the container of `swarm install`.
pub fn is_agents_container() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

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
    let leaving = tokio::spawn(leave_with_node(instance.clone()));
    let result = agent.await;
    leaving.abort();
    if result
        .as_ref()
        .err()
        .is_none_or(anyhow::Error::is::<Expelled>)
        && !is_member(instance)
    {
        remove_directories(instance);
        Client::new(SOCKET.into())
            .remove("containers", NAME)
            .await?;
    }
    result
}

async fn leave_with_node(instance: Instance) {
    let (client, mut misses) = (Client::new(SOCKET.into()), 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let has_left = client
            .swarm()
            .await
            .is_ok_and(|swarm| swarm.local_node_state == NodeState::Inactive);
        misses = if has_left { misses + 1 } else { 0 };
        if misses > MAX_MISSES
            && let Err(error) = call::<_, Value>(
                &instance,
                Method::POST,
                "/v1/detach",
                Some(&Detach { force: false }),
            )
            .await
            && misses.is_power_of_two()
        {
            tracing::warn!(
                "Docker has left the swarm, but this host can't leave the cluster: {error:#}"
            );
        }
    }
}

/// Refuses a command that would end together with the agent's container.
pub fn refuse_inside() -> Result<()> {
    anyhow::ensure!(
        !is_agents_container(),
        "this command would stop the container that it runs in: use 'docker run --rm -v {SOCKET}:{SOCKET} IMAGE swarm ...'"
    );
    Ok(())
}

/// Whether this node has the state of a member, even a damaged one.
pub fn is_member(instance: &Instance) -> bool {
    !matches!(overlay_cluster::stored(&instance.cluster_dir()), Ok(None))
}

/// Removes the directories of an agent that has detached, unless something else is in them.
pub fn remove_directories(instance: &Instance) {
    let _ = std::fs::remove_file(MARKER);
    for dir in instance
        .run_dir()
        .ancestors()
        .take(2)
        .chain([Path::new(STATE_DIR)])
    {
        let _ = std::fs::remove_dir(dir);
    }
}

/// Mounts a directory of the node at the same path. Other containers' mounts below it stay out, or they
/// could never be released.
fn mount(path: &str) -> Value {
    json!({"Type": "bind", "Source": path, "Target": path, "BindOptions": {"NonRecursive": true}})
}

/// A container that runs our program as if it were on the node. Docker's default profiles would keep it
/// from /proc/sys and from other containers' namespaces. The agent drops the capabilities that it doesn't need.
pub fn spec(image: &str, arguments: &[String]) -> Value {
    let dirs = ["/run", Instance::BPFFS]
        .into_iter()
        .chain(Path::new(STATE_DIR).exists().then_some(STATE_DIR));
    json!({
        "Image": image,
        "Cmd": arguments,
        "Env": [format!("{VARIABLE}=1")],
        "Labels": {NAME: ""},
        "HostConfig": {
            "Privileged": true,
            "NetworkMode": "host",
            "PidMode": "host",
            "Mounts": Vec::from_iter(dirs.map(mount)),
            "LogConfig": {"Type": "local"},
        },
    })
}

/// Runs a container to its end, and returns its standard output. Fails if there is none.
pub async fn run_once(client: &Client, spec: &Value) -> Result<String> {
    let created = client.post("/containers/create", spec).await?;
    let id = text(&created["Id"]);
    let output = async {
        client.control(id, "start").await?;
        let Ok(exited) = timeout(RUN_TIMEOUT, client.wait_for_exit(id)).await else {
            bail!(
                "'overlay-dp {}' has not finished after {} s: check the node's load, and run the command again",
                Vec::from_iter(items(&spec["Cmd"]).map(text)).join(" "),
                RUN_TIMEOUT.as_secs()
            );
        };
        exited?;
        client.output("containers", id).await
    }
    .await;
    client.remove("containers", id).await?;
    match output? {
        [output, log] if output.is_empty() => bail!("{}", last_line(&log)),
        [output, _] => Ok(output),
    }
}

/// Stops and removes the agent's container, if there is one. The data path goes on.
pub async fn remove(client: &Client) -> Result<()> {
    // If this fails, the removal kills it.
    let _ = client.control(NAME, "stop").await;
    client.remove("containers", NAME).await
}

/// Starts the agent's container in place of the current one, and waits until the agent answers.
pub async fn start(client: &Client, instance: &Instance, mut spec: Value) -> Result<()> {
    remove(client).await?;
    spec["HostConfig"]["RestartPolicy"] = json!({"Name": "always"});
    client
        .post(&format!("/containers/create?name={NAME}"), &spec)
        .await?;
    client.control(NAME, "start").await?;
    wait(RUN_TIMEOUT, async || {
        let container = client.object("containers", NAME).await?.unwrap_or_default();
        if container["RestartCount"] != 0 {
            let [_, log] = client.output("containers", NAME).await?;
            let error = log.lines().find(|line| line.starts_with("overlay-dp: "));
            bail!(
                "the agent does not start: {}",
                last_line(error.unwrap_or(&log))
            );
        }
        let status = call::<(), Value>(instance, Method::GET, "/v1/status", None).await;
        Ok(status
            .map(drop)
            .map_err(|_| "the agent to start".to_owned()))
    })
    .await
}

#[cfg(test)]
mod tests;
