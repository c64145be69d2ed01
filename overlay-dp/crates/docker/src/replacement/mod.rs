//! The only way in which we change a user's service.
//!
//! Swarm starts a task's successor on any node, where its volumes are empty, and each update runs finished tasks
//! again. Scaling to 0 would delete the tasks with their slots, logs and anonymous volumes. A constraint would stay in
//! the new task's spec, so that a later deployment replaces that task. So a replacement goes like this:
//!
//! 1. A label records each slot's node, its *home*.
//! 2. The caller's changes replace the tasks. A stopped service has *placeholders*: tasks that no node can take.
//! 3. In a *turn*, Swarm creates tasks with the service's own spec while only their home is active.
//! 4. [`finish`] restores the settings.
//!
//! Each step follows from the service and its label [`SAVED_LABEL`], so any manager can take the next one.
//!
//! | module | job |
//! |---|---|
//! | `workload`, `data`, `hazards` | read a service, and find its homes and risks |
//! | `saved` | the label, and the settings that it overrides |
//! | `steering` | decides what a service needs until its tasks run in their homes |
//! | `window` | pauses nodes, and takes the turns |
//! | `finished` | keeps finished tasks from running again |
//! | `restart` | the replacement that changes nothing else |

mod data;
mod finished;
mod hazards;
mod restart;
mod saved;
mod steering;
#[cfg(test)]
mod tests;
pub mod window;
mod workload;

use anyhow::{Result, bail};
use overlay_core::shell::quote;
use overlay_docker_api::{Client, Node, ServiceSpec, SwarmService};

pub use data::{DataLocation, DataSurvey};
pub use finished::Gate;
pub use hazards::Method;
use hazards::OneShot;
pub use restart::{advance_restart, begin_restart, resume_abandoned, review_restart};
use saved::{Draft, Hold, NO_NODE, Pace, RESTART, Revision};
pub use saved::{Homes, SAVED_LABEL, Saved};
use steering::Steering;
pub use steering::{steer, unpark};
pub use workload::Workload;

/// Who replaces tasks, and on which terms.
#[derive(Clone, Copy)]
pub struct Replacement<'a> {
    /// See [`Saved::network`].
    pub network: &'a str,
    /// All of Swarm's nodes.
    pub nodes: &'a [Node],
    /// Whether tasks that should run only once may be interrupted, and run again.
    pub may_repeat: bool,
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
    /// starts the service with [`Saved::stopped`]. Tasks that have homes are only replaced by [`steer`].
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
        // Between two turns, any update would replace a task without steering it.
        if before.saved.pace == Pace::One
            && draft.saved.stopped.is_none()
            && workload.running_tasks().next().is_some()
        {
            return Ok(Step::Wait);
        }
        let revision = Revision::of(&draft.spec.task_template);
        if revision == Revision::of(&before.spec.task_template)
            && draft.saved.stopped == before.saved.stopped
        {
            return draft.into_update(workload).map(Step::Update);
        }
        match workload.one_shot() {
            _ if before.saved.finished.is_some() => draft.hold_finished(workload),
            OneShot::Finished if workload.is_periodic() => draft.hold_finished(workload),
            OneShot::Running if !self.may_repeat => return Ok(Step::Wait),
            // A server may have exited because of us.
            OneShot::Finished | OneShot::Partly if !self.may_repeat => {
                bail!(workload.describe_repetition())
            }
            _ => self.replace(workload, &mut draft, before.saved.stopped.is_some()),
        }
        draft.into_update(workload).map(Step::Update)
    }

    /// Only adds the label. Even a new placement would replace tasks that have started with another registry token.
    fn prepare<'w>(&self, workload: &'w Workload) -> Result<Step<'w>> {
        let mut draft = Draft::new(workload.spec(), self.network);
        match workload.one_shot() {
            // Any update runs a job again.
            OneShot::Finished if workload.spec().is_job() => draft.hold_finished(workload),
            _ if workload.spec().is_job() => return Ok(Step::Wait),
            OneShot::Finished if !workload.is_periodic() => draft.mark_finished(),
            _ => draft.saved.homes = workload.homes(self.nodes, Method::Rolling),
        }
        draft.into_update(workload).map(Step::Update)
    }

    fn replace(&self, workload: &Workload, draft: &mut Draft, was_stopped: bool) {
        let Draft { spec, saved } = draft;
        (saved.retries, saved.was_untied, saved.stranded) = (0, false, Vec::new());
        saved
            .homes
            .retain(|_, home| self.nodes.iter().any(|node| node.id == *home));
        // A pause needs more homes, and the service may have got more slots.
        if !was_stopped && saved.constraints.is_empty() {
            let method = saved.stopped.map_or(Method::Rolling, |_| Method::Pause);
            for (slot, node) in workload.homes(self.nodes, method) {
                saved.homes.entry(slot).or_insert(node);
            }
        }
        if spec.replicas() == Some(0) {
            // Without a hold, a scheduler can still run it.
            (saved.hold, saved.pace, saved.next) = (Hold::default(), Pace::All, None);
        } else if saved.stopped.is_some() {
            (saved.hold, saved.pace) = (Hold::by_constraint(NO_NODE), Pace::All);
            (saved.next, saved.remaining) = (None, None);
        } else if !saved.homes.is_empty() {
            (saved.next, saved.remaining) = (Some(Revision::of(&spec.task_template)), None);
        } else if was_stopped {
            (saved.hold, saved.pace) = (Hold::default(), Pace::All);
        } else if saved.pace != Pace::StopFirst {
            let is_crowded = spec.update_config.is_some() && workload.needs_its_place();
            saved.pace = if is_crowded {
                Pace::StopFirst
            } else {
                Pace::Own
            };
        }
    }
}

/// Has Swarm go on with a replacement that it has paused, because a new task has failed.
pub fn resume(workload: &Workload) -> Step<'_> {
    if workload.service.update_status.is_paused()
        && Saved::of(workload.spec()).is_some()
        && workload.one_shot() == OneShot::No
    {
        return Step::Update(Update::new(workload, workload.spec().clone()));
    }
    Step::Done
}

/// Restores a service's settings. One whose tasks have yet to start stays tied to the nodes with its data.
///
/// # Errors
/// Fails if the label can't be written.
pub fn finish<'w>(workload: &'w Workload, nodes: &[Node]) -> Result<Step<'w>> {
    let Some(draft) = Draft::of(workload.spec()) else {
        // An update without a change replaces the spec that 'docker service rollback' returns to. It would strand
        // a task that waits for a node.
        let is_scheduled = workload
            .current_tasks()
            .all(|task| !task.node_id.is_empty());
        return Ok(match Saved::of(&workload.service.previous_spec) {
            Some(_) if is_scheduled && !workload.spec().is_job() => {
                Step::Update(Update::new(workload, workload.spec().clone()))
            }
            _ => Step::Done,
        });
    };
    if draft.saved.finished.is_some() {
        return Ok(Step::Update(draft.release_finished(workload, nodes)));
    }
    // After any update, Swarm no longer schedules a task that waits for a node. But it replaces a placeholder.
    if workload.unplaced_tasks().next().is_some() {
        if draft.saved.hold.is_parked {
            return Ok(Step::Wait);
        }
        return draft.park(workload).map(Step::Update);
    }
    if Steering::of(workload, nodes).is_some_and(|steering| steering.must_stay_parked()) {
        return continue_as_restart(workload, draft);
    }
    let mut ties = Vec::new();
    if workload.awaits_node_with_data() {
        ties = draft.tie();
    }
    let mut update = draft.into_last_update(workload, &ties);
    update.warning = (!ties.is_empty()).then(|| {
        let options = String::from_iter(
            ties.iter()
                .map(|text| format!(" --constraint-rm {}", quote(text))),
        );
        format!(
            "service '{0}' lacks tasks, and stays tied to its data: once it runs, \
             run 'docker service update{options} {0}', and then 'overlay-dp swarm restart {0}'",
            workload.name()
        )
    });
    Ok(Step::Update(update))
}

/// Leaves the waiting slots of a migrated service to the agents, or to `swarm restart`.
fn continue_as_restart(workload: &Workload, mut draft: Draft) -> Result<Step<'_>> {
    if draft.saved.is_restart() {
        return Ok(Step::Done);
    }
    (draft.saved.network, draft.saved.is_restarted) = (RESTART.to_owned(), true);
    let mut update = draft.park(workload)?;
    update.warning = Some(format!(
        "service '{0}' lacks tasks, and Swarm starts no new ones by itself, because it could mix up \
         their volumes: repair the cause and run 'overlay-dp swarm restart {0}', or deploy the service \
         again to let Swarm choose the nodes",
        workload.name()
    ));
    Ok(Step::Update(update))
}

impl<'a> Update<'a> {
    fn new(workload: &'a Workload, spec: ServiceSpec) -> Self {
        Self {
            service: &workload.service,
            spec: Box::new(spec),
            warning: None,
        }
    }

    fn parks(&self) -> bool {
        Saved::of(&self.spec).is_some_and(|saved| saved.hold == Hold::PARKED)
    }

    /// The spec that the service gets.
    pub fn spec(&self) -> &ServiceSpec {
        &self.spec
    }

    /// Updates the service. Returns false, and changes nothing, if it has changed since it was read.
    ///
    /// # Errors
    /// Fails if Swarm refuses the spec, or doesn't respond.
    pub async fn apply(&self, client: &Client) -> Result<bool> {
        client.update_service(self.service, &self.spec).await
    }
}
