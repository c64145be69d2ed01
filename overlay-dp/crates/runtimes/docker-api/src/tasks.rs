//! Swarm's tasks.

use std::time::Duration;

use anyhow::Result;
use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::client::{Client, Filters};
use crate::object::{Named, Version, objects};
use crate::service_spec::TaskSpec;

/// The grace period of a task whose service sets none.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The states of a task, in the order in which it passes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// It has no addresses yet.
    #[default]
    New,
    /// It has no node yet.
    Pending,
    /// It has a node.
    Assigned,
    /// The node knows of it.
    Accepted,
    /// The node pulls its image, and creates its container.
    Preparing,
    /// It waits for its turn.
    Ready,
    /// Its container starts, or is not healthy yet.
    Starting,
    /// It works.
    Running,
    /// It has exited with status 0.
    Complete,
    /// Swarm has stopped it.
    Shutdown,
    /// It has exited with an error, or its container did not start.
    Failed,
    /// The node could not prepare it.
    Rejected,
    /// It is to be stopped and deleted. Only a desired state.
    Remove,
    /// Its node has been down for long, or was removed.
    Orphaned,
    /// A state of a later release of Docker.
    #[serde(untagged)]
    Unknown(String),
}

objects! {
    /// A task, as in `docker service ps`.
    pub struct ServiceTask {
        /// Its id.
        #[serde(rename = "ID")]
        pub id: String,
        /// Its last change.
        pub version: Version,
        /// When that was, in RFC 3339.
        pub updated_at: String,
        /// When it was created, in RFC 3339.
        pub created_at: String,
        /// Its service's id.
        #[serde(rename = "ServiceID")]
        pub service_id: String,
        /// The number of the replica, or 0 in a global service.
        pub slot: u64,
        /// Empty until it has a node.
        #[serde(rename = "NodeID")]
        pub node_id: String,
        /// The service's template at the time when the task was created.
        pub spec: TaskSpec,
        /// What its node has last reported.
        pub status: TaskStatus,
        /// The state that Swarm wants it to reach.
        pub desired_state: TaskState,
        /// Its addresses.
        pub networks_attachments: Vec<TaskAttachment>,
    }

    /// The observed state of a task.
    pub struct TaskStatus {
        /// The state.
        pub state: TaskState,
        /// The last step that it has taken, such as `started`.
        pub message: String,
        /// Why it has failed, or has no node.
        pub err: String,
        /// Set once it has a container.
        pub container_status: Option<ContainerStatus>,
    }

    /// The observed state of a task's container.
    pub struct ContainerStatus {
        /// Also 0 if the container has never run.
        pub exit_code: i64,
    }

    /// A task's addresses in one network.
    pub struct TaskAttachment {
        /// The network.
        pub network: TaskNetwork,
        /// The addresses, in CIDR notation.
        pub addresses: Vec<String>,
    }

    /// The network of a [`TaskAttachment`].
    pub struct TaskNetwork {
        /// Its id.
        #[serde(rename = "ID")]
        pub id: String,
        /// Its driver.
        pub driver_state: Named,
    }
}

impl ServiceTask {
    /// Whether a node has accepted the task, and it hasn't ended.
    pub fn is_on_node(&self) -> bool {
        (TaskState::Accepted..=TaskState::Running).contains(&self.status.state)
    }

    /// Whether the task has started, and is healthy.
    pub fn is_running(&self) -> bool {
        self.status.state == TaskState::Running
    }

    /// Whether Swarm has told the task to end.
    pub fn is_stopping(&self) -> bool {
        matches!(self.desired_state, TaskState::Shutdown | TaskState::Remove)
    }

    /// Whether Swarm wants the task to run, or has yet to decide about its successor.
    pub fn is_wanted(&self) -> bool {
        match self.desired_state {
            // That is the goal of a job's task.
            TaskState::Complete => self.status.state != TaskState::Complete,
            _ => self.desired_state <= TaskState::Running,
        }
    }

    /// Whether the task has ended, for any reason.
    pub fn has_ended(&self) -> bool {
        self.status.state > TaskState::Running
    }

    /// Whether the task has ended with an error.
    pub fn has_failed(&self) -> bool {
        matches!(self.status.state, TaskState::Failed | TaskState::Rejected)
    }

    /// Whether the task has an address in the network with this id.
    pub fn is_on(&self, network: &str) -> bool {
        self.networks_attachments
            .iter()
            .any(|attachment| attachment.network.id == network)
    }

    /// The task's addresses in all its networks.
    pub fn addresses(&self) -> impl Iterator<Item = IpNetwork> {
        let attachments = self.networks_attachments.iter();
        let all = attachments.flat_map(|attachment| &attachment.addresses);
        all.filter_map(|address| address.parse().ok())
    }

    /// The id of the plain container that the task stands for, if it does.
    pub fn plain_container(&self) -> Option<&str> {
        Some(&self.spec.network_attachment_spec.as_ref()?.container_id)
    }

    /// The time that the task gets to stop.
    pub fn grace_period(&self) -> Duration {
        let nanos = self.spec.container_spec.stop_grace_period;
        nanos
            .and_then(|nanos| nanos.try_into().ok())
            .map_or(DEFAULT_GRACE_PERIOD, Duration::from_nanos)
    }
}

impl Client {
    /// The tasks that match the filters, the newest first.
    pub async fn tasks(&self, filters: Filters<'_>) -> Result<Vec<ServiceTask>> {
        let mut tasks: Vec<ServiceTask> = self.list("/tasks?", filters).await?;
        tasks.sort_by(|one, other| other.created_at.cmp(&one.created_at));
        Ok(tasks)
    }

    /// The tasks of the service with this name or id. There are none once it is removed.
    pub async fn service_tasks(&self, service: &str) -> Result<Vec<ServiceTask>> {
        match self.tasks(&[("service", service)]).await {
            Err(_) if self.service(service).await?.is_none() => Ok(Vec::new()),
            result => result,
        }
    }

    /// The tasks that stand for plain containers, and keep their networks from being removed.
    pub async fn attachments(&self) -> Result<Vec<ServiceTask>> {
        let mut tasks = self
            .tasks(&[("desired-state", "running"), ("runtime", "attachment")])
            .await?;
        tasks.retain(|task| !task.has_ended());
        Ok(tasks)
    }

    /// The longest time that the tasks of removed services on a network get to stop.
    pub async fn stop_grace_period(&self, network_id: &str) -> Result<Duration> {
        let tasks = self.tasks(&[("desired-state", "remove")]).await?;
        Ok(longest_grace_period(&tasks, network_id))
    }
}

fn longest_grace_period(tasks: &[ServiceTask], network_id: &str) -> Duration {
    let attached = tasks.iter().filter(|task| task.is_on(network_id));
    attached
        .map(ServiceTask::grace_period)
        .fold(DEFAULT_GRACE_PERIOD, Duration::max)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_tasks_on_a_network_extend_its_grace_period() {
        let task = |network: &str, seconds: u64| {
            json!({
                "Spec": {"ContainerSpec": {"StopGracePeriod": seconds * 1_000_000_000}},
                "NetworksAttachments": [{"Network": {"ID": network}}],
            })
        };
        let tasks = [task("a", 90), task("a", 60), task("b", 600), json!({})]
            .map(|task| serde_json::from_value(task).unwrap());
        assert_eq!(longest_grace_period(&tasks, "a"), Duration::from_secs(90));
        assert_eq!(longest_grace_period(&tasks, "c"), DEFAULT_GRACE_PERIOD);
    }
}
