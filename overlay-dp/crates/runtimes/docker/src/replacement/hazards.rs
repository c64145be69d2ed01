//! Finds what would go wrong if a service's tasks were replaced.

use std::time::Duration;

use overlay_api::consent::{Risk, RiskKind};
use overlay_docker_api::{Node, ServiceTask, TaskState};

use super::saved::{NO_NODE, is_placeholder};
use super::{Saved, Workload};

/// The restart delay from which a task that exits with status 0 counts as periodic, and not as failing.
const MIN_PERIOD: Duration = Duration::from_secs(30);

/// How tasks are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// By one rolling update.
    Restart,
    /// By the four rolling updates of a migration.
    Rolling,
    /// All stop, and start again.
    Pause,
}

/// Whether an update would repeat a task that must run only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OneShot {
    /// It wouldn't.
    No,
    /// Such a task has yet to end.
    Running,
    /// All tasks have ended.
    Finished,
    /// Some tasks have finished, and others still run.
    Partly,
}

impl Workload {
    /// Whether it runs from time to time: when a scheduler gives it a replica, or after a long restart delay.
    pub fn is_periodic(&self) -> bool {
        self.never_restarts() || self.is_between_runs()
    }

    pub(super) fn never_restarts(&self) -> bool {
        self.spec().task_template.restart_condition() == "none"
    }

    /// Whether Swarm runs a task again that has exited with status 0, but not soon.
    pub fn has_long_delay(&self) -> bool {
        let template = &self.spec().task_template;
        template.restart_condition() == "any" && template.restart_delay() >= MIN_PERIOD
    }

    /// Whether all its tasks wait for the end of such a delay. Swarm may have forgotten how the previous ones have ended.
    fn is_between_runs(&self) -> bool {
        let is_waiting = |slot: Vec<&ServiceTask>| {
            slot[0].desired_state == TaskState::Ready
                && slot
                    .get(1)
                    .is_none_or(|last| last.status.state == TaskState::Complete)
        };
        self.has_long_delay() && !self.history.is_empty() && self.slots().all(is_waiting)
    }

    /// Whether it lacks tasks only because they have done their work.
    pub fn has_finished(&self) -> bool {
        self.is_held_as_finished() || self.one_shot() == OneShot::Finished
    }

    /// Whether a task that must run only once has yet to end.
    pub fn is_running_once(&self) -> bool {
        self.one_shot() == OneShot::Running
    }

    /// Whether Swarm gives up on a slot after a number of failures.
    pub fn has_limited_restarts(&self) -> bool {
        self.spec().task_template.max_attempts().is_some()
    }

    /// What rules a replacement out, with its remedy.
    pub fn obstacle(&self, nodes: &[Node]) -> Option<String> {
        if self.spec().is_job() && !self.has_finished() {
            return Some(format!(
                "the job '{}' is running: wait until it has finished, or remove it",
                self.name()
            ));
        }
        let is_tied = self.spec().replicas().is_none()
            || self.needs_its_nodes()
            || self.candidates(nodes).is_empty()
            || self.spare_places(nodes).is_some_and(isize::is_negative);
        let node = nodes
            .iter()
            .find(|node| is_tied && !node.is_active && self.runs_on(node))?;
        Some(format!(
            "service '{}' must stay on {}, which takes no new tasks: run 'docker node update \
             --availability active {}'",
            self.name(),
            node.name,
            node.id
        ))
    }

    /// The risk that a task which should run only once is interrupted or repeated.
    pub fn repetition(&self) -> Option<Risk> {
        let is_repeated = matches!(self.one_shot(), OneShot::Running | OneShot::Partly);
        (is_repeated && !self.spec().is_job())
            .then(|| RiskKind::RepeatedTasks.risk(self.describe_repetition()))
    }

    /// The risk that a task starts on a node without its data or image.
    pub fn missing_pin(&self, nodes: &[Node]) -> Option<Risk> {
        Some(RiskKind::UnpinnedData.risk(self.describe_missing_pin(nodes)?))
    }

    /// Says what becomes of a finished service that can't be left as it was.
    pub fn describe_lasting_stop(&self) -> String {
        if self.has_long_delay() {
            return format!(
                "service '{}' runs once before its restart delay has ended",
                self.name()
            );
        }
        let means = if self.is_scaled_by_scheduler() {
            "is scaled to 0".to_owned()
        } else {
            format!("keeps the constraint {NO_NODE}")
        };
        format!(
            "service '{}' has finished, and {means} so that it doesn't run again: remove it from the \
             stack file, unless the next deployment may run it",
            self.name()
        )
    }

    /// Whether a scheduler would give it a replica again.
    pub(super) fn is_scaled_by_scheduler(&self) -> bool {
        self.never_restarts() && self.spec().replicas().is_some()
    }

    /// Whether Swarm has given up the user's last update, and tasks of the previous release still run.
    pub fn has_failed_release(&self) -> bool {
        let wanted = &self.spec().task_template.container_spec;
        self.service.update_status.is_paused()
            && self
                .running_tasks()
                .any(|task| task.spec.container_spec != *wanted)
    }

    /// Describes a failing service, from which an update would take its last tasks.
    pub fn failure(&self) -> Option<String> {
        let (name, status) = (self.name(), &self.service.update_status);
        if self.has_failed_release() {
            return Some(format!("the last update of service '{name}' has failed"));
        }
        // A task that waits for its predecessor's place is not yet meant to run.
        let is_stalled = |task: &&ServiceTask| {
            task.desired_state == TaskState::Running && !task.status.err.is_empty()
        };
        if let Some(task) = self.unplaced_tasks().find(is_stalled)
            && self.is_being_released()
        {
            let cause = &task.status.err;
            return Some(format!(
                "the update of service '{name}' is stalled ({cause})"
            ));
        }
        let is_server = self.one_shot() == OneShot::No && !self.is_held_as_finished();
        let is_updating = status.is_running() || self.is_between_tasks();
        (self.lacks_tasks() && !is_updating && is_server).then(|| {
            format!(
                "service '{name}' runs {} of {} tasks",
                self.running_tasks().count(),
                self.desired_tasks()
            )
        })
    }

    /// Whether each slot runs a task, or waits for the successor of one that our rolling update has stopped. An
    /// interrupted command leaves that state. A service that we have stopped doesn't count, because it serves nobody.
    fn is_between_tasks(&self) -> bool {
        let is_healthy = |slot: &Vec<&ServiceTask>| {
            // Placeholders never get a node.
            let mut placed = slot[1..].iter().filter(|task| !task.node_id.is_empty());
            let was_stopped = placed.next().is_some_and(|predecessor| {
                predecessor.status.state == TaskState::Shutdown
                    || predecessor.is_running() && !self.silent_nodes.contains(&predecessor.node_id)
            });
            !slot[0].has_ended() && (slot[0].is_running() || was_stopped)
        };
        Saved::of(self.spec()).is_some_and(|saved| saved.stopped.is_none())
            && self.slots().filter(is_healthy).count() >= self.desired_tasks()
    }

    pub(super) fn one_shot(&self) -> OneShot {
        let (spec, template) = (self.spec(), &self.spec().task_template);
        let count_slots = |is_counted: &dyn Fn(&ServiceTask) -> bool| {
            self.slots().filter(|slot| is_counted(slot[0])).count()
        };
        // An update can't interrupt a task for which Swarm finds no node.
        let is_blocked = |task: &ServiceTask| {
            task.status.state < TaskState::Assigned
                && (is_placeholder(&task.spec) || !task.status.err.is_empty())
        };
        let is_idle = self.current_tasks().all(is_blocked);
        match (template.restart_condition(), spec.replicas()) {
            _ if spec.is_job() && is_idle => OneShot::Finished,
            _ if spec.is_job() => OneShot::Running,
            // An earlier migration has left it stopped.
            _ if Saved::of(spec).is_none() && is_placeholder(template) => OneShot::Finished,
            (_, Some(0)) => OneShot::No,
            _ if self.is_between_runs() => OneShot::Finished,
            _ if is_placeholder(template) && self.is_stopped() => OneShot::No,
            ("none", replicas) => {
                // Swarm creates the task a moment after a scheduler's update.
                let created = count_slots(&|task| task.spec.force_update == template.force_update);
                if !is_idle || created < replicas.unwrap_or(0) {
                    OneShot::Running
                } else if created > 0 && count_slots(&is_blocked) >= created {
                    OneShot::No
                } else {
                    OneShot::Finished
                }
            }
            ("on-failure", _)
                if count_slots(&|task| task.status.state == TaskState::Complete) > 0 =>
            {
                if self.current_tasks().next().is_none() {
                    OneShot::Finished
                } else {
                    OneShot::Partly
                }
            }
            _ => OneShot::No,
        }
    }

    pub(super) fn describe_repetition(&self) -> String {
        let name = self.name();
        if self.spec().is_job() {
            return format!("an update would run the job '{name}' again: remove it first");
        }
        format!(
            "service '{name}' has the restart condition '{}', but an update would run it again{}",
            self.spec().task_template.restart_condition(),
            if self.has_finished() {
                ": if you want that, use 'docker service update --force'"
            } else {
                ": wait until it has finished, or change its restart_policy"
            }
        )
    }
}
