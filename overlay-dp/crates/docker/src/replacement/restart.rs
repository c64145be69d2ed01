//! Replaces a service's tasks without changing it: a safe `docker service update --force`.

use std::time::Duration;

use anyhow::{Result, bail};
use overlay_api::consent::{Risk, RiskKind};
use overlay_docker_api::{Client, Node};

use super::hazards::OneShot;
use super::saved::RESTART;
use super::{
    Method, Replacement, SAVED_LABEL, Saved, Step, Workload, finish, resume, steer, window,
};

/// The most steps that follow each other without a wait.
const MAX_STEPS: usize = 4;
/// The time without an update after which the agents assume that a service's command has ended.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);

/// The risks of restarting a service, as far as Swarm knows them.
///
/// # Errors
/// Gives the cause and the remedy if the service can't be restarted at all.
pub fn review_restart(workload: &Workload, nodes: &[Node]) -> Result<Vec<Risk>> {
    let name = workload.name();
    match Saved::of(workload.spec()) {
        Some(saved) if saved.is_restart() => return Ok(Vec::new()),
        Some(Saved { network, .. }) => {
            bail!("service '{name}' is in the migration of {network}: finish that first")
        }
        None if workload.one_shot() != OneShot::No => bail!(workload.describe_repetition()),
        None => {}
    }
    if let Some(obstacle) = workload.obstacle(nodes) {
        bail!(obstacle);
    }
    let is_updating = workload.service.update_status.is_running();
    let fault = workload
        .failure()
        .or_else(|| is_updating.then(|| format!("service '{name}' is being updated")));
    let mut risks = Vec::from_iter(fault.map(|text| RiskKind::Faults.risk(text)));
    risks.extend(workload.risks(nodes, Method::Restart));
    Ok(risks)
}

/// Begins a restart that has passed its [review](review_restart), unless one is under way.
///
/// # Errors
/// Fails if the service has changed since it was read. So of several managers that do the same, only one succeeds.
pub async fn begin_restart(client: &Client, workload: &Workload, nodes: &[Node]) -> Result<()> {
    if let Step::Update(update) = first_step(workload, nodes)?
        && !update.apply(client).await?
    {
        bail!(
            "service '{}' has just been changed: try again",
            workload.name()
        );
    }
    Ok(())
}

/// Takes the steps of a restart that are due. Returns true if none is under way afterwards. The future `window` is
/// awaited if nodes must be paused, and must call [`window::open`] in some process.
///
/// # Errors
/// Returns Swarm's error.
pub async fn advance_restart(
    client: &Client,
    name: &str,
    window: impl Future<Output = Result<()>>,
) -> Result<bool> {
    let nodes = &client.nodes().await?;
    for _ in 0..MAX_STEPS {
        let workloads = [Workload::read_one(client, name, nodes).await?];
        match next_step(&workloads[0], nodes)? {
            Step::Done => return Ok(true),
            Step::Wait if steer(client, &workloads, nodes).await? => {
                return window.await.map(|()| false);
            }
            Step::Wait => break,
            Step::Update(update) => update.apply(client).await?,
        };
    }
    Ok(false)
}

/// Does what a killed command has left undone: activates paused nodes, steers waiting tasks, and advances restarts.
/// Returns the names of the services whose restart is not complete, each with the result of this attempt.
///
/// # Errors
/// Fails unless this node is a manager.
pub async fn resume_abandoned(client: &Client) -> Result<Vec<(String, Result<()>)>> {
    window::recover(client).await?;
    let services = client.services(&[("label", SAVED_LABEL)]).await?;
    let (mut restarts, mut migrating) = (Vec::new(), Vec::new());
    if services.is_empty() {
        return Ok(restarts);
    }
    let nodes = client.nodes().await?;
    for workload in Workload::read(client, services, &nodes).await? {
        let (name, is_abandoned) = (
            workload.name().to_owned(),
            workload.age() >= ABANDONED_AFTER,
        );
        if !Saved::of(workload.spec()).is_some_and(|saved| saved.is_restart()) {
            migrating.extend(is_abandoned.then_some(workload));
        } else if !is_abandoned {
            restarts.push((name, Ok(())));
        } else {
            match advance_restart(client, &name, window::open(client)).await {
                Ok(true) => {}
                result => restarts.push((name, result.map(drop))),
            }
        }
    }
    if steer(client, &migrating, &nodes).await? {
        window::open(client).await?;
    }
    Ok(restarts)
}

pub(super) fn first_step<'w>(workload: &'w Workload, nodes: &[Node]) -> Result<Step<'w>> {
    replacement(nodes).replace_tasks(workload, |_, _| {})
}

pub(super) fn next_step<'w>(workload: &'w Workload, nodes: &[Node]) -> Result<Step<'w>> {
    let status = &workload.service.update_status;
    let counter = workload.spec().task_template.force_update;
    Ok(match Saved::of(workload.spec()) {
        Some(saved) if !saved.is_restart() => Step::Done,
        None => finish(workload, nodes)?,
        Some(_) if workload.has_finished() => finish(workload, nodes)?,
        Some(saved) if !saved.is_restarted && !status.state.starts_with("rollback") => {
            replacement(nodes).replace_tasks(workload, |spec, saved| {
                spec.task_template.force_update = counter.wrapping_add(1);
                saved.is_restarted = true;
            })?
        }
        Some(_)
            if status.is_running()
                || workload.is_being_steered(nodes)
                || !workload.is_settled(|task| task.spec.force_update == counter) =>
        {
            Step::Wait
        }
        Some(_) if status.is_paused() => resume(workload),
        Some(_) => finish(workload, nodes)?,
    })
}

fn replacement(nodes: &[Node]) -> Replacement<'_> {
    Replacement {
        network: RESTART,
        nodes,
        may_repeat: false,
    }
}
