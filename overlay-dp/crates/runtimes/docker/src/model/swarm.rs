//! Decides when Swarm's plugin, networks and services are reconciled.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use overlay_api::findings::Finding;
use overlay_core::backoff::Backoff;

use super::jobs::Jobs;
use super::{ClusterView, Job, Work};

/// The delays between reconciliations, starting over with each event. Docker reports some changes
/// before they are complete.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
/// How often a manager copies all services, in case it has missed an event.
const COPY_INTERVAL: Duration = Duration::from_secs(60);
/// How often it compares nodes and hosts without an event.
const NODES_INTERVAL: Duration = Duration::from_secs(10);
/// How often it copies a service that may change without an event.
const UNSETTLED_INTERVAL: Duration = Duration::from_secs(2);
/// How long Swarm gets no requests about nodes and networks after a node's update. A request that reaches a demoted
/// leader during its handover hangs, and delays its return as a worker. Swarm may then replace all its tasks.
const HANDOVER_DELAY: Duration = Duration::from_secs(2);
/// How long Swarm gets no requests after the loss of a manager, unless an event shows that it has a leader. This is
/// Swarm's election timeout. dockerd sends requests to the leader over Raft's TCP connection, whose exponential backoff
/// begins with the first segment that is lost. The sooner that is, the longer the pause in which a former leader
/// returns, and the more likely it is that Swarm replaces that node's tasks.
const ELECTION_DELAY: Duration = Duration::from_secs(10);
/// How long the plugin stays after the node has left its swarm. Installers leave and create one in a row.
const REMOVAL_DELAY: Duration = Duration::from_secs(30);

/// This node's role in Swarm, and what has changed there.
#[derive(Default)]
pub struct SwarmSchedule {
    pub(super) is_member: bool,
    pub(super) is_manager: bool,
    /// Since when the node is known to be in no swarm.
    left: Option<Instant>,
    /// The end of the last [`HANDOVER_DELAY`].
    handover_until: Option<Instant>,
    /// The end of the last [`ELECTION_DELAY`].
    election_until: Option<Instant>,
    /// The number of reconciliations since the last event.
    rounds: u32,
    /// The names of the services that have changed since they were copied.
    changed: BTreeSet<String>,
    /// When to copy all services, unless that is due already.
    next_full_copy: Option<Instant>,
    problems: Vec<Finding>,
    /// The result of the last comparison of nodes and hosts.
    pub node_problems: Vec<Finding>,
}

impl SwarmSchedule {
    pub fn problems(&self) -> impl Iterator<Item = &Finding> {
        self.problems
            .iter()
            .chain(self.node_problems.iter().filter(|_| self.is_manager))
    }

    pub fn on_connected(&mut self, jobs: &mut Jobs, now: Instant) {
        self.problems.clear();
        (self.is_manager, self.election_until) = (false, None);
        self.on_changed(jobs, now);
    }

    pub fn on_manager_lost(&mut self, now: Instant) {
        if self.is_manager {
            begin_delay(&mut self.election_until, ELECTION_DELAY, now);
        }
    }

    pub fn on_committed(&mut self, now: Instant) {
        self.election_until = self.election_until.map(|end| end.min(now));
    }

    /// Until when a job must leave Swarm's leader alone, if at all.
    pub fn delay_of(&self, job: &Job, now: Instant) -> Option<Instant> {
        let end = match job {
            Job::Swarm | Job::Nodes => self.election_until.max(self.handover_until),
            Job::Services | Job::Sweep => self.election_until,
            _ => None,
        };
        end.filter(|end| now < *end)
    }

    pub fn on_changed(&mut self, jobs: &mut Jobs, now: Instant) {
        self.rounds = 0;
        jobs.schedule(Job::Swarm, now);
    }

    pub fn on_node_updated(&mut self, jobs: &mut Jobs, now: Instant) {
        begin_delay(&mut self.handover_until, HANDOVER_DELAY, now);
        self.on_changed(jobs, now);
    }

    pub fn on_service_changed(&mut self, name: String, jobs: &mut Jobs, now: Instant) {
        self.changed.insert(name);
        jobs.schedule(Job::Services, now);
    }

    pub fn on_unsettled(&mut self, names: BTreeSet<String>, jobs: &mut Jobs, now: Instant) {
        // Even without names, the next round looks for services whose tasks have finished.
        if self.is_manager || !names.is_empty() {
            jobs.schedule(Job::Services, now + UNSETTLED_INTERVAL);
        }
        self.changed.extend(names);
    }

    pub fn on_cluster(
        &mut self,
        before: &ClusterView,
        after: &ClusterView,
        jobs: &mut Jobs,
        now: Instant,
    ) {
        if self.is_member && before.networks != after.networks {
            self.on_changed(jobs, now);
        }
        if before.hosts != after.hosts {
            jobs.schedule(Job::Nodes, now);
        }
        if self.is_manager && before.with_copies != after.with_copies {
            self.copy_all_next();
            jobs.schedule(Job::Services, now);
        }
    }

    pub fn on_role(
        &mut self,
        is_member: bool,
        is_manager: bool,
        problems: Vec<Finding>,
        jobs: &mut Jobs,
        now: Instant,
    ) {
        if is_manager != self.is_manager {
            // A manager that has lost its leader may get no event when that one is back.
            self.rounds = 0;
            self.copy_all_next();
            jobs.schedule(Job::Services, now);
        }
        (self.is_member, self.is_manager, self.problems) = (is_member, is_manager, problems);
        self.left = (!is_member).then(|| self.left.unwrap_or(now));
        jobs.schedule(Job::Plugin, now);
        jobs.schedule(Job::Nodes, now);
        jobs.schedule(Job::Swarm, now + BACKOFF.nth_delay(self.rounds));
        self.rounds = self.rounds.saturating_add(1);
    }

    /// Makes the next job for the services copy all of them.
    pub fn copy_all_next(&mut self) {
        self.next_full_copy = None;
    }

    pub fn work_for(&mut self, job: &Job, jobs: &mut Jobs, now: Instant) -> Option<Work> {
        match job {
            Job::Plugin => match self.left.map(|left| left + REMOVAL_DELAY) {
                Some(due) if now < due => {
                    jobs.schedule(Job::Swarm, due);
                    None
                }
                due => Some(Work::Plugin {
                    is_wanted: due.is_none(),
                }),
            },
            Job::Nodes => self.is_manager.then(|| {
                jobs.schedule(Job::Nodes, now + NODES_INTERVAL);
                Work::Nodes
            }),
            Job::Services => {
                let later = self.next_full_copy.filter(|at| now < *at);
                let next = *self
                    .next_full_copy
                    .insert(later.unwrap_or(now + COPY_INTERVAL));
                if self.is_manager {
                    jobs.schedule(Job::Services, next);
                }
                Some(Work::Services(
                    later.and(Some(std::mem::take(&mut self.changed))),
                ))
            }
            _ => Some(Work::Swarm),
        }
    }
}

/// Begins a delay, unless the last one has ended less than its `length` ago. So a stream of causes leaves time for the jobs.
fn begin_delay(until: &mut Option<Instant>, length: Duration, now: Instant) {
    if until.is_none_or(|end| end + length <= now) {
        *until = Some(now + length);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_of_nodes_delay_requests_but_never_starve_them() {
        let (mut schedule, mut jobs, start) =
            (SwarmSchedule::default(), Jobs::default(), Instant::now());
        let served = (0..8).filter(|second| {
            let now = start + Duration::from_secs(*second);
            schedule.on_node_updated(&mut jobs, now);
            schedule.delay_of(&Job::Swarm, now).is_none()
        });
        assert_eq!(Vec::from_iter(served), [2, 3, 6, 7]);
    }

    #[test]
    fn a_lost_manager_delays_requests_until_swarm_may_have_a_leader() {
        let (mut schedule, lost) = (SwarmSchedule::default(), Instant::now());
        schedule.on_manager_lost(lost);
        assert_eq!(schedule.delay_of(&Job::Sweep, lost), None, "on a worker");

        schedule.is_manager = true;
        schedule.on_manager_lost(lost);
        for job in [Job::Swarm, Job::Nodes, Job::Services, Job::Sweep] {
            assert_eq!(schedule.delay_of(&job, lost), Some(lost + ELECTION_DELAY));
        }
        assert_eq!(schedule.delay_of(&Job::ReadTasks, lost), None);

        schedule.on_committed(lost);
        assert_eq!(schedule.delay_of(&Job::Nodes, lost), None);
    }

    #[test]
    fn a_flapping_manager_never_starves_requests() {
        let (mut schedule, start) = (SwarmSchedule::default(), Instant::now());
        schedule.is_manager = true;
        let served = (0..40).step_by(5).filter(|second| {
            let now = start + Duration::from_secs(*second);
            schedule.on_manager_lost(now);
            schedule.delay_of(&Job::Sweep, now).is_none()
        });
        assert_eq!(Vec::from_iter(served), [10, 15, 30, 35]);
    }
}
