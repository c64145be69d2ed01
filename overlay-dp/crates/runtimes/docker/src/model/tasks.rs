//! Decides when Swarm's tasks are read and announced.
//!
//! Swarm withdraws a task two seconds before it stops it, without an event. So the tasks are read after each write to
//! the file in which Docker keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_agent::SwarmTask;
use overlay_api::findings::{Code, Finding};

use super::endpoints::{Endpoint, State};
use super::readiness::{self, Assignment, HANDOVER};
use super::{Job, Model, REPORT_AFTER, Work};
use crate::client::worker::AssignedTask;
use crate::model::swarm_finding;

/// When the file is read once more after a write. The commit may have followed with the same modification time.
const REREAD_DELAY: Duration = Duration::from_millis(200);
/// How often Docker is checked while it has tasks. They outlive a daemon that crashes or hangs.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long tasks stay ready without a response, and how long new ones wait for an unreadable file. Swarm takes longer
/// to replace them.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// What is known about all tasks of this node.
#[derive(Default)]
pub struct TaskWatch {
    /// The end of the last [`REREAD_DELAY`].
    reread_at: Option<Instant>,
    /// Whether Docker has stopped responding.
    is_silent: bool,
    /// When Docker has last closed its API.
    closed: Option<Instant>,
}

fn task_id(endpoint: &Endpoint) -> Option<&String> {
    endpoint
        .service()
        .and(endpoint.container.as_ref()?.task_id.as_ref())
}

impl Model {
    /// The ready tasks' VIPs, each with its network and the name of its service.
    pub fn vips(&self) -> impl Iterator<Item = (&String, &String, IpAddr)> {
        self.endpoints
            .values()
            .filter_map(|endpoint| match endpoint.task.announced {
                Some(SwarmTask::Ready { vip, .. }) => {
                    Some((&endpoint.attachment.network, endpoint.service()?, vip?))
                }
                _ => None,
            })
    }

    /// Whether other hosts have last been told that one of this node's tasks is ready.
    pub fn has_ready_tasks(&self) -> bool {
        let mut tasks = self
            .endpoints
            .values()
            .flat_map(|endpoint| &endpoint.task.announced);
        tasks.any(SwarmTask::is_ready)
    }

    /// Applies [`readiness::decide`].
    pub(super) fn update_readiness(&mut self, id: &str, now: Instant) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            return;
        };
        let task = &mut endpoint.task;
        let is_leaving = task.announced.is_some() && task.is_out_of_service();
        task.handover_end = is_leaving.then(|| task.handover_end.unwrap_or(now + HANDOVER));
        if let Some(end) = task.handover_end.filter(|end| now < *end) {
            self.jobs.schedule(Job::Withdraw(id.to_owned()), end);
        }
        let (state, wanted) = readiness::decide(endpoint, &self.cluster, self.tasks.is_silent, now);
        endpoint.state = state;
        if wanted != endpoint.task.announced {
            self.jobs.schedule(Job::Announce, now);
        }
    }

    pub(super) fn announce_work(&self, now: Instant) -> Option<Work> {
        let changes = self.endpoints.iter().filter_map(|(id, endpoint)| {
            let wanted = readiness::decide(endpoint, &self.cluster, self.tasks.is_silent, now).1?;
            (endpoint.task.announced.as_ref() != Some(&wanted)).then(|| (id.clone(), wanted))
        });
        let mut changes: Vec<_> = changes.collect();
        // A service must not be without tasks between a withdrawal and its replacement.
        changes.sort_by_key(|(_, wanted)| !wanted.is_ready());
        (!changes.is_empty()).then_some(Work::Announce(changes))
    }

    pub(super) fn on_announced(&mut self, tasks: Vec<(String, SwarmTask)>, now: Instant) {
        for (id, announced) in tasks {
            if let Some(endpoint) = self.endpoints.get_mut(&id) {
                endpoint.task.announced = Some(announced);
                self.advance(&id, now);
            }
        }
        self.jobs.schedule(Job::Ping, now + PING_INTERVAL);
    }

    /// Takes the health of a container that has just been read.
    pub(super) fn on_inspected(&mut self, id: &str, now: Instant) {
        let Some(endpoint) = self.endpoints.get_mut(id) else {
            return;
        };
        endpoint.task.is_healthy = Some(
            endpoint
                .running()
                .is_some_and(|running| !running.is_unhealthy),
        );
        if task_id(endpoint).is_some() && endpoint.task.assignment.is_none() {
            self.jobs.schedule(Job::ReadTasks, now);
        }
    }

    pub(super) fn on_unhealthy(&mut self, container: &str, now: Instant) {
        let is_affected = |endpoint: &Endpoint| endpoint.container_id.as_deref() == Some(container);
        for endpoint in self.endpoints.values_mut() {
            endpoint.task.has_failed |= is_affected(endpoint);
        }
        self.advance_where(is_affected, now);
    }

    pub(super) fn on_tasks_changed(&mut self, now: Instant) {
        self.tasks.reread_at = Some(now + REREAD_DELAY);
        self.jobs.schedule(Job::ReadTasks, now);
    }

    pub(super) fn read_tasks_work(&mut self, now: Instant) -> Option<Work> {
        if let Some(due) = self.tasks.reread_at.filter(|due| now < *due) {
            self.jobs.schedule(Job::ReadTasks, due);
        }
        let ids = BTreeSet::from_iter(self.endpoints.values().filter_map(task_id).cloned());
        (!ids.is_empty()).then_some(Work::ReadTasks(ids))
    }

    pub(super) fn on_tasks(
        &mut self,
        tasks: &BTreeMap<String, Option<AssignedTask>>,
        started: Instant,
        now: Instant,
    ) {
        self.assign(now, |endpoint| {
            let task = tasks
                .get(task_id(endpoint)?)
                .filter(|_| endpoint.since <= started)?;
            Some(Assignment::new(task.as_ref(), &endpoint.attachment))
        });
    }

    /// Lets new tasks do without the file if the failure lasts. The others keep what has been read.
    pub(super) fn on_tasks_error(&mut self, now: Instant) {
        let failure = self.jobs.failures().get(&Job::ReadTasks);
        if failure.is_some_and(|failure| now >= failure.since + SILENCE_TIMEOUT) {
            self.assign(now, |endpoint| {
                (task_id(endpoint).is_some() && endpoint.task.assignment.is_none())
                    .then_some(Assignment::Unreadable)
            });
        }
    }

    fn assign(&mut self, now: Instant, assignment_of: impl Fn(&Endpoint) -> Option<Assignment>) {
        let mut changed = Vec::new();
        for (id, endpoint) in &mut self.endpoints {
            let assignment = assignment_of(endpoint);
            if assignment.is_some() && assignment != endpoint.task.assignment {
                endpoint.task.assignment = assignment;
                changed.push(id.clone());
            }
        }
        for id in changed {
            self.update_readiness(&id, now);
        }
    }

    /// Schedules all tasks to drain unless Docker responds in time.
    pub(super) fn expect_response(&mut self, now: Instant) {
        self.jobs
            .schedule(Job::SilenceTimeout, now + SILENCE_TIMEOUT);
    }

    pub(super) fn on_response(&mut self, started: Instant, now: Instant) {
        // A daemon that shuts down still completes the requests that it has begun.
        if !self.is_connected || self.tasks.closed.is_some_and(|closed| started < closed) {
            return;
        }
        self.jobs.cancel(&Job::SilenceTimeout);
        if std::mem::take(&mut self.tasks.is_silent) {
            for id in self.ids_where(|endpoint| endpoint.attachment.is_swarm) {
                self.jobs.schedule(Job::Inspect(id), now);
            }
        }
        if self
            .endpoints
            .values()
            .any(|endpoint| endpoint.task.announced.is_some())
        {
            self.jobs.schedule(Job::Ping, now + PING_INTERVAL);
        }
    }

    /// Drains all tasks at once. They come back if Docker responds after all.
    pub(super) fn on_api_closed(&mut self, now: Instant) {
        self.tasks.closed = Some(now);
        self.on_silence(now);
        self.jobs.schedule(Job::Ping, now);
    }

    pub(super) fn on_silence(&mut self, now: Instant) {
        self.tasks.is_silent = true;
        for endpoint in self.endpoints.values_mut() {
            endpoint.task.is_healthy.take_if(|is_healthy| *is_healthy);
        }
        self.advance_where(|endpoint| endpoint.attachment.is_swarm, now);
    }

    pub(super) fn task_problems(&self, now: Instant) -> impl Iterator<Item = Finding> {
        self.endpoints.values().filter_map(move |endpoint| {
            let service = endpoint.running().and(endpoint.service())?;
            (endpoint.state == State::Joined && now >= endpoint.since + REPORT_AFTER).then(|| {
                swarm_finding(Code::TaskBlocked, format!(
                    "a task of '{service}' is blocked until its service's labels reach this node: \
                     start overlay-dp on a manager of the swarm"
                ))
            })
        })
    }
}
