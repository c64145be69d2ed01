//! Repairs the starts of containers that have gone wrong, and that Docker doesn't try again.

use anyhow::Result;
use overlay_cluster::Cluster;
use overlay_core::model::Network;

use crate::DRIVER;
use crate::client::{Client, Container, Listed};
use crate::records::Store;

/// The restart policies with which Docker starts containers when the daemon starts.
const POLICIES: [&str; 2] = ["always", "unless-stopped"];

/// Docker's errors when Swarm has no leader, or doesn't attach a container within 20 seconds. Swarm also waits
/// until the node has reported our plugin.
const ATTACH_ERRORS: [&str; 2] = ["Could not attach to network", "attaching to network"];

/// Starts the containers that Docker couldn't start without an agent or without Swarm, such as at boot.
pub async fn run(client: &Client, store: &Store, cluster: &Cluster) -> Result<()> {
    for network in store.read(|records| Vec::from_iter(records.networks.keys().cloned())) {
        let stopped = client
            .containers_on(&network, &["created", "exited"])
            .await?;
        start_failed(client, &stopped, &[DRIVER]).await?;
    }
    // A node only has a record of such a network once a container has got further.
    let swarm_networks = cluster.state(|state| {
        let ids = state.networks().filter_map(Network::swarm_ids);
        Vec::from_iter(ids.map(|(_, id)| id.to_owned()))
    });
    if swarm_networks.is_empty() {
        return Ok(());
    }
    let mut filters = vec![("is-task", "false"), ("status", "exited")];
    filters.extend(swarm_networks.iter().map(|id| ("network", id.as_str())));
    start_failed(client, &client.containers(&filters).await?, &ATTACH_ERRORS).await
}

async fn start_failed(client: &Client, stopped: &[Listed], errors: &[&str]) -> Result<()> {
    for Listed { id, .. } in stopped {
        let found = client.container(id).await?;
        let Some(container) = found.filter(|container| should_start(container, errors)) else {
            continue;
        };
        let name = container.name.trim_start_matches('/');
        match client.control(id, "start").await {
            Ok(()) => tracing::info!(
                container = name,
                "started a container that Docker could not start while the agent or Swarm was down"
            ),
            Err(error) => tracing::warn!(
                container = name,
                "Docker still can't start the container: {error:#}"
            ),
        }
    }
    Ok(())
}

/// Kills a task that runs without its networks, so that Swarm replaces it.
///
/// Docker 28 starts a task a second time if one of its networks was missing on the node. It may then take
/// the exit of the first process for that of the second, and remove the task's interfaces and files.
pub async fn kill_if_stranded(client: &Client, id: &str) -> Result<()> {
    if !client.is_unstarted(id).await?
        && let Some(task) = client.container(id).await?.filter(is_stranded)
    {
        tracing::warn!(
            container = task.name.trim_start_matches('/'),
            "Docker has removed the networks of a running task: killing it, so that Swarm starts \
             another"
        );
        client.control(id, "kill").await?;
    }
    Ok(())
}

/// `docker network disconnect` removes a network's entry, so it doesn't lead to this state.
fn is_stranded(task: &Container) -> bool {
    let networks = &task.network_settings.networks;
    task.state.pid > 0
        && !networks.is_empty()
        && networks
            .values()
            .all(|network| network.endpoint_id.is_empty())
}

/// Whether the container is meant to run, and its start has failed with one of these errors. If a user stops the
/// container, Docker clears the error.
fn should_start(container: &Container, errors: &[&str]) -> bool {
    let policy = container.host_config.restart_policy.name.as_str();
    POLICIES.contains(&policy)
        && errors
            .iter()
            .any(|error| container.state.error.contains(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_task_that_has_lost_all_endpoints_is_stranded() {
        for (pid, networks, expected) in [
            (7, r#"{"a": {}, "b": {}}"#, true),
            (0, r#"{"a": {}}"#, false),
            (7, r#"{"a": {}, "b": {"EndpointID": "e"}}"#, false),
            (7, "{}", false),
        ] {
            let text = format!(
                r#"{{"State": {{"Pid": {pid}}}, "NetworkSettings": {{"Networks": {networks}}}}}"#
            );
            assert_eq!(
                is_stranded(&serde_json::from_str(&text).unwrap()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn only_what_failed_for_us_and_is_to_run_is_started() {
        let container = |policy: &str, error: &str| -> Container {
            let text = serde_json::json!({
                "HostConfig": {"RestartPolicy": {"Name": policy}}, "State": {"Error": error},
            });
            serde_json::from_value(text).unwrap()
        };
        let error = "error looking up network plugin overlay-dp: plugin \"overlay-dp\" not found";
        assert!(should_start(&container("always", error), &[DRIVER]));
        assert!(should_start(&container("unless-stopped", error), &[DRIVER]));
        for (policy, error) in [("no", error), ("on-failure", error), ("always", "")] {
            assert!(
                !should_start(&container(policy, error), &[DRIVER]),
                "{policy}: {error}"
            );
        }
    }
}
