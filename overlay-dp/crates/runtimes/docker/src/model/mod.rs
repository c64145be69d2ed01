//! Decides what to do about Docker's containers and Swarm, without I/O, locks or a clock.
//!
//! Inputs only update what is known, and schedule [jobs](Job). A job's work is derived from what is known
//! when it starts, so repeated, late or reordered inputs do no harm. A periodic sweep makes up for lost ones.
//!
//! | module | decides about |
//! |---|---|
//! | `endpoints` | the lifecycle, up to a port that enforces its container's policies |
//! | `bridge` | a container's address on Docker's gateway bridge |
//! | `readiness` | what to announce for one of Swarm's tasks |
//! | `tasks` | when to read and announce these tasks |
//! | `leftovers` | what Docker no longer has |
//! | `swarm` | when to reconcile Swarm's plugin, networks and services |

mod bridge;
mod endpoints;
mod jobs;
mod leftovers;
mod problem;
mod readiness;
#[cfg(test)]
mod simulation;
mod swarm;
mod tasks;
mod types;

use overlay_api::findings::{Code, Finding};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

pub use bridge::GatewayBridge;
use endpoints::Endpoint;
use jobs::Jobs;
use swarm::SwarmSchedule;
use tasks::TaskWatch;
pub use types::*;

pub(crate) use problem::swarm_finding;

/// How often everything is compared with Docker's lists.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
/// How long something may go wrong before it is reported.
const REPORT_AFTER: Duration = Duration::from_secs(20);

/// What is known about Docker, and what remains to be done.
#[derive(Default)]
pub struct Model {
    endpoints: BTreeMap<String, Endpoint>,
    /// The recorded objects that are missing from Docker, and since when.
    missing: BTreeMap<Leftover, Instant>,
    cluster: ClusterView,
    is_connected: bool,
    tasks: TaskWatch,
    swarm: SwarmSchedule,
    jobs: Jobs,
    replies: VecDeque<Action>,
}

impl Model {
    /// Takes an input. Call [`Model::poll_action`] afterwards.
    pub fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Created(id, attachment) => {
                self.endpoints
                    .entry(id)
                    .or_insert(Endpoint::new(attachment, now));
            }
            Input::Restored {
                endpoint,
                is_bridged,
                port,
            } => self.on_restored(&endpoint, is_bridged, port, now),
            Input::Join {
                endpoint,
                is_bridged,
            } => self.on_join(&endpoint, is_bridged, now),
            Input::Left(id) => self.leave(&id, "Docker has stopped the container", now),
            Input::Deleted(id) => {
                self.leave(&id, "Docker has deleted the endpoint", now);
                self.endpoints.remove(&id);
                self.missing.remove(&Leftover::Endpoint(id));
            }
            Input::Connected(is_connected) => self.on_connected(is_connected, now),
            Input::ApiClosed => self.on_api_closed(now),
            Input::ContainerChanged(id) => self.on_container_changed(&id, now),
            Input::ContainerUnhealthy(id) => self.on_unhealthy(&id, now),
            Input::ServiceChanged(name) => self.swarm.on_service_changed(name, &mut self.jobs, now),
            Input::SwarmChanged => self.swarm.on_changed(&mut self.jobs, now),
            Input::NodeUpdated => self.swarm.on_node_updated(&mut self.jobs, now),
            Input::TasksChanged => self.on_tasks_changed(now),
            Input::Cluster(view) => {
                let before = std::mem::replace(&mut self.cluster, view);
                self.swarm
                    .on_cluster(&before, &self.cluster, &mut self.jobs, now);
                if before.everywhere != self.cluster.everywhere {
                    self.jobs.schedule(Job::Everywhere, now);
                }
                if before != self.cluster {
                    self.advance_where(|endpoint| endpoint.attachment.is_swarm, now);
                }
            }
            Input::SwarmCommitted => self.swarm.on_committed(now),
            Input::ManagerLost => self.swarm.on_manager_lost(now),
            Input::Done(job, result) => {
                let started = self.jobs.finish(&job, result.as_ref().err(), now);
                match result {
                    Ok(outcome) => self.on_outcome(job, outcome, started, now),
                    Err(error) => self.on_error(&job, &error, started, now),
                }
            }
        }
    }

    /// Returns the next thing to do now.
    pub fn poll_action(&mut self, now: Instant) -> Option<Action> {
        loop {
            if let Some(reply) = self.replies.pop_front() {
                return Some(reply);
            }
            let job = self.jobs.start(now)?;
            if let Some(end) = self.swarm.delay_of(&job, now) {
                self.jobs.postpone(job, end);
                continue;
            }
            match self.work_for(&job, now) {
                Some(work) => return Some(Action::Run(job, work)),
                None => self.jobs.finish(&job, None, now),
            };
        }
    }

    /// When to call [`Model::poll_action`] again, if no input comes before.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.jobs.next_due()
    }

    /// Whether Docker's event stream is open.
    pub fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Whether Docker was in a swarm when it was last asked.
    pub fn is_swarm_member(&self) -> bool {
        self.swarm.is_member
    }

    /// Whether Docker is connected, and was a manager of a swarm when it was last asked.
    pub fn is_swarm_manager(&self) -> bool {
        self.swarm.is_manager
    }

    /// What is wrong, including the jobs that keep failing.
    pub fn problems(&self, now: Instant) -> Vec<Finding> {
        let failures = self.jobs.failures().iter();
        let failures = failures.filter_map(|(job, failure)| match job {
            Job::Plugin => Some(swarm_finding(Code::PluginFailed, failure.error.clone())),
            Job::ReadTasks if now >= failure.since + REPORT_AFTER => Some(swarm_finding(Code::TasksUnreadable, format!(
                "{}, so updates lose requests, and new ports may lead to old tasks: give the agent the \
                 host's process namespace and dockerd's own socket, or upgrade overlay-dp",
                failure.error
            ))),
            _ => (now >= failure.since + REPORT_AFTER).then(|| {
                swarm_finding(Code::DockerRequest, format!("{} (the agent keeps trying)", failure.error))
            }),
        });
        let all = self.swarm.problems().cloned().chain(failures);
        all.chain(self.task_problems(now)).collect()
    }

    fn on_connected(&mut self, is_connected: bool, now: Instant) {
        self.is_connected = is_connected;
        self.swarm.on_connected(&mut self.jobs, now);
        self.expect_response(now);
        // Events may have been lost in between.
        let inspections = self.endpoints.keys().cloned().map(Job::Inspect);
        for job in inspections.chain([Job::Sweep, Job::Revive, Job::Ping]) {
            self.jobs.schedule(job, now);
        }
    }

    /// The work of a job that is due. `None` if there is nothing to do for the executor.
    fn work_for(&mut self, job: &Job, now: Instant) -> Option<Work> {
        match job {
            Job::Identify(id) => self.identify_work(id),
            Job::Port(id) => self.port_work(id, now),
            Job::Announce => self.announce_work(now),
            Job::Withdraw(id) => {
                self.update_readiness(id, now);
                None
            }
            Job::Release(leftover) => Some(Work::Release(leftover.clone())),
            Job::JoinTimeout(id) => {
                self.on_join_timeout(id, now);
                None
            }
            Job::SilenceTimeout => {
                self.on_silence(now);
                None
            }
            // The remaining jobs need Docker's API, and start again with the next connection.
            _ if !self.is_connected => None,
            Job::Inspect(id) => self.inspect_work(id),
            Job::ListEndpoints(network) => Some(Work::ListEndpoints(network.clone())),
            Job::ListBridge => Some(Work::ListBridge),
            Job::ReadTasks => self.read_tasks_work(now),
            Job::Ping => {
                self.expect_response(now);
                Some(Work::Ping)
            }
            Job::Sweep => {
                self.jobs.schedule(Job::Sweep, now + SWEEP_INTERVAL);
                self.jobs.schedule(Job::Everywhere, now);
                self.jobs.schedule(Job::Republish, now);
                self.sweep_endpoints(now);
                self.jobs.schedule(Job::ReadTasks, now);
                Some(Work::Sweep)
            }
            Job::Republish => Some(Work::Republish),
            Job::KillStranded(container) => Some(Work::KillStranded(container.clone())),
            Job::Revive => Some(Work::Revive),
            Job::Everywhere => Some(Work::Everywhere),
            Job::Swarm | Job::Plugin | Job::Nodes | Job::Services => {
                self.swarm.work_for(job, &mut self.jobs, now)
            }
        }
    }

    fn on_outcome(&mut self, job: Job, outcome: Outcome, started: Instant, now: Instant) {
        match (job, outcome) {
            (Job::Port(id), _) if !self.endpoints.contains_key(&id) => {
                // The deletion has overtaken the port's creation.
                self.jobs
                    .schedule(Job::Release(Leftover::Endpoint(id)), now);
            }
            (Job::Identify(id) | Job::Inspect(id) | Job::Port(id), outcome) => {
                self.on_endpoint_outcome(&id, outcome, started, now)
            }
            (Job::ListEndpoints(network), Outcome::Endpoints(listed)) => {
                self.on_endpoints(network, listed, started, now)
            }
            (_, Outcome::Tasks(tasks)) => self.on_tasks(&tasks, started, now),
            (Job::Ping, _) => self.on_response(started, now),
            (_, Outcome::Bridge(bridge)) => self.on_bridge(&bridge, started, now),
            (_, Outcome::Unsettled(names)) => self.swarm.on_unsettled(names, &mut self.jobs, now),
            (_, Outcome::Nodes(problems)) => self.swarm.node_problems = problems,
            (_, Outcome::Announced(tasks)) => self.on_announced(tasks, now),
            (_, Outcome::Swept { networks, unused }) => self.on_swept(networks, unused, now),
            (
                _,
                Outcome::Swarm {
                    is_member,
                    is_manager,
                    problems,
                },
            ) => {
                self.swarm
                    .on_role(is_member, is_manager, problems, &mut self.jobs, now);
            }
            _ => {}
        }
    }

    fn on_error(&mut self, job: &Job, error: &str, started: Instant, now: Instant) {
        match job {
            Job::Port(id) => self.on_port_error(id, error, started, now),
            Job::ReadTasks => self.on_tasks_error(now),
            Job::Services => self.swarm.copy_all_next(),
            _ => {}
        }
    }
}
