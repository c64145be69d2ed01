//! Decides what a service needs until each of its tasks runs in its home, with the service's own spec.
//!
//! After its last turn, a service with data is *parked*. The successor of a task that fails is then a placeholder, which
//! gets another turn, instead of any node.

mod commands;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use overlay_docker_api::{Node, ServiceTask, TaskState};

use super::saved::{Draft, Hold, Pace, Revision, is_placeholder};
use super::{Update, Workload};
pub use commands::{steer, unpark};

/// How often failed tasks get another turn at once. A crash loop must not pause nodes all the time, so then a
/// constraint takes over, or if the service has several homes, the turns are spaced.
pub(super) const MAX_RETRIES: u32 = 3;
/// Each further turn waits this much longer than the previous one.
const BACKOFF_STEP: Duration = Duration::from_secs(15);
/// The longest time between two such turns.
const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// How long Swarm may take to act on an update.
pub(super) const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// What a service with homes needs next.
#[derive(Debug)]
pub(super) enum Need<'w> {
    /// Nothing: its tasks run in their homes, or are left to Swarm.
    Nothing,
    /// Its tasks must start or end first.
    Wait,
    /// An update for which no node is paused.
    Update(Update<'w>),
    /// A turn, in a [window](super::window).
    Turn,
}

/// A running service whose tasks have homes.
pub(super) struct Steering<'w, 'n> {
    pub workload: &'w Workload,
    pub draft: Draft,
    nodes: &'n [Node],
    /// The latest task of each slot that needs a turn.
    pub waiting: Vec<&'w ServiceTask>,
}

impl<'w, 'n> Steering<'w, 'n> {
    pub fn of(workload: &'w Workload, nodes: &'n [Node]) -> Option<Self> {
        let draft = Draft::of(workload.spec())?;
        let (saved, revision) = (&draft.saved, Revision::of(&draft.spec.task_template));
        if saved.homes.is_empty() || saved.stopped.is_some() || saved.finished.is_some() {
            return None;
        }
        let latest = workload.slots().map(|slot| slot[0]);
        let waiting = latest
            .filter(|task| is_placeholder(&task.spec) || Revision::of(&task.spec) != revision);
        let waiting = waiting.collect();
        Some(Self {
            workload,
            draft,
            nodes,
            waiting,
        })
    }

    pub fn need(&self) -> Result<Need<'w>> {
        let (workload, saved) = (self.workload, &self.draft.saved);
        if self.is_swarm_behind() && workload.age() < UPDATE_TIMEOUT
            || workload.has_overlapping_tasks()
        {
            return Ok(Need::Wait);
        }
        if !saved.constraints.is_empty() && saved.next.is_none() {
            return self.untie();
        }
        let strays = self.strays();
        if !strays.is_empty() {
            return self.evict(self.draft.clone(), &strays);
        }
        if self.waiting.is_empty() && saved.next.is_none() {
            return self.guard();
        }
        if !self.is_turn_due() {
            return Ok(Need::Wait);
        }
        let is_hopeless =
            !self.waiting.is_empty() && self.waiting.iter().all(|task| self.home(task).is_none());
        let is_stuck = is_hopeless && !self.is_rolling();
        if is_stuck || self.is_retry() && saved.retries >= MAX_RETRIES {
            if !self.must_stay_parked() {
                return self.give_up().map(Need::Update);
            }
            if !saved.hold.is_parked && !self.is_rolling() || saved.next.is_some() {
                // The placeholders must leave the previous network.
                let mut draft = self.draft.clone();
                (draft.saved.hold, draft.saved.next) = (Hold::default(), None);
                return draft.park(workload).map(Need::Update);
            }
            if is_stuck
                || workload.age()
                    < MAX_BACKOFF.min(BACKOFF_STEP * (saved.retries + 1 - MAX_RETRIES))
            {
                return Ok(Need::Wait);
            }
        }
        if super::data::is_pinned(&self.draft.spec, &saved.homes, self.nodes) {
            return self.turn().map(Need::Update);
        }
        Ok(Need::Turn)
    }

    /// Whether Swarm has yet to create the tasks for our last update.
    pub fn is_swarm_behind(&self) -> bool {
        let (workload, saved) = (self.workload, &self.draft.saved);
        let is_evicted =
            |task: &ServiceTask| saved.hold.constraints.contains(&exclusion(&task.node_id));
        saved
            .remaining
            .is_some_and(|remaining| self.waiting.len() > remaining)
            || saved.hold.is_parked && workload.unplaced_tasks().next().is_some()
            || workload.current_tasks().any(is_evicted)
    }

    /// The node of a task's slot, if it can take the task.
    pub fn home(&self, task: &ServiceTask) -> Option<&'n str> {
        let id = self.draft.saved.homes.get(&task.slot)?;
        let node = self
            .nodes
            .iter()
            .find(|node| node.id == *id && node.is_active && node.is_ready)?;
        Some(&node.id)
    }

    /// The home of all waiting slots, if one turn can replace them together.
    pub fn common_home(&self) -> Option<&'n str> {
        let home = self.home(self.waiting.first()?)?;
        let is_common = self
            .waiting
            .iter()
            .all(|task| self.home(task) == Some(home));
        (is_common && (self.waiting.len() == 1 || !self.is_rolling())).then_some(home)
    }

    /// The update that has Swarm replace the task of one waiting slot, or of all if they have the same home.
    pub fn turn(&self) -> Result<Update<'w>> {
        let mut draft = self.draft.clone();
        let saved = &mut draft.saved;
        let remaining = match self.common_home() {
            Some(_) => 0,
            None => self.waiting.len().saturating_sub(1),
        };
        saved.constraints.clear();
        saved.retries += u32::from(self.is_retry());
        saved.pace = if remaining == 0 { Pace::All } else { Pace::One };
        saved.stranded = self
            .workload
            .unplaced_tasks()
            .map(|task| task.id.clone())
            .collect();
        (saved.hold, saved.next, saved.remaining) = (Hold::default(), None, Some(remaining));
        draft.into_update(self.workload)
    }

    /// Whether only a turn can bring a waiting slot to its data. No constraint tells one slot from another.
    pub fn must_stay_parked(&self) -> bool {
        self.draft.tie().is_empty()
            && self.workload.data_mounts().next().is_some()
            && self.awaited_homes().next().is_some()
    }

    /// The homes of the waiting slots, unless they have left the swarm.
    fn awaited_homes(&self) -> impl Iterator<Item = &'n Node> {
        let homes = &self.draft.saved.homes;
        self.nodes.iter().filter(|node| {
            self.waiting
                .iter()
                .any(|task| homes.get(&task.slot) == Some(&node.id))
        })
    }

    /// The new tasks that Swarm has sent away from their data. A service can't be parked between two turns, so a
    /// failed task or a new leader may cause that.
    fn strays(&self) -> Vec<&'w ServiceTask> {
        let (workload, saved) = (self.workload, &self.draft.saved);
        if !self.has_had_turn() || saved.next.is_some() || workload.data_mounts().next().is_none() {
            return Vec::new();
        }
        let is_stray = |task: &&ServiceTask| {
            !task.node_id.is_empty()
                && self.home(task).is_some_and(|home| home != task.node_id)
                && self.waiting.iter().all(|other| other.id != task.id)
        };
        workload.current_tasks().filter(is_stray).collect()
    }

    fn has_had_turn(&self) -> bool {
        self.draft.saved.remaining.is_some() || self.draft.saved.hold.is_parked
    }

    /// Whether tasks that wait for their turn are still serving.
    fn is_rolling(&self) -> bool {
        self.waiting
            .iter()
            .any(|task| task.is_running() && !task.is_stopping())
    }

    /// Whether the waiting slots have had a turn with this revision before.
    fn is_retry(&self) -> bool {
        let saved = &self.draft.saved;
        saved.next.is_none()
            && saved
                .remaining
                .is_none_or(|remaining| self.waiting.len() > remaining)
    }

    /// Observes the delays of the service's update settings and restart policy.
    fn is_turn_due(&self) -> bool {
        let workload = self.workload;
        let is_stopping = workload.live_tasks().any(|task| task.is_stopping());
        if self.is_rolling() {
            let config = self.draft.spec.update_config.clone().unwrap_or_default();
            let mut replaced = workload.current_tasks().filter(|task| {
                !self.draft.saved.stranded.contains(&task.id)
                    && self.waiting.iter().all(|other| other.id != task.id)
            });
            // A task must not stop while its node takes no successor.
            let homes = &self.draft.saved.homes;
            let mut serving = self
                .waiting
                .iter()
                .filter(|task| task.is_running() && homes.get(&task.slot) == Some(&task.node_id));
            return !is_stopping
                && serving.all(|task| self.home(task).is_some())
                && replaced.all(|task| workload.has_run_for(task, config.delay()));
        }
        let is_delayed = self
            .waiting
            .iter()
            .any(|task| task.desired_state == TaskState::Ready);
        !(self.is_retry() && (is_stopping || is_delayed))
    }

    /// Keeps the tasks in their homes once all have had their turn.
    fn guard(&self) -> Result<Need<'w>> {
        let (workload, saved) = (self.workload, &self.draft.saved);
        if !self.has_had_turn() {
            return Ok(Need::Nothing);
        }
        let mut unplaced = workload.unplaced_tasks().peekable();
        if unplaced.peek().is_some() {
            if saved.hold.is_parked || unplaced.any(|task| task.status.err.is_empty()) {
                return Ok(Need::Wait);
            }
            return self.draft.clone().park(workload).map(Need::Update);
        }
        if !(workload.has_local_mounts() || workload.has_limited_restarts()) {
            return Ok(Need::Nothing);
        }
        if !saved.hold.is_parked {
            return self.draft.clone().park(workload).map(Need::Update);
        }
        Ok(if self.is_stable() {
            Need::Nothing
        } else {
            Need::Wait
        })
    }

    /// Whether all tasks have outlasted the time for which Swarm would watch them after an update.
    fn is_stable(&self) -> bool {
        let config = self.draft.spec.update_config.clone().unwrap_or_default();
        let mut tasks = self.workload.current_tasks();
        tasks.all(|task| self.workload.has_run_for(task, config.monitor()))
    }

    /// Leaves the waiting slots to Swarm, on the node with the service's data if there is only one.
    fn give_up(&self) -> Result<Update<'w>> {
        let mut draft = self.draft.clone();
        let has_home = self.waiting.is_empty() || self.awaited_homes().next().is_some();
        draft.saved.constraints = draft.tie();
        if !has_home || !self.workload.has_local_mounts() || draft.saved.constraints.is_empty() {
            (draft.saved.constraints, draft.saved.homes) = Default::default();
        }
        let saved = &mut draft.saved;
        (saved.hold, saved.pace, saved.next, saved.remaining) =
            (Hold::default(), Pace::All, None, None);
        draft.into_update(self.workload)
    }

    /// Once tied tasks run, replaces them one more time, because our constraints are in their specs.
    fn untie(&self) -> Result<Need<'w>> {
        let mut draft = self.draft.clone();
        let own = draft.spec.task_template.constraints();
        let tied = Vec::from_iter(
            self.workload
                .current_tasks()
                .filter(|task| task.spec.constraints() != own),
        );
        if draft.saved.was_untied || tied.iter().all(|task| self.home(task).is_none()) {
            return Ok(Need::Nothing);
        }
        if !self.is_stable() {
            return Ok(Need::Wait);
        }
        draft.saved.constraints.clear();
        (draft.saved.retries, draft.saved.was_untied) = (0, true);
        self.evict(draft, &tied)
    }

    /// Replaces the service's tasks on the nodes of these tasks with placeholders.
    fn evict(&self, mut draft: Draft, tasks: &[&ServiceTask]) -> Result<Need<'w>> {
        draft.saved.hold.constraints = tasks.iter().map(|task| exclusion(&task.node_id)).collect();
        draft.park(self.workload).map(Need::Update)
    }
}

impl Draft {
    /// The update after which no task gets a node. Those that wait for one become placeholders.
    pub(super) fn park(mut self, workload: &Workload) -> Result<Update<'_>> {
        let saved = &mut self.saved;
        (saved.hold.is_parked, saved.pace, saved.remaining) = (true, Pace::All, None);
        self.into_update(workload)
    }

    /// The constraint for the service's home, unless it has several. Earlier releases have recorded their own.
    pub(super) fn tie(&self) -> Vec<String> {
        match Vec::from_iter(BTreeSet::from_iter(self.saved.homes.values()))[..] {
            [] => self.saved.constraints.clone(),
            [only] => vec![format!("node.id=={only}")],
            _ => Vec::new(),
        }
    }
}

fn exclusion(node: &str) -> String {
    format!("node.id!={node}")
}
