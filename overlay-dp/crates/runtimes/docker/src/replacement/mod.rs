//! The only way in which we change a user's service.
//!
//! Swarm starts a task's successor on any node that the service's spec allows, and we never choose one. So a service
//! with local data must be *pinned* by its own spec. Each update also runs finished tasks again, and scaling to 0 would
//! delete the tasks with their slots, logs and anonymous volumes. So a migration's replacement goes like this:
//!
//! 1. The service gets the label [`SAVED_LABEL`].
//! 2. The caller's changes replace the tasks. A stopped service has *placeholders*: tasks that no node can take.
//! 3. [`finish`] restores the settings.
//!
//! Each step follows from the service and its label, so any manager can take the next one.
//!
//! | module | job |
//! |---|---|
//! | `workload`, `data`, `hazards` | read a service, and find its data and risks |
//! | `pins` | decides whether Swarm has a choice of node, and says how to take it away |
//! | `saved` | the label, and the settings that it overrides |
//! | `finished` | keeps finished tasks from running again |
//! | `restart` | the replacement that changes nothing else |

mod data;
mod finished;
mod hazards;
mod pins;
mod restart;
mod saved;
#[cfg(test)]
mod tests;
mod workload;

use anyhow::{Result, bail};
use overlay_docker_api::{Client, ServiceSpec, SwarmService};

pub use data::{DataLocation, Homes, Surveyed};
pub use finished::Gate;
pub use hazards::Method;
use hazards::OneShot;
pub use restart::{restart, review_restart};
use saved::{Draft, Hold, NO_NODE, Pace};
pub use saved::{SAVED_LABEL, Saved};
pub use workload::Workload;

/// Who replaces tasks, and on which terms.
#[derive(Clone, Copy)]
pub struct Replacement<'a> {
    /// See [`Saved::network`].
    pub network: &'a str,
    /// Whether tasks that should run only once may be interrupted, and run again.
    pub may_repeat: bool,
    /// Whether an update that has failed is repeated even if its tasks fail. In a pause, they may need stopped services.
    pub insists: bool,
    /// Whether the service had finished at first. A deployment deletes that mark, and may run it again.
    pub had_finished: bool,
}

/// What a service needs next.
#[derive(Debug)]
pub enum Step<'a> {
    /// Nothing.
    Done,
    /// Its tasks must start or end first.
    Wait,
    /// An update.
    Update(Update<'a>),
}

/// An update that is safe as long as the service hasn't changed.
#[derive(Debug)]
pub struct Update<'a> {
    service: &'a SwarmService,
    spec: Box<ServiceSpec>,
    /// What the operator should know once it is applied.
    pub warning: Option<String>,
}

impl Replacement<'_> {
    /// The next step towards the spec that `change` makes. `change` must leave its own result unchanged. It stops and
    /// starts the service with [`Saved::stopped`].
    ///
    /// # Errors
    /// Gives the cause and the remedy if the tasks can't be replaced safely.
    pub fn replace_tasks<'w>(
        &self,
        workload: &'w Workload,
        change: impl Fn(&mut ServiceSpec, &mut Saved),
    ) -> Result<Step<'w>> {
        let Some(before) = Draft::of(workload.spec()) else {
            return self.prepare(workload);
        };
        let mut draft = before.clone();
        change(&mut draft.spec, &mut draft.saved);
        if draft == before {
            return Ok(Step::Done);
        }
        if draft.spec.task_template == before.spec.task_template
            && draft.saved.stopped == before.saved.stopped
        {
            return draft.into_update(workload).map(Step::Update);
        }
        match workload.one_shot() {
            _ if before.saved.finished.is_some() => draft.hold_finished(),
            OneShot::Finished if workload.is_periodic() || self.had_finished => {
                draft.hold_finished()
            }
            OneShot::Partly if self.had_finished && !self.may_repeat => return Ok(Step::Wait),
            OneShot::Running if !self.may_repeat => return Ok(Step::Wait),
            // A server may have exited because of us.
            OneShot::Finished | OneShot::Partly if !self.may_repeat => {
                bail!(workload.describe_repetition())
            }
            _ => self.replace(workload, &mut draft, before.saved.stopped.is_some()),
        }
        draft.into_update(workload).map(Step::Update)
    }

    /// What a service needs while Swarm starts its new tasks: its own update settings as soon as they run, or another
    /// update if Swarm has paused ours because one has failed.
    ///
    /// # Errors
    /// Fails if the label can't be written.
    pub fn follow_up<'w>(&self, workload: &'w Workload) -> Result<Step<'w>> {
        let is_server = workload.one_shot() == OneShot::No && !workload.is_held_as_finished();
        let Some(mut draft) = Draft::of(workload.spec()).filter(|_| is_server) else {
            return Ok(Step::Done);
        };
        let is_paused = workload.service.update_status.is_paused();
        if is_paused && self.insists {
            draft.saved.pace = Pace::Persistent;
        } else if workload.lacks_tasks() || workload.has_placeholders() {
            // Another update would take the next task down as well.
            return Ok(Step::Done);
        } else if draft.saved.pace == Pace::All && workload.running_tasks().next().is_some() {
            draft.saved.pace = Pace::Own;
        } else if !is_paused {
            return Ok(Step::Done);
        }
        draft.into_update(workload).map(Step::Update)
    }

    /// Only adds the label, so that a rollback of the next update keeps it.
    fn prepare<'w>(&self, workload: &'w Workload) -> Result<Step<'w>> {
        let mut draft = Draft::new(workload.spec(), self.network);
        match workload.one_shot() {
            // Any update runs a job again.
            OneShot::Finished if workload.spec().is_job() => draft.hold_finished(),
            _ if workload.spec().is_job() => return Ok(Step::Wait),
            OneShot::Finished if !workload.is_periodic() => draft.mark_finished(),
            _ => {}
        }
        draft.into_update(workload).map(Step::Update)
    }

    fn replace(&self, workload: &Workload, draft: &mut Draft, was_stopped: bool) {
        let Draft { spec, saved } = draft;
        let was_rolled_back = workload.service.update_status.state.starts_with("rollback");
        (saved.hold, saved.pace) = match saved.stopped {
            // Without a hold, a scheduler can still run it.
            _ if spec.replicas() == Some(0) => (Hold::default(), Pace::All),
            Some(_) => (Hold::by_constraint(NO_NODE), Pace::All),
            None if was_stopped => (Hold::default(), Pace::All),
            None if self.insists && was_rolled_back => (Hold::default(), Pace::Persistent),
            None if workload.is_crowded() => (Hold::default(), Pace::StopFirst),
            None => (Hold::default(), Pace::Own),
        };
    }
}

/// Restores a service's settings.
pub fn finish(workload: &Workload) -> Step<'_> {
    // After an update, Swarm no longer looks for a node for a task that has found none.
    let mut unplaced = workload.unplaced_tasks();
    let is_stranded = unplaced.any(|task| !task.status.err.is_empty());
    match Draft::of(workload.spec()) {
        Some(draft) if draft.saved.finished.is_some() => {
            Step::Update(draft.release_finished(workload))
        }
        Some(mut draft) => {
            draft.spec.task_template.force_update += u64::from(is_stranded);
            Step::Update(draft.into_last_update(workload))
        }
        // An update without a change replaces the spec that 'docker service rollback' returns to.
        None if Saved::of(&workload.service.previous_spec).is_some()
            && workload
                .current_tasks()
                .all(|task| !task.node_id.is_empty())
            && !workload.spec().is_job() =>
        {
            Step::Update(Update::new(workload, workload.spec().clone()))
        }
        None => Step::Done,
    }
}

impl<'a> Update<'a> {
    fn new(workload: &'a Workload, spec: ServiceSpec) -> Self {
        Self {
            service: &workload.service,
            spec: Box::new(spec),
            warning: None,
        }
    }

    /// The spec that the service gets.
    pub fn spec(&self) -> &ServiceSpec {
        &self.spec
    }

    /// Whether it changes the tasks' template, or has Swarm go on with an update that has failed.
    pub fn replaces_tasks(&self) -> bool {
        self.spec.task_template != self.service.spec.task_template
            || self.service.update_status.is_paused()
    }

    /// Updates the service. Returns false, and changes nothing, if it has changed since it was read.
    ///
    /// # Errors
    /// Fails if Swarm refuses the spec, or doesn't respond.
    pub async fn apply(&self, client: &Client) -> Result<bool> {
        client.update_service(self.service, &self.spec).await
    }
}
