//! Reads the global service that keeps the agents running, and explains why a task of ours has failed.

use std::collections::BTreeMap;

use anyhow::Result;

use super::{NAME, NO_REGISTRY, Release};
use crate::client::{Client, Node, ServiceTask, SwarmService};

/// Our service, unless it is missing or the name is taken by another.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn read(client: &Client) -> Result<Option<SwarmService>> {
    let service = client.service(NAME).await?;
    Ok(service.filter(|service| service.spec.labels.contains_key(NAME)))
}

/// The image that the agents should run. `docker service update --image` counts once it is complete.
pub fn image<'a>(
    service: Option<&'a SwarmService>,
    installed: Option<&'a Release>,
) -> Option<&'a str> {
    let is_settled =
        |service: &&SwarmService| installed.is_none() || service.update_status.is_complete();
    let updated = service
        .filter(is_settled)
        .map(|service| service.spec.task_template.container_spec.image.as_str())
        // The service has the id of a loaded image.
        .filter(|image| installed.is_none() || !image.starts_with("sha256:"));
    updated.or(installed.map(|release| release.image.as_str()))
}

/// The service's tasks on the nodes where none runs, by the node's id, the newest first.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn pending_tasks(client: &Client) -> Result<BTreeMap<String, Vec<ServiceTask>>> {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for task in client.service_tasks(NAME).await? {
        by_node.entry(task.node_id.clone()).or_default().push(task);
    }
    by_node.retain(|_, tasks| tasks.iter().all(|task| !task.is_running()));
    Ok(by_node)
}

/// Why a node's [`pending_tasks`] keep failing, if they do.
pub async fn last_failure(client: &Client, node: &Node, tasks: &[ServiceTask]) -> Option<String> {
    // With a history limit of 1, Swarm only keeps the current task.
    let task = tasks
        .iter()
        .take(2)
        .find(|task| task.has_failed())
        .or(tasks.first())?;
    let log = client.task_log(&task.id).await;
    explain(node, task, log.error())
}

/// The cause of a task's failure with its remedy, from Swarm's error and the task's own. `None` if the task has
/// exited, and its log is not available.
pub fn explain(node: &Node, task: &ServiceTask, logged: Option<&str>) -> Option<String> {
    let error = Some(task.status.err.as_str())
        .filter(|error| !error.is_empty() && !error.contains("non-zero exit"));
    let cause = error.or(logged)?;
    let image = &task.spec.container_spec.image;
    let lacks_image = error.is_some_and(|error| error.contains("image"));
    Some(if cause.contains("user namespaces are enabled") {
        userns_remedy(node)
    } else if lacks_image && image.starts_with(NO_REGISTRY) {
        format!("{cause}: copy the image there with 'docker load'")
    } else if lacks_image && image.starts_with("sha256:") {
        format!(
            "{cause}: copy the image there with 'docker load'; if its id differs there, as with \
             another image store or architecture, tag it as {NO_REGISTRY}{NAME}:VERSION on all \
             nodes, and install that name"
        )
    } else if lacks_image || cause.contains("exec format error") {
        format!(
            "{cause}: check that the node can pull {image} or has it from 'docker load', and \
             that this is overlay-dp's image for {}",
            node.architecture
        )
    } else {
        cause.to_owned()
    })
}

/// The refusal of a node whose Docker remaps user ids.
pub fn userns_remedy(node: &Node) -> String {
    format!(
        "its Docker has userns-remap, with which no task can reach Docker's socket: run '{}', and \
         install overlay-dp's package there",
        node.exclusion_command()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_explained_by_its_real_cause() {
        let node = Node {
            architecture: "aarch64".to_owned(),
            ..Node::default()
        };
        let explained = |error: &str, logged| {
            let mut task = ServiceTask::default();
            task.status.err = error.to_owned();
            explain(&node, &task, logged)
        };
        let exited = "task: non-zero exit (1)";
        assert_eq!(explained(exited, None), None);
        for (error, logged, end) in [
            (exited, Some("port 4790 is in use"), "port 4790 is in use"),
            (
                exited,
                Some("exec /usr/bin/overlay-dp: exec format error"),
                "for aarch64",
            ),
            ("No such image: overlay-dp", None, "for aarch64"),
            (
                "cannot share the host's network namespace when user namespaces are enabled",
                None,
                "package there",
            ),
        ] {
            assert!(
                explained(error, logged).unwrap().ends_with(end),
                "{error} {logged:?}"
            );
        }
    }
}
