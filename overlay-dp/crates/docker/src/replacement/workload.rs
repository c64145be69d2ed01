//! A service together with its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use overlay_docker_api::{
    Client, Node, ServiceSpec, ServiceTask, SwarmService, TaskState, parse_time,
};

use super::saved::{Draft, Revision, is_placeholder};
use super::{DataSurvey, Saved};

/// Keeps the filter within the length of a URL.
const SERVICES_PER_REQUEST: usize = 500;

/// A service and its tasks, as read at one time.
#[derive(Clone, Debug, Default)]
pub struct Workload {
    /// The service.
    pub service: SwarmService,
    /// Its tasks as far as Swarm remembers them, the newest first.
    pub history: Vec<ServiceTask>,
    /// The ids of the nodes that are not connected. Their tasks' states are out of date.
    pub silent_nodes: BTreeSet<String>,
    /// What the nodes have found in its volumes, if they were asked.
    pub survey: DataSurvey,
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
        let ready = BTreeSet::from_iter(
            nodes
                .iter()
                .filter(|node| node.is_ready)
                .map(|node| &node.id),
        );
        services.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
        let with_tasks = services.into_iter().map(|service| {
            let history = tasks.remove(&service.id).unwrap_or_default();
            let used = history.iter().map(|task| &task.node_id);
            let silent = used.filter(|id| !id.is_empty() && !ready.contains(id));
            Self {
                service,
                silent_nodes: silent.cloned().collect(),
                history,
                survey: DataSurvey::new(),
                read_at: Some(SystemTime::now()),
            }
        });
        Ok(with_tasks.collect())
    }

    /// Reads the service with this name.
    ///
    /// # Errors
    /// Same as [`Workload::read`].
    pub async fn read_one(client: &Client, name: &str, nodes: &[Node]) -> Result<Self> {
        let service = Vec::from_iter(client.service(name).await?);
        let workload = Self::read(client, service, nodes).await?.pop();
        workload.with_context(|| format!("service '{name}' was removed"))
    }

    /// The service's spec.
    pub fn spec(&self) -> &ServiceSpec {
        &self.service.spec
    }

    /// The service's spec without our overrides, and with a change that still waits for its turn.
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

    /// The tasks that have not ended, except those on silent nodes.
    pub fn live_tasks(&self) -> impl Iterator<Item = &ServiceTask> {
        self.history.iter().filter(|task| {
            let is_withdrawn = task.is_stopping() && task.status.state < TaskState::Assigned;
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

    /// Whether a task must end before its successor starts, whatever the service's update settings say.
    pub fn must_stop_first(&self, is_steered: bool) -> bool {
        // A service can't be parked while a slot has two tasks.
        self.needs_its_place()
            || self.current_tasks().any(|task| is_placeholder(&task.spec))
            || is_steered && (self.needs_room() || self.data_mounts().next().is_some())
    }

    /// Whether a node may have no room for a second task, so that `start-first` would wait forever.
    pub(super) fn needs_its_place(&self) -> bool {
        let limit = self.max_replicas();
        self.has_host_port()
            || limit > 0 && limit.saturating_mul(self.nodes().len()) <= self.desired_tasks()
    }

    /// Whether other tasks on a node can keep its tasks from that node.
    pub(super) fn needs_room(&self) -> bool {
        self.holds_resources() || self.max_replicas() > 0
    }

    /// Whether its tasks hold ports or reservations until they have ended.
    pub(super) fn holds_resources(&self) -> bool {
        self.has_host_port() || self.spec().task_template.has_reservations()
    }

    fn has_host_port(&self) -> bool {
        let mut ports = self
            .spec()
            .endpoint_spec
            .iter()
            .flat_map(|endpoint| &endpoint.ports);
        ports.any(|port| port.publish_mode == "host" && port.published_port > 0)
    }

    fn max_replicas(&self) -> usize {
        let placement = self.spec().task_template.placement.as_ref();
        placement.map_or(0, |placement| placement.max_replicas)
    }

    /// The current tasks that wait for a node, and are no placeholders.
    pub fn unplaced_tasks(&self) -> impl Iterator<Item = &ServiceTask> {
        self.current_tasks()
            .filter(|task| task.node_id.is_empty() && !is_placeholder(&task.spec))
    }

    /// Whether a replica's successor is starting beside it.
    pub(super) fn has_overlapping_tasks(&self) -> bool {
        let mut slots = BTreeSet::new();
        !self.current_tasks().all(|task| slots.insert(task.slot))
    }

    /// Whether an update has yet to replace some of its running tasks.
    pub(super) fn has_outdated_tasks(&self) -> bool {
        let template = &self.spec().task_template;
        self.running_tasks().any(|task| {
            task.spec.container_spec != template.container_spec
                || Revision::of(&task.spec) != Revision::of(template)
        })
    }

    /// The time since the service's last change.
    pub(super) fn age(&self) -> Duration {
        self.time_since(&self.service.updated_at)
    }

    /// Whether a task has been running for this long.
    pub(super) fn has_run_for(&self, task: &ServiceTask, time: Duration) -> bool {
        task.is_running() && self.time_since(&task.updated_at) >= time
    }

    /// Swarm's times are those of its leader, so a difference between the managers' clocks shifts the result.
    fn time_since(&self, time: &str) -> Duration {
        let both = self.read_at.zip(parse_time(time));
        both.map_or(Duration::MAX, |(now, then)| {
            now.duration_since(then).unwrap_or_default()
        })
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
