//! What only Swarm's managers know about a service, for `trace`: why it has no ready task on our networks, which
//! tasks have failed, and where its host-mode ports are.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use futures_util::future::try_join_all;
use ipnetwork::IpNetwork;
use overlay_core::shell;

use crate::SWARM_DRIVER;
use crate::client::{Client, Node, ServiceTask, SwarmService, TaskState, parse_time};

/// How long a failed task is worth mentioning.
const RECENT: Duration = Duration::from_secs(600);

/// What is wrong with a service.
pub struct Explanation {
    /// The cause, as a clause.
    pub cause: String,
    /// What to do.
    pub remedy: String,
}

/// A running task that publishes a port with `mode=host`.
pub struct HostModeTask {
    /// Its service's name.
    pub service: String,
    /// Its node.
    pub node: Node,
    /// The task's own port.
    pub target: u16,
    /// Its addresses in Swarm's networks, including the ingress network.
    pub addresses: Vec<IpNetwork>,
}

/// The tasks that publish this port, such as `tcp` 80, in host mode.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn host_mode_tasks(
    client: &Client,
    protocol: &str,
    number: u16,
) -> Result<Vec<HostModeTask>> {
    let (nodes, mut all) = (client.nodes().await?, Vec::new());
    for service in client.services(&[]).await? {
        let mut ports = service.endpoint.ports.iter();
        let port = ports.find(|port| {
            (&*port.publish_mode, &*port.protocol, port.published_port)
                == ("host", protocol, number.into())
        });
        let Some(target) = port.and_then(|port| port.target_port.try_into().ok()) else {
            continue;
        };
        for task in client
            .service_tasks(&service.id)
            .await?
            .iter()
            .filter(|task| task.is_running())
        {
            all.extend(
                nodes
                    .iter()
                    .find(|node| node.id == task.node_id)
                    .map(|node| HostModeTask {
                        service: service.spec.name.clone(),
                        node: node.clone(),
                        target,
                        addresses: task.addresses().collect(),
                    }),
            );
        }
    }
    Ok(all)
}

/// Returns `None` if Swarm has none of these services, or shows no problem with the first one that it has.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn explain_service(client: &Client, names: &[&str]) -> Result<Option<Explanation>> {
    let Some(service) = first_service(client, names).await? else {
        return Ok(None);
    };
    let name = &service.spec.name;
    let mut networks = client.swarm_networks().await?;
    networks.retain(|network| service.spec.is_on(&network.id));
    if networks
        .iter()
        .all(|network| network.driver != SWARM_DRIVER)
    {
        let names = Vec::from_iter(
            networks
                .iter()
                .map(|network| format!("{} (driver {})", network.name, network.driver)),
        );
        let cause = if names.is_empty() {
            format!("{name} is on no overlay network")
        } else {
            format!(
                "{name} is only on {}, and on none of overlay-dp's networks",
                names.join(", ")
            )
        };
        return Ok(Some(Explanation {
            cause,
            remedy: "give both services a common network with our driver".to_owned(),
        }));
    }
    if service.spec.replicas() == Some(0) {
        return Ok(Some(Explanation {
            cause: format!("{name} has 0 replicas"),
            remedy: format!("run 'docker service scale {}=1'", shell::quote(name)),
        }));
    }
    let cause = why_none_runs(&client.service_tasks(&service.id).await?);
    Ok(cause.map(|cause| see_tasks(name, &format!("no running task ({cause})"))))
}

/// Describes the tasks that have failed lately, of the first of these services that Swarm has.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn recent_failures(client: &Client, names: &[&str]) -> Result<Option<Explanation>> {
    let Some(service) = first_service(client, names).await? else {
        return Ok(None);
    };
    let (name, tasks) = (&service.spec.name, client.service_tasks(&service.id).await?);
    Ok(describe_failures(&tasks, SystemTime::now()).map(|failures| see_tasks(name, &failures)))
}

/// The first of these services that Swarm has.
async fn first_service(client: &Client, names: &[&str]) -> Result<Option<SwarmService>> {
    let found = try_join_all(names.iter().map(|name| client.service(name))).await?;
    Ok(found.into_iter().flatten().next())
}

/// Says which `tasks` a service has, and where to learn more about them.
fn see_tasks(name: &str, tasks: &str) -> Explanation {
    let quoted = shell::quote(name);
    Explanation {
        cause: format!("{name} has {tasks}"),
        remedy: format!("see 'docker service ps --no-trunc {quoted}', and its logs"),
    }
}

/// Takes the tasks with the newest first.
fn describe_failures(tasks: &[ServiceTask], now: SystemTime) -> Option<String> {
    let failed = Vec::from_iter(tasks.iter().filter(|task| {
        let is_recent = parse_time(&task.updated_at).is_some_and(|at| now < at + RECENT);
        is_recent && task.status.state == TaskState::Failed
    }));
    let (error, minutes) = (&failed.first()?.status.err, RECENT.as_secs() / 60);
    Some(match failed.len() {
        1 => format!("a task that failed in the last {minutes} minutes ({error})"),
        count => {
            format!("{count} tasks that failed in the last {minutes} minutes (the newest: {error})")
        }
    })
}

/// Takes the tasks with the newest first.
fn why_none_runs(tasks: &[ServiceTask]) -> Option<String> {
    if tasks
        .iter()
        .any(|task| task.is_running() && !task.is_stopping())
    {
        return None;
    }
    let reason = |task: &ServiceTask| match &task.status.state {
        _ if !task.status.err.is_empty() => Some(task.status.err.clone()),
        TaskState::Starting => {
            Some("the newest is starting, or has not passed its health check".to_owned())
        }
        TaskState::Complete => Some("its command has ended".to_owned()),
        TaskState::New => {
            Some("Swarm has not given it an address, as 'overlay-dp status' explains".to_owned())
        }
        _ => None,
    };
    Some(
        tasks
            .iter()
            .find_map(reason)
            .unwrap_or_else(|| "none has started".to_owned()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_failures_are_mentioned() {
        let task = |state, minute: u32| {
            let mut task = ServiceTask {
                updated_at: format!("2027-01-01T00:{minute:02}:00Z"),
                ..ServiceTask::default()
            };
            (task.status.state, task.status.err) = (state, format!("exit {minute}"));
            task
        };
        let now = parse_time("2027-01-01T00:30:00Z").unwrap();
        let failed = |minute| task(TaskState::Failed, minute);
        assert_eq!(
            describe_failures(&[task(TaskState::Running, 29), failed(19)], now),
            None
        );
        assert_eq!(
            describe_failures(&[failed(28), failed(21), failed(19)], now).unwrap(),
            "2 tasks that failed in the last 10 minutes (the newest: exit 28)"
        );
    }

    #[test]
    fn the_newest_task_with_a_reason_explains_a_service() {
        let task = |state, error: &str| {
            let mut task = ServiceTask::default();
            (task.status.state, task.status.err) = (state, error.to_owned());
            task
        };
        let after_failure =
            |state| why_none_runs(&[task(state, ""), task(TaskState::Failed, "exit 1")]);
        assert_eq!(after_failure(TaskState::Running), None);
        assert_eq!(after_failure(TaskState::Ready).unwrap(), "exit 1");
        assert!(
            after_failure(TaskState::Starting)
                .unwrap()
                .contains("health check")
        );
    }
}
