//! `swarm reset`: removes one node's agent.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use overlay_core::shell;
use overlay_docker::installation::{NAME, Release, Underlay};
use overlay_docker_api::{Client, Mount, SERVICE_NAME_LABEL};

use crate::step::{Request, Step};
use crate::{refuse_inside, refuse_unless_forced};

/// Deletes the agent of Docker's own node with its state. In a swarm with our service, the node then joins anew.
///
/// # Errors
/// Fails if the node has another name, or no agent from `swarm install`. Unless `is_forced`, also fails if a task
/// could lose its data.
pub async fn reset(socket: &Path, node: &str, is_forced: bool) -> Result<String> {
    refuse_inside(&format!("reset {}", shell::quote(node)))?;
    let client = Client::new(socket.to_owned());
    let agent = client
        .container(NAME)
        .await?
        .filter(|agent| agent.config.labels.contains_key(NAME));
    let agent = agent.context("this node has no agent from 'swarm install'")?;
    // A manager's `status` prints this command for other nodes.
    let info = client.info().await?;
    ensure!(
        info.name == node || agent.config.hostname == node,
        "this node is {}: run the command on {node}",
        info.name
    );
    refuse_unless_forced(&data_risks(&client, &info.swarm.node_id).await?, is_forced)?;
    let image = &agent.image;
    let request = Request {
        step: Step::Remove,
        release: Release {
            image: image.to_owned(),
            options: Vec::new(),
        },
        loaded: None,
        underlay: Underlay::default(),
        swarm: String::new(),
        service: None,
        reply_to: None,
    };
    request.run(&client, image).await?;
    Ok("removed this node's agent and its state".to_owned())
}

/// Describes the tasks that Swarm could start away from their data. Only a manager can prevent that.
async fn data_risks(client: &Client, node_id: &str) -> Result<Vec<String>> {
    let mut services = BTreeSet::new();
    for listed in overlay_docker::local_tasks(client).await? {
        // A global task has its node's id in its name, and stays there.
        if let Some(mut task) = client.container(&listed.id).await?
            && !task.name.contains(node_id)
            && task.host_config.mounts.iter().any(Mount::has_data)
        {
            services.extend(task.config.labels.remove(SERVICE_NAME_LABEL));
        }
    }
    let describe = |name| {
        format!(
            "service '{name}' has data here, and Swarm may replace its task on another node: unless a \
         constraint prevents that, first run 'docker node update --availability pause' for the \
         other nodes, and activate them when the task runs again"
        )
    };
    Ok(services.iter().map(describe).collect())
}
