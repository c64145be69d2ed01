//! Finds the nodes that have a service's data.
//!
//! That is where its tasks run. A task that can't start moves from node to node, leaves an empty volume on each, and
//! pushes the last one that ran out of Swarm's history. Then only the volumes' contents tell.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use overlay_docker_api::{Mount, Node, ServiceTask, TaskState};

use super::Workload;

/// The id of the node to which each slot's task must return.
pub type Homes = BTreeMap<u64, String>;

/// What the nodes have found out about a service.
#[derive(Clone, Debug, Default)]
pub struct Surveyed {
    /// By the id of each node that was asked: the last change of the service's data there, or `None` if it has none.
    pub changes: BTreeMap<String, Option<SystemTime>>,
    /// The targets of the mounts that lead to a network file system in all its tasks.
    pub remote_mounts: BTreeSet<String>,
    /// Whether only one node has its image, and no registry.
    pub is_image_local: bool,
}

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

    /// The mounts whose files the next task only finds again on the same node, whether or not it may write them.
    pub fn local_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts().filter(|mount| {
            mount.has_data()
                && !mount.is_per_task()
                && !mount.is_remote()
                && !self.survey.remote_mounts.contains(&mount.target)
        })
    }

    /// Whether its tasks can use Docker's API on their nodes, and so delete images, volumes and networks.
    pub fn has_dockers_socket(&self) -> bool {
        self.mounts().any(|mount| {
            let source = mount.source.trim_end_matches('/');
            source.ends_with("/docker.sock") || ["/run", "/var/run"].contains(&source)
        })
    }

    /// Whether Swarm is about to choose a node for a task that needs its data.
    pub fn awaits_node_with_data(&self) -> bool {
        self.spec().replicas().is_some()
            && self.lacks_tasks()
            && self.local_mounts().next().is_some()
    }

    /// Whether it is replicated, and its image has no digest from a registry.
    pub fn may_have_local_image(&self) -> bool {
        self.spec().replicas().is_some()
            && !self.spec().task_template.container_spec.image.contains('@')
    }

    /// Whether another node would lack the data or the image of a task.
    pub(super) fn needs_its_nodes(&self) -> bool {
        (self.local_mounts().next().is_some() || self.survey.is_image_local) && !self.has_finished()
    }

    /// Whether its tasks only read their local data, and already do so on each of these nodes.
    pub(super) fn reads_its_data_on_all(&self, nodes: &[&Node]) -> bool {
        let is_shared = |mount: &Mount| mount.read_only && !mount.source.contains(".Task.Slot");
        self.local_mounts().all(is_shared) && nodes.iter().all(|node| self.runs_on(node))
    }

    /// Whether one of its tasks runs on a node.
    pub(super) fn runs_on(&self, node: &Node) -> bool {
        self.running_tasks().any(|task| task.node_id == node.id)
    }

    /// Where the next tasks must run. Those of a global service stay on their nodes anyway.
    pub fn data_location(&self, all: &[Node]) -> DataLocation {
        let mut location = DataLocation::default();
        if !self.needs_its_nodes() {
            return location;
        } else if !self.awaits_node_with_data() {
            location.homes = self.running_slots();
            return location;
        }
        let spec = self.intended_spec();
        let constraints = spec.task_template.constraints();
        let candidates = Vec::from_iter(all.iter().filter(|node| node.may_meet(constraints)));
        let has_data = |task: &&ServiceTask| {
            let is_empty = self.survey.changes.get(&task.node_id) == Some(&None);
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
                others.filter_map(|node| Some(((*self.survey.changes.get(&node.id)?)?, &node.id))),
            );
            others.sort_by_key(|(changed, _)| Reverse(*changed));
            // The files don't tell which of several slots has written them.
            location.is_guess = others.len() > unknown.len().min(1)
                || !others.is_empty() && unknown.len() > 1
                || candidates
                    .iter()
                    .any(|node| !self.survey.changes.contains_key(&node.id));
            let newest_first = others.into_iter().map(|(_, id)| id.clone());
            location.homes.extend(unknown.into_iter().zip(newest_first));
        }
        location
    }

    /// The node of each replica that runs.
    pub fn running_slots(&self) -> Homes {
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
