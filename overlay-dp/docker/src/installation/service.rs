//! Reads the global service that keeps the agents running, and explains why a task of ours has failed.

use anyhow::Result;
use serde_json::{Value, json};

use super::NAME;
use crate::client::{Client, Node, text};

/// Our service, unless it is missing or the name is taken by another.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn read(client: &Client) -> Result<Option<Value>> {
    let service = client.object("services", NAME).await?;
    Ok(service.filter(|service| service["Spec"]["Labels"][NAME].is_string()))
}

/// The image of a service.
pub fn image(service: &Value) -> &str {
    text(&service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])
}

/// Whether a task has ended with an error.
pub fn has_failed(task: &Value) -> bool {
    matches!(text(&task["Status"]["State"]), "failed" | "rejected")
}

/// Why the service's task on a node keeps failing, if it does.
pub(crate) async fn last_failure(client: &Client, node: &Node) -> Option<String> {
    let mut tasks = client
        .list("tasks", json!({"service": [NAME], "node": [node.id]}))
        .await
        .ok()?;
    tasks.sort_by(|one, other| text(&other["CreatedAt"]).cmp(text(&one["CreatedAt"])));
    let current = tasks
        .first()
        .filter(|task| task["Status"]["State"] != "running")?;
    // With a history limit of 1, Swarm only keeps the current task.
    let task = tasks
        .iter()
        .take(2)
        .find(|task| has_failed(task))
        .unwrap_or(current);
    let log = client.task_log(text(&task["ID"])).await;
    explain(node, task, log.error())
}

/// The cause of a task's failure with its remedy, from Swarm's error and the task's own. `None` if the task has
/// exited, and its log is not available.
pub fn explain(node: &Node, task: &Value, logged: Option<&str>) -> Option<String> {
    let error = Some(text(&task["Status"]["Err"]))
        .filter(|error| !error.is_empty() && !error.contains("non-zero exit"));
    let cause = error.or(logged)?;
    let image = text(&task["Spec"]["ContainerSpec"]["Image"]);
    Some(if cause.contains("user namespaces are enabled") {
        userns_remedy(node)
    } else if error.is_some() || cause.contains("exec format error") {
        format!(
            "{cause}: check that the node can pull {image}, and that this is overlay-dp's image for {}",
            node.architecture
        )
    } else {
        cause.to_owned()
    })
}

/// The refusal of a node whose Docker remaps user ids.
pub fn userns_remedy(node: &Node) -> String {
    format!(
        "its Docker has userns-remap, with which no task can reach Docker's socket: run '{}', and install overlay-dp's package there",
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
        let explained = |error, logged| explain(&node, &json!({"Status": {"Err": error}}), logged);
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
