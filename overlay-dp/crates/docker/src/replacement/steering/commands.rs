//! What commands and agents do with the needs of services whose tasks have homes.

use std::time::Duration;

use anyhow::Result;
use overlay_docker_api::{Client, Node};

use super::{Need, Steering};
use crate::replacement::{Saved, Step, Workload, window};

/// How long a rolling replacement waits for the updates of other replicated services.
const COURTESY_TIMEOUT: Duration = Duration::from_secs(60);

/// Applies the updates that steer these services' tasks. Returns true if the caller must [open a window](window::open).
///
/// # Errors
/// Returns Swarm's error.
pub async fn steer(client: &Client, workloads: &[Workload], nodes: &[Node]) -> Result<bool> {
    if nodes.iter().any(Node::is_paused_by_us) {
        return Ok(true);
    }
    let mut due = Vec::new();
    for steering in workloads
        .iter()
        .filter_map(|workload| Steering::of(workload, nodes))
    {
        match steering.need()? {
            Need::Nothing | Need::Wait => {}
            Need::Update(update) => drop(update.apply(client).await?),
            Need::Turn => due.push(steering),
        }
    }
    if due.is_empty() || !due.iter().all(Steering::is_rolling) {
        return Ok(!due.is_empty());
    }
    let is_overdue = due
        .iter()
        .any(|steering| steering.workload.age() > COURTESY_TIMEOUT);
    let others = window::disturbed_services(client, nodes).await?;
    Ok(others.iter().all(|other| {
        !other.service.update_status.is_running() || is_overdue && other.spec().replicas().is_some()
    }))
}

/// Lets Swarm restart a parked service's tasks by itself, unless a slot is waiting for its data. A command that gives up does
/// this, because there may be no agent to steer them.
///
/// # Errors
/// Fails if the label can't be written.
pub fn unpark<'w>(workload: &'w Workload, nodes: &[Node]) -> Result<Step<'w>> {
    match Steering::of(workload, nodes) {
        Some(steering)
            if steering.draft.saved.hold.is_parked
                && !steering.is_rolling()
                && !steering.must_stay_parked() =>
        {
            steering.give_up().map(Step::Update)
        }
        _ => Ok(Step::Done),
    }
}

impl Workload {
    /// The service's name for a message about waiting, with a node that has its data and takes no tasks.
    pub fn describe_wait(&self, nodes: &[Node]) -> String {
        let homes = Saved::of(self.spec()).unwrap_or_default().homes;
        let mut closed = nodes
            .iter()
            .filter(|node| self.has_local_mounts() && !(node.is_active && node.is_ready));
        match closed.find(|node| homes.values().any(|home| *home == node.id)) {
            Some(node) => format!(
                "{} (its data is on {}, which is down, drained or paused)",
                self.name(),
                node.name
            ),
            None => self.name().to_owned(),
        }
    }

    /// Whether tasks without a node only wait to be steered, and no attempt to do that has failed.
    pub fn awaits_first_turn(&self) -> bool {
        Saved::of(self.spec()).is_some_and(|saved| {
            saved.retries == 0
                && saved.stranded.is_empty()
                && (saved.next.is_some() || saved.remaining.is_some())
        })
    }

    /// Whether [`steer`] has yet to bring its tasks to their homes.
    pub fn is_being_steered(&self, nodes: &[Node]) -> bool {
        Steering::of(self, nodes)
            .is_some_and(|steering| !matches!(steering.need(), Ok(Need::Nothing)))
    }
}
