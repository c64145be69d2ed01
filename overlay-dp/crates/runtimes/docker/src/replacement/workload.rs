//! A service together with its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use overlay_docker_api::{
    Client, Node, ServiceSpec, ServiceTask, SwarmService, TaskState, parse_time,
};

use super::saved::{Draft, Pace, is_placeholder};
use super::{Saved, Surveyed};

/// Keeps the filter within the length of a URL.
const SERVICES_PER_REQUEST: usize = 500;
/// How long Swarm may take to show that it has begun an update.
const STATUS_DELAY: Duration = Duration::from_secs(3);

/// A service and its tasks, as read at one time.
#[derive(Clone, Debug, Default)]
pub struct Workload {
    /// The service.
    pub service: SwarmService,
    /// Its tasks as far as Swarm remembers them, the newest first.
    pub history: Vec<ServiceTask>,
    /// The ids of the nodes that are not connected. Their tasks' states are out of date.
    pub silent_nodes: BTreeSet<String>,
    /// What the nodes have found, if they were asked.
    pub survey: Surveyed,
    /// When it was read.
    pub read_at: Option<SystemTime>,
}

impl Workload {
    /// Reads the tasks of these services. The result is sorted by name.
    ///
    /// # Errors
    /// Fails unless this node is a manager, or if a service has just been removed.
    pub async fn read(
        client: &Client,
        mut services: Vec<SwarmService>,
        nodes: &[Node],
    ) -> Result<Vec<Self>> {
        let mut tasks = BTreeMap::<_, Vec<_>>::new();
        for services in services.chunks(SERVICES_PER_REQUEST) {
            let filters = Vec::from_iter(services.iter().map(|service| ("service", &*service.id)));
            for task in client.tasks(&filters).await? {
                tasks.entry(task.service_id.clone()).or_default().push(task);
            }
        }
        let ready = nodes.iter().filter(|node| node.is_ready);
        let ready = BTreeSet::from_iter(ready.map(|node| &node.id));
        services.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
        let with_tasks = services.into_iter().map(|service| {
            let history = tasks.remove(&service.id).unwrap_or_default();
            let used = history.iter().map(|task| &task.node_id);
            let silent = used.filter(|id| !id.is_empty() && !ready.contains(id));
            Self {
                service,
                silent_nodes: silent.cloned().collect(),
                history,
                survey: Surveyed::default(),
                read_at: Some(SystemTime::now()),
            }
        });
        Ok(with_tasks.collect())
    }

    /// Reads the service with this name, and all nodes.
    ///
    /// # Errors
    /// Same as [`Workload::read`].
    pub async fn read_one(client: &Client, name: &str) -> Result<(Self, Vec<Node>)> {
        let nodes = client.nodes().await?;
        let service = Vec::from_iter(client.service(name).await?);
        let workload = Self::read(client, service, &nodes).await?.pop();
        let workload = workload.with_context(|| format!("service '{name}' was removed"))?;
        Ok((workload, nodes))
    }

    /// The service's spec.
    pub fn spec(&self) -> &ServiceSpec {
        &self.service.spec
    }

    /// The service's spec without our overrides.
    pub fn intended_spec(&self) -> ServiceSpec {
        Draft::of(self.spec()).map_or_else(|| self.spec().clone(), |draft| draft.spec)
    }

    /// Whether a migration has stopped it.
    pub fn is_stopped(&self) -> bool {
        Saved::of(self.spec()).is_some_and(|saved| saved.stopped.is_some())
    }

    /// The service's name.
    pub fn name(&self) -> &str {
        &self.spec().name
    }

    /// The tasks that have not ended, except those on silent nodes, and the placeholders of a service that starts again.
    pub fn live_tasks(&self) -> impl Iterator<Item = &ServiceTask> {
        let is_held = is_placeholder(&self.spec().task_template);
        self.history.iter().filter(move |task| {
            let is_withdrawn = task.status.state < TaskState::Assigned
                && (task.is_stopping() || !is_held && is_placeholder(&task.spec));
            !task.has_ended() && !is_withdrawn && !self.silent_nodes.contains(&task.node_id)
        })
    }

    /// The live tasks that Swarm wants to keep.
    pub fn current_tasks(&self) -> impl Iterator<Item = &ServiceTask> {
        self.live_tasks().filter(|task| !task.is_stopping())
    }

    /// The current tasks that work.
    pub fn running_tasks(&self) -> impl Iterator<Item = &ServiceTask> {
        self.current_tasks().filter(|task| task.is_running())
    }

    /// The ids of the nodes that have its current tasks.
    pub fn nodes(&self) -> BTreeSet<&str> {
        let ids = self.current_tasks().map(|task| task.node_id.as_str());
        ids.filter(|id| !id.is_empty()).collect()
    }

    /// The number of tasks that should run.
    pub fn desired_tasks(&self) -> usize {
        self.spec().replicas().unwrap_or_else(|| {
            let wanted = self
                .history
                .iter()
                .filter(|task| !task.is_stopping() && !self.silent_nodes.contains(&task.node_id));
            BTreeSet::from_iter(wanted.map(|task| &task.node_id)).len()
        })
    }

    /// Whether fewer tasks run than should.
    pub fn lacks_tasks(&self) -> bool {
        self.running_tasks().count() < self.desired_tasks()
    }

    /// Whether it has placeholders. They outlast a pause until Swarm reacts, which it can't do without a quorum.
    pub fn has_placeholders(&self) -> bool {
        let mut wanted = self.history.iter().filter(|task| !task.is_stopping());
        wanted.any(|task| is_placeholder(&task.spec))
    }

    /// Whether tasks have ended without successors.
    pub fn has_gaps(&self, nodes: &[Node]) -> bool {
        self.current_tasks().count() < self.desired_tasks() && !self.awaits_resumption(nodes)
    }

    /// Whether Swarm has yet to create the tasks that end a pause.
    pub fn awaits_resumption(&self, nodes: &[Node]) -> bool {
        if self.spec().replicas().is_some() {
            return self.has_placeholders() && !self.service.update_status.is_paused();
        }
        // A global service has no placeholders.
        let is_resumed = |saved: Saved| saved.pace == Pace::All && saved.stopped.is_none();
        let is_due = |task: &ServiceTask| {
            let is_its_node = |node: &&Node| node.is_ready && node.id == task.node_id;
            parse_time(&task.created_at) < parse_time(&self.service.updated_at)
                && self.candidates(nodes).iter().any(is_its_node)
        };
        Saved::of(self.spec()).is_some_and(is_resumed) && self.history.first().is_some_and(is_due)
    }

    /// Whether all its tasks run, and Swarm has no more to replace. It leaves outdated ones in a paused update.
    pub fn is_settled(&self, is_current: impl Fn(&ServiceTask) -> bool) -> bool {
        let is_paused = self.service.update_status.is_paused();
        !self.lacks_tasks()
            && self
                .live_tasks()
                .all(|task| task.is_running() && (is_paused || is_current(task)))
    }

    /// The longest time that one of its tasks gets to stop.
    pub fn grace_period(&self) -> Duration {
        self.live_tasks()
            .map(ServiceTask::grace_period)
            .max()
            .unwrap_or_default()
    }

    /// Whether its tasks start before their predecessors stop, but a node may have no room for both. Swarm would
    /// wait forever then.
    pub fn is_crowded(&self) -> bool {
        let is_full =
            |limit: usize| limit.saturating_mul(self.nodes().len()) <= self.desired_tasks();
        let config = self.intended_spec().update_config;
        config.is_some_and(|config| config.order == "start-first")
            && self.limit_per_node().is_some_and(is_full)
    }

    /// How many of its tasks a node can have.
    pub(super) fn limit_per_node(&self) -> Option<usize> {
        let spec = self.spec();
        let mut ports = spec
            .endpoint_spec
            .iter()
            .flat_map(|endpoint| &endpoint.ports);
        if ports.any(|port| port.publish_mode == "host" && port.published_port > 0) {
            return Some(1);
        }
        Some(spec.task_template.placement.as_ref()?.max_replicas).filter(|limit| *limit > 0)
    }

    /// The current tasks that wait for a node, and are no placeholders.
    pub fn unplaced_tasks(&self) -> impl Iterator<Item = &ServiceTask> {
        self.current_tasks()
            .filter(|task| task.node_id.is_empty() && !is_placeholder(&task.spec))
    }

    /// Whether Swarm is rolling out a release of the user's, or is rolling back. Another update would keep it from
    /// returning to the previous release.
    pub fn is_being_released(&self) -> bool {
        let SwarmService {
            spec,
            previous_spec,
            update_status,
            ..
        } = &self.service;
        // The time is the leader's, so a difference between the managers' clocks shifts the result.
        let both = self.read_at.zip(parse_time(&self.service.updated_at));
        let is_recent = both.is_some_and(|(now, then)| now < then + STATUS_DELAY);
        (update_status.is_running() || update_status.state.is_empty() && is_recent)
            && previous_spec.task_template.container_spec != spec.task_template.container_spec
    }

    /// The tasks of each replica, or in a global service of each node, the newest first.
    pub fn slots(&self) -> impl Iterator<Item = Vec<&ServiceTask>> {
        let mut slots = BTreeMap::<_, Vec<_>>::new();
        let is_global = self.spec().replicas().is_none();
        for task in &self.history {
            // The others are those of replicas that were scaled away.
            if task.desired_state != TaskState::Remove {
                let key = (task.slot, is_global.then_some(&task.node_id));
                slots.entry(key).or_default().push(task);
            }
        }
        slots.into_values()
    }
}
