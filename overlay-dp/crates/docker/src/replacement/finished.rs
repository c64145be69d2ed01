//! Keeps the tasks of a finished service from running again.
//!
//! Swarm runs a slot again if its latest task differs from the service in more than the placement. So each slot needs a
//! task with the new networks that has ended without running. That task first waits behind a *gate*: a constraint for a
//! node label that no node has.
//!
//! - For a replica, the node gets a container with the task's name that has exited with status 0. When the gate opens,
//!   Docker takes that container for the task's own, and reports the task as complete.
//! - A global service gets placeholders when the gate opens, and Swarm rejects them when it closes. That only ends
//!   the matter with the restart condition `none`.

use anyhow::Result;
use overlay_docker_api::{Node, ServiceTask, TaskState};

use super::saved::{Draft, Hold, NO_NODE, Pace, Revision};
use super::{Saved, Update, Workload};

/// The gate of a finished service.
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

    /// Whether a [`Gate`] can leave a finished service exactly as it was.
    pub fn can_stay_finished(&self, has_image: bool) -> bool {
        match self.spec().replicas() {
            Some(_) => has_image,
            None => self.is_periodic() && !self.spec().is_job(),
        }
    }
}

impl<'w> Gate<'w> {
    /// Returns `None` unless the service is held as finished.
    pub fn of(workload: &'w Workload) -> Option<Self> {
        let draft = Draft::of(workload.spec()).filter(|draft| draft.saved.finished.is_some())?;
        Some(Self { workload, draft })
    }

    /// The key of the node label that opens the gate.
    pub fn label_key(&self) -> String {
        label_key(self.workload)
    }

    /// That label's value. There is none once the service is parked.
    pub fn label_value(&self) -> Option<&str> {
        Some(
            self.draft
                .saved
                .hold
                .constraints
                .first()?
                .split_once("==")?
                .1,
        )
    }

    /// The nodes on which the service's tasks could run. Those on which they have run come first.
    pub fn candidates<'n>(&self, nodes: &'n [Node]) -> Vec<&'n Node> {
        let constraints = self.draft.spec.task_template.constraints();
        let mut nodes = Vec::from_iter(
            nodes
                .iter()
                .filter(|node| node.is_active && node.is_ready && node.may_meet(constraints)),
        );
        let history = &self.workload.history;
        nodes.sort_by_key(|node| {
            history
                .iter()
                .position(|task| task.node_id == node.id)
                .unwrap_or(usize::MAX)
        });
        nodes
    }

    /// Whether each slot has a task for the service's present spec, or needs none.
    pub fn has_all_tasks(&self, nodes: &[Node]) -> bool {
        let template = &self.workload.spec().task_template;
        self.latest_tasks(nodes).all(|task| {
            self.has_ended_for_good(task)
                || self.is_current(task) && task.spec.constraints() == template.constraints()
        })
    }

    /// Whether the service can get its own spec back: no finished task would run again, unless a scheduler has asked for that.
    pub fn is_passed(&self, nodes: &[Node]) -> bool {
        self.draft.saved.finished != Some(self.draft.run_mark())
            || !self.workload.spec().is_job()
                && self
                    .latest_tasks(nodes)
                    .all(|task| self.has_ended_for_good(task))
    }

    /// The update that gives the service a new gate, with new tasks behind it.
    ///
    /// # Errors
    /// Fails if the label can't be written.
    pub fn renew(mut self) -> Result<Update<'w>> {
        self.draft.hold_finished(self.workload);
        self.draft.into_update(self.workload)
    }

    /// The update that keeps the successor of a rejected replica from passing the open gate.
    ///
    /// # Errors
    /// Fails if the label can't be written.
    pub fn park(mut self) -> Result<Update<'w>> {
        self.draft.saved.hold = Hold::PARKED;
        self.draft.into_update(self.workload)
    }

    fn latest_tasks(&self, nodes: &[Node]) -> impl Iterator<Item = &ServiceTask> {
        let candidates = self.candidates(nodes);
        let latest = self.workload.slots().map(|slot| slot[0]);
        latest.filter(move |task| {
            task.slot > 0 || candidates.iter().any(|node| node.id == task.node_id)
        })
    }

    fn is_current(&self, task: &ServiceTask) -> bool {
        Revision::of(&task.spec) == Revision::of(&self.draft.spec.task_template)
    }

    fn has_ended_for_good(&self, task: &ServiceTask) -> bool {
        let is_final = task.status.state == TaskState::Complete
            || self.workload.is_periodic() && task.has_ended();
        is_final && task.is_stopping() && !task.node_id.is_empty() && self.is_current(task)
    }
}

impl Draft {
    pub(super) fn mark_finished(&mut self) {
        self.saved.finished = self.saved.finished.or(Some(self.run_mark()));
    }

    /// Puts the service behind a gate. Its value is new, so a label that a killed command has left doesn't open it.
    pub(super) fn hold_finished(&mut self, workload: &Workload) {
        self.mark_finished();
        let (key, value) = (label_key(workload), workload.service.version.index);
        self.saved.hold = Hold::by_constraint(&format!("node.labels.{key}=={value}"));
        self.saved.hold.is_parked = self.spec.mode.global.is_some();
        (self.saved.pace, self.saved.next) = (Pace::All, None);
    }

    /// The last update of a finished service. Unless it has passed its gate, it stays stopped.
    pub(super) fn release_finished<'w>(self, workload: &'w Workload, nodes: &[Node]) -> Update<'w> {
        let gate = Gate {
            workload,
            draft: self,
        };
        let (is_passed, mut draft) = (gate.is_passed(nodes), gate.draft);
        let mut constraints = Vec::new();
        if is_passed {
            return draft.into_last_update(workload, &constraints);
        }
        if workload.is_scaled_by_scheduler() {
            draft.spec.set_replicas(0);
        } else if !draft
            .spec
            .task_template
            .constraints()
            .iter()
            .any(|text| text == NO_NODE)
        {
            constraints.push(NO_NODE.to_owned());
        }
        let mut update = draft.into_last_update(workload, &constraints);
        update.warning = Some(workload.describe_lasting_stop());
        update
    }

    fn run_mark(&self) -> (u64, Option<usize>) {
        (self.spec.task_template.force_update, self.spec.replicas())
    }
}

fn label_key(workload: &Workload) -> String {
    format!("overlay-dp-gate-{}", workload.service.id)
}
