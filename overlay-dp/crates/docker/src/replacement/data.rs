//! Finds the nodes that have a service's data.
//!
//! That is where its tasks run. A task that can't start moves from node to node, leaves an empty volume on each, and
//! pushes the last one that ran out of Swarm's history. Then only the volumes' contents tell.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::SystemTime;

use overlay_docker_api::{Mount, Node, ServiceSpec, ServiceTask, TaskState};

use super::{Homes, Method, Workload};

/// By the id of each node that was asked: the last change of the service's data there, or `None` if it has none.
pub type DataSurvey = BTreeMap<String, Option<SystemTime>>;

/// Where a service's next tasks must run.
#[derive(Debug, Default, PartialEq)]
pub struct DataLocation {
    /// The slots that have data, each with its node.
    pub homes: Homes,
    /// Whether the data may be on another node instead.
    pub is_guess: bool,
}

impl Workload {
    /// The mounts in which tasks may store data on their nodes.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts().filter(|mount| mount.stores_data())
    }

    /// Whether Swarm is about to choose a node for a task that needs its data.
    pub fn awaits_node_with_data(&self) -> bool {
        self.spec().replicas().is_some()
            && self.lacks_tasks()
            && self.data_mounts().next().is_some()
    }

    /// Whether its tasks have volumes or bind mounts, whose contents another node may lack.
    pub fn has_local_mounts(&self) -> bool {
        self.mounts().any(Mount::is_local)
    }

    /// Where the next tasks must run. Those of a global service stay on their nodes anyway.
    pub fn data_location(&self, all: &[Node]) -> DataLocation {
        let mut location = DataLocation::default();
        if !self.awaits_node_with_data() {
            if self.has_local_mounts() {
                location.homes = self.running_slots();
            }
            return location;
        }
        let constraints = self.spec().task_template.constraints();
        let candidates = Vec::from_iter(all.iter().filter(|node| node.may_meet(constraints)));
        let has_data = |task: &&ServiceTask| {
            let is_empty = self.survey.get(&task.node_id) == Some(&None);
            (task.is_running() || may_have_run(task) && !is_empty)
                && candidates.iter().any(|node| node.id == task.node_id)
        };
        let mut unknown = Vec::new();
        for slot in self.slots() {
            match slot.iter().copied().find(has_data) {
                Some(task) => drop(location.homes.insert(task.slot, task.node_id.clone())),
                None => unknown.push(slot[0].slot),
            }
        }
        if location.homes.len() < self.desired_tasks() && candidates.len() > 1 {
            let others = candidates
                .iter()
                .filter(|node| location.homes.values().all(|home| *home != node.id));
            let mut others = Vec::from_iter(
                others.filter_map(|node| Some(((*self.survey.get(&node.id)?)?, &node.id))),
            );
            others.sort_by_key(|(changed, _)| Reverse(*changed));
            // The files don't tell which of several slots has written them.
            location.is_guess = others.len() > unknown.len().min(1)
                || !others.is_empty() && unknown.len() > 1
                || candidates
                    .iter()
                    .any(|node| !self.survey.contains_key(&node.id));
            location.homes.extend(
                unknown
                    .into_iter()
                    .zip(others.into_iter().map(|(_, id)| id.clone())),
            );
        }
        location
    }

    /// Whether a replacement pauses nodes to steer its tasks.
    pub fn pauses_nodes(&self, nodes: &[Node], method: Method) -> bool {
        let homes = self.homes(nodes, method);
        !homes.is_empty() && !is_pinned(self.spec(), &homes, nodes)
    }

    /// The slots whose tasks must be steered, each with its node.
    pub(super) fn homes(&self, nodes: &[Node], method: Method) -> Homes {
        let mut homes = Homes::new();
        if method == Method::Pause {
            homes = self.running_slots();
        }
        if !self.has_finished() {
            homes.append(&mut self.data_location(nodes).homes);
        }
        // Each turn renews the restart attempts, which a task may need while it waits for other services.
        let needs_attempts = method == Method::Pause && self.has_limited_restarts();
        if is_pinned(self.spec(), &homes, nodes) && !needs_attempts {
            homes.clear();
        }
        homes
    }

    fn running_slots(&self) -> Homes {
        let replicas = self
            .running_tasks()
            .filter(|_| self.spec().replicas().is_some());
        replicas
            .map(|task| (task.slot, task.node_id.clone()))
            .collect()
    }

    fn mounts(&self) -> impl Iterator<Item = &Mount> {
        self.spec().task_template.container_spec.mounts.iter()
    }
}

/// Swarm doesn't record whether a task that it has shut down had started.
fn may_have_run(task: &ServiceTask) -> bool {
    task.status.message == "started"
        || matches!(task.status.state, TaskState::Complete | TaskState::Shutdown)
}

/// Whether the service's constraints leave Swarm no other choice than the homes.
pub(super) fn is_pinned(spec: &ServiceSpec, homes: &Homes, nodes: &[Node]) -> bool {
    let constraints = spec.task_template.constraints();
    let mut candidates = nodes
        .iter()
        .filter(|node| node.is_active && node.may_meet(constraints));
    candidates.all(|node| homes.values().all(|home| *home == node.id))
}
