//! The temporary services and networks of `swarm test`. A label marks them, so any later command can remove them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_docker_api::{Client, Kind, TaskState};

use crate::{REACTION_TIMEOUT, none_left, wait};

/// The label, whose value is the id of the run. The objects' names begin with both.
pub const LABEL: &str = "overlay-dp-test";
/// How long tasks may take to start or to stop, before the removal goes on without them.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(25);

/// Removes the objects of one run, or of all.
pub async fn remove(client: &Client, run: Option<&str>) -> Result<()> {
    let label = run.map_or(LABEL.to_owned(), |run| format!("{LABEL}={run}"));
    let filters = &[("label", &*label)];
    let removed = wait(client, REACTION_TIMEOUT + 2 * SETTLE_TIMEOUT, async || {
        let services = client.services(filters).await?;
        let services = Vec::from_iter(services.into_iter().map(|service| service.id));
        // A node keeps its copy of a network if it loses a task while it creates that copy.
        settle(client, &services, TaskState::Starting).await;
        for service in &services {
            client.remove(Kind::Service, service).await?;
        }
        settle(client, &services, TaskState::Running).await;
        let mut left = Vec::from_iter(services.first().map(|_| "the test's services".to_owned()));
        for network in client.networks(filters).await? {
            let refusal = client.remove(Kind::Network, &network.id).await.err();
            left.push(refusal.map_or(network.name, |error| error.to_string()));
        }
        Ok(none_left("the removal of", &left.join(", ")))
    });
    removed
        .await
        .context("can't remove the temporary objects of 'swarm test'")
}

/// Waits a while until the services' tasks on the nodes have passed a state.
async fn settle(client: &Client, services: &[String], state: TaskState) {
    if services.is_empty() {
        return;
    }
    let _ = wait(client, SETTLE_TIMEOUT, async || {
        let tasks = client.tasks(&[("label", LABEL)]).await?;
        let nodes = client.nodes().await?;
        let is_busy = tasks.iter().any(|task| {
            nodes
                .iter()
                .any(|node| node.id == task.node_id && node.is_ready)
                && services.contains(&task.service_id)
                && (TaskState::Assigned..=state.clone()).contains(&task.status.state)
        });
        Ok((!is_busy)
            .then_some(())
            .ok_or_else(|| "the test's tasks".to_owned()))
    })
    .await;
}
