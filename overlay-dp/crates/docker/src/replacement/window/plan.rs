//! Decides what to do next in a window. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use overlay_docker_api::{Node, ServiceTask};

use crate::replacement::steering::{Need, Steering, UPDATE_TIMEOUT};
use crate::replacement::{Update, Workload};

/// The time after a window's first turn in which further ones may begin. Other services' new tasks wait meanwhile.
const TURNS_PERIOD: Duration = Duration::from_secs(2);
/// How long Swarm may take to assign a task to an active node that has room for it.
const ASSIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// The next step in a window.
#[derive(Debug)]
pub enum Action<'w> {
    /// Swarm must act first.
    Wait,
    /// Only the nodes with these ids are to be active.
    Activate(BTreeSet<&'w str>),
    /// These updates are to be applied while all nodes are paused.
    Update(Vec<Update<'w>>),
    /// All nodes may be active again.
    Close,
}

/// The timers of one window. All other state is in Swarm.
#[derive(Default)]
pub struct Planner {
    first_turn: Option<Duration>,
    /// When Swarm had last acted on all updates.
    last_in_sync: Duration,
    /// By a task's id: since when it could have got a node, and since when it has been waiting at all.
    offered: BTreeMap<String, (Duration, Duration)>,
}

impl Planner {
    /// Decides at the time `now` since the window's start.
    pub fn next<'w>(
        &mut self,
        all: &'w [Workload],
        nodes: &'w [Node],
        now: Duration,
    ) -> Result<Action<'w>> {
        let mut all = Vec::from_iter(
            all.iter()
                .filter_map(|workload| Steering::of(workload, nodes)),
        );
        all.sort_by_key(|service| !service.workload.has_local_mounts());
        if !all.iter().any(Steering::is_swarm_behind) {
            self.last_in_sync = now;
        } else if now - self.last_in_sync < UPDATE_TIMEOUT {
            return Ok(Action::Wait);
        }
        if let Some(action) = self.complete_turn(&all, nodes, now)? {
            return Ok(action);
        }
        let (mut updates, mut due) = (Vec::new(), Vec::new());
        for service in &all {
            match service.need()? {
                Need::Update(update) if update.parks() => updates.push(update),
                Need::Turn => due.push(service),
                Need::Nothing | Need::Wait | Need::Update(_) => {}
            }
        }
        if let Some(first) = due.first()
            && now - *self.first_turn.get_or_insert(now) <= TURNS_PERIOD
        {
            // Swarm assigns all new tasks at once, so they must belong on the same node.
            match first.common_home() {
                Some(home) => due.retain(|service| service.common_home() == Some(home)),
                None => due.truncate(1),
            }
            for service in due {
                updates.push(service.turn()?);
            }
        }
        Ok(if updates.is_empty() {
            Action::Close
        } else {
            Action::Update(updates)
        })
    }

    /// Returns `None` once no task would go to a wrong node if all were active.
    fn complete_turn<'w>(
        &mut self,
        all: &[Steering<'w, 'w>],
        nodes: &'w [Node],
        now: Duration,
    ) -> Result<Option<Action<'w>>> {
        let (mut action, mut withdrawals) = (None, Vec::new());
        for service in all
            .iter()
            .filter(|service| service.draft.saved.remaining.is_some())
        {
            let (workload, stranded) = (service.workload, &service.draft.saved.stranded);
            let Some(task) = workload
                .unplaced_tasks()
                .find(|task| !stranded.contains(&task.id))
            else {
                continue;
            };
            let targets = targets(service, task, nodes);
            let (since, first_seen) = self.offered.entry(task.id.clone()).or_insert((now, now));
            // The previous task holds its ports and reservations until it has ended.
            let mut stopping = workload
                .live_tasks()
                .filter(|other| other.is_stopping() && other.slot == task.slot);
            if stopping.any(|other| now - *first_seen < other.grace_period()) {
                *since = now;
            }
            if now - *since > ASSIGN_TIMEOUT {
                // Either update keeps Swarm from scheduling the task.
                withdrawals.push(match service.waiting[..] {
                    [] => service.draft.clone().park(workload)?,
                    _ => service.turn()?,
                });
            } else if task.status.err.is_empty() && !stranded.is_empty() {
                // The scheduler drops the stranded tasks in the pass in which it first rejects this one.
                action.get_or_insert(Action::Wait);
            } else {
                action.get_or_insert(Action::Activate(targets));
            }
        }
        Ok(if withdrawals.is_empty() {
            action
        } else {
            Some(Action::Update(withdrawals))
        })
    }
}

/// The nodes to which a task may go.
fn targets<'w>(
    service: &Steering<'w, 'w>,
    task: &ServiceTask,
    nodes: &'w [Node],
) -> BTreeSet<&'w str> {
    let has_data =
        service.workload.has_local_mounts() && service.draft.saved.homes.contains_key(&task.slot);
    let home = service.home(task);
    if home.is_some() || has_data {
        return home.into_iter().collect();
    }
    // It must not take the place of a task that has a home.
    let reserved = Vec::from_iter(
        service
            .waiting
            .iter()
            .filter_map(|other| service.home(other)),
    );
    let is_free = |id: &&str| !(service.workload.needs_room() && reserved.contains(id));
    nodes.iter().map(|node| &*node.id).filter(is_free).collect()
}
