//! Replaces a service's tasks without changing it: `docker service update --force`, if that is safe.

use anyhow::{Result, bail, ensure};
use overlay_api::consent::{Risk, RiskKind};
use overlay_docker_api::Node;

use super::hazards::OneShot;
use super::saved::Draft;
use super::{Saved, Update, Workload};

/// The risks of restarting a service.
///
/// # Errors
/// Gives the cause and the remedy if the service can't be restarted at all.
pub fn review_restart(workload: &Workload, nodes: &[Node]) -> Result<Vec<Risk>> {
    let (name, saved) = (workload.name(), Saved::of(workload.spec()));
    if let Some(Saved { network, .. }) = saved.as_ref().filter(|saved| !saved.is_restart()) {
        bail!("service '{name}' is in the migration of {network}: finish that first");
    }
    ensure!(
        workload.one_shot() == OneShot::No,
        workload.describe_repetition()
    );
    if let Some(obstacle) = workload.obstacle(nodes) {
        bail!(obstacle);
    }
    ensure!(
        !workload.is_crowded() || workload.spare_places(nodes) > Some(0),
        "a new task of service '{name}' would wait forever for the place of the previous one: run \
         'docker service update -d --update-order stop-first {name}', and set that order in its stack file"
    );
    let is_updating = workload.service.update_status.is_running();
    let fault = workload
        .failure()
        .or_else(|| is_updating.then(|| format!("service '{name}' is being updated")))
        .filter(|_| saved.is_none());
    let mut risks = Vec::from_iter(fault.map(|text| RiskKind::Faults.risk(text)));
    risks.extend(workload.missing_pin(nodes));
    Ok(risks)
}

/// The update that restarts a service. Swarm does the rest, with the service's own settings.
pub fn restart(workload: &Workload) -> Update<'_> {
    let spec = workload.spec();
    let mut draft = Draft::of(spec).unwrap_or_else(|| Draft::new(spec, ""));
    draft.spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
    draft.into_last_update(workload)
}

impl Workload {
    /// Whether Swarm is replacing its tasks because of a restart.
    pub fn is_restarting(&self) -> bool {
        let mut previous = self.service.previous_spec.task_template.clone();
        previous.force_update = previous.force_update.wrapping_add(1);
        self.service.update_status.is_running() && previous == self.spec().task_template
    }
}
