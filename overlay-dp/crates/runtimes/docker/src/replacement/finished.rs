//! Keeps the tasks of a finished service from running again.
//!
//! Swarm runs a slot again if its latest task differs from the service in more than the placement. So each slot needs a
//! task with the new networks that has ended without running. That task first waits behind a *gate*: its network has no
//! addresses yet. Meanwhile its node gets a *stand-in*, a container with the task's name that has exited with status 0.
//! When the gate opens, Docker takes that container for the task's own, and reports the task as complete.

use anyhow::Result;
use overlay_docker_api::{Node, ServiceSpec, ServiceTask, TaskState};

use super::saved::{Draft, Hold, NO_NODE, Pace, add_constraint, is_placeholder};
use super::{Saved, Update, Workload};

/// A finished service that has yet to pass its gate.
pub struct Gate<'w> {
    /// The service.
    pub workload: &'w Workload,
    draft: Draft,
}

impl Workload {
    /// Whether a replacement keeps its finished tasks from running again.
    pub fn is_held_as_finished(&self) -> bool {
        Saved::of(self.spec()).is_some_and(|saved| saved.finished.is_some())
    }

    /// Whether a [`Gate`] can leave a finished service exactly as it was. Stand-ins need our image.
    pub fn can_stay_finished(&self, has_image: bool) -> bool {
        has_image && !self.spec().is_job()
    }

    /// Whether a task has the service's present networks, and is more than a placeholder.
    pub fn is_latest(&self, task: &ServiceTask) -> bool {
        task.spec.networks == self.spec().task_template.networks && !is_placeholder(&task.spec)
    }

    /// Whether a task that was created behind a gate has yet to end.
    pub fn is_passing_gate(&self) -> bool {
        let is_next_run =
            |task: &ServiceTask| self.has_long_delay() && task.desired_state == TaskState::Ready;
        let mut tasks = self.current_tasks();
        self.is_held_as_finished() && tasks.any(|task| self.is_latest(task) && !is_next_run(task))
    }

    /// Whether the service can get its own spec back without running again.
    fn stays_finished(&self) -> bool {
        let is_final = |task: &ServiceTask| {
            let has_ended = task.status.state == TaskState::Complete
                || self.never_restarts() && task.has_ended();
            has_ended && task.is_stopping()
                || self.has_long_delay() && task.desired_state == TaskState::Ready
        };
        let mut latest = self.slots().map(|slot| slot[0]);
        !self.spec().is_job()
            && !is_placeholder(&self.spec().task_template)
            && latest.all(|task| {
                // A global service gets no new task on a node that takes none.
                task.slot == 0 && !self.is_latest(task)
                    || !task.node_id.is_empty() && is_final(task)
            })
    }
}

impl<'w> Gate<'w> {
    /// Returns `None` unless the service is held as finished, and no scheduler has asked for another run since.
    pub fn of(workload: &'w Workload) -> Option<Self> {
        let draft = Draft::of(workload.spec())?;
        (draft.saved.finished == Some(draft.run_mark())).then_some(Self { workload, draft })
    }

    /// The connected nodes on which its tasks could run. Those on which they have run come first.
    pub fn candidates<'n>(&self, nodes: &'n [Node]) -> Vec<&'n Node> {
        let (mut nodes, history) = (self.workload.candidates(nodes), &self.workload.history);
        nodes.retain(|node| node.is_ready);
        nodes.sort_by_key(|node| {
            let age = history.iter().position(|task| task.node_id == node.id);
            age.unwrap_or(usize::MAX)
        });
        nodes
    }

    /// The update that creates the tasks behind the gate, which `change` must lead to. Replicas will go to `node`.
    ///
    /// # Errors
    /// Fails if the label can't be written.
    pub fn enter(mut self, node: &Node, change: impl Fn(&mut ServiceSpec)) -> Result<Update<'w>> {
        let Draft { spec, saved } = &mut self.draft;
        change(spec);
        (saved.stopped, saved.pace) = (None, Pace::All);
        saved.hold = match spec.replicas() {
            Some(_) => Hold::by_constraint(&format!("node.id=={}", node.id)),
            None => Hold::default(),
        };
        self.draft.into_update(self.workload)
    }

    /// The update that replaces these tasks with placeholders. Returns `None` once that is done.
    ///
    /// # Errors
    /// Fails if the label can't be written.
    pub fn withdraw(mut self) -> Result<Option<Update<'w>>> {
        self.draft.hold_finished();
        let workload = self.workload;
        let is_done = is_placeholder(&workload.spec().task_template)
            && workload
                .current_tasks()
                .all(|task| is_placeholder(&task.spec));
        (!is_done)
            .then(|| self.draft.into_update(workload))
            .transpose()
    }
}

impl Draft {
    pub(super) fn mark_finished(&mut self) {
        self.saved.finished = self.saved.finished.or(Some(self.run_mark()));
    }

    pub(super) fn hold_finished(&mut self) {
        self.mark_finished();
        (self.saved.hold, self.saved.pace) = (Hold::by_constraint(NO_NODE), Pace::All);
    }

    /// The last update of a finished service. Unless it has passed its gate, it stays stopped.
    pub(super) fn release_finished(mut self, workload: &Workload) -> Update<'_> {
        if self.saved.finished != Some(self.run_mark()) || workload.stays_finished() {
            return self.into_last_update(workload);
        }
        if workload.is_scaled_by_scheduler() {
            self.spec.set_replicas(0);
        } else if !workload.has_long_delay() && !is_placeholder(&self.spec.task_template) {
            add_constraint(&mut self.spec, NO_NODE);
        }
        let mut update = self.into_last_update(workload);
        update.warning = Some(workload.describe_lasting_stop());
        update
    }

    fn run_mark(&self) -> (u64, Option<usize>) {
        (self.spec.task_template.force_update, self.spec.replicas())
    }
}
