//! Takes a group's steps in both swarms, and compares each state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::deployment::Deployment;
use super::plan::{Plan, Step, without};
use super::report::{Comparison, Differences, Report};
use super::spec::Operation;
use super::swarm::Swarm;
use super::tasks::{State, Task};
use super::{names, ports, stall};
use crate::docker::swarm::bed::EVENTUALLY;

const POLL_INTERVAL: Duration = Duration::from_millis(700);
/// How long the swarms may differ once they have the same tasks.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// The same while Docker's gossip has lost an update, which its synchronization repairs every 30 seconds.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(100);
/// The least time for which withdrawn tasks run on. Swarm signals them after two seconds.
const GRACEFUL_STOP: Duration = Duration::from_millis(2500);

/// Runs a plan, and removes its objects. It goes on after a difference, but not after an error.
pub fn run(plan: &Plan, ours: &Swarm, reference: &Swarm, report: &Mutex<Report>) {
    let started = Instant::now();
    let mut group = Group {
        ours: Deployment::new(ours, plan),
        reference: Deployment::new(reference, plan),
        report,
        steps: 0,
        reported: BTreeSet::new(),
    };
    if let Err(error) = group.take_steps(plan) {
        group.fail(&format!("{error:#}"), Vec::new());
    }
    if let Err(error) = group.ours.remove().and(group.reference.remove()) {
        group.fail(&format!("{error:#}"), Vec::new());
    }
    let (operations, seconds) = (
        plan.count_operations(group.steps),
        started.elapsed().as_secs(),
    );
    let mut report = report.lock();
    report.operations += operations;
    println!("seed {}: {operations} operations in {seconds} s", plan.seed);
}

/// The states of a step in which the swarms are compared.
#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The withdrawn tasks still run.
    Draining,
    /// They have ended, and all new tasks have started.
    Settled,
}

impl Phase {
    fn is_reached(self, step: &Step, deployment: &Deployment) -> bool {
        let [withdrawn, others] = [true, false].map(|is_withdrawn| {
            let labels = BTreeSet::from_iter(deployment.tasks.values().map(|task| task.label));
            (labels
                .iter()
                .filter(|label| (label.state == State::Withdrawn) == is_withdrawn))
            .map(|label| label.revision)
            .collect::<Vec<_>>()
        });
        let is_complete = others == step.tasks;
        match self {
            // After a minute, Swarm starts the waiting tasks anyway.
            Self::Draining => {
                withdrawn == step.withdrawn
                    && (is_complete || others == without(&step.tasks, &step.waiting))
            }
            Self::Settled => {
                withdrawn.is_empty() && is_complete && deployment.unfinished.len() == others.len()
            }
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Draining => "while withdrawn tasks run",
            Self::Settled => "at the step's end",
        })
    }
}

struct Group<'a> {
    ours: Deployment<'a>,
    reference: Deployment<'a>,
    report: &'a Mutex<Report>,
    /// The number of steps that have begun.
    steps: usize,
    /// The subjects that have differed since the last state. They aren't awaited or reported again.
    reported: BTreeSet<String>,
}

impl<'a> Group<'a> {
    fn take_steps(&mut self, plan: &'a Plan) -> Result<()> {
        self.ours.create_networks()?;
        self.reference.create_networks()?;
        for step in &plan.steps {
            self.steps += 1;
            for operation in &step.operations {
                self.reference.apply(operation)?;
                self.ours.apply(operation)?;
            }
            if !step.withdrawn.is_empty() {
                self.compare_phase(step, Phase::Draining)?;
                self.ours.kill_withdrawn();
                self.reference.kill_withdrawn();
            }
            self.compare_phase(step, Phase::Settled)?;
            if let Some(Operation::Stall(node)) = step.operations.last() {
                let differences = stall::compare(&self.ours, &self.reference, *node)?;
                self.report_new("in the stall", &differences);
                self.check_invariants()?;
            }
        }
        Ok(())
    }

    /// Waits until both swarms are in a phase, and then until they agree or the time is up.
    fn compare_phase(&mut self, step: &Step, phase: Phase) -> Result<()> {
        let (started, mut reached, mut timeout) = (Instant::now(), None, CONVERGENCE_TIMEOUT);
        loop {
            self.check_invariants()?;
            std::thread::sleep(POLL_INTERVAL);
            self.ours.refresh()?;
            self.reference.refresh()?;
            if !(phase.is_reached(step, &self.ours)
                && phase.is_reached(step, &self.reference)
                && self.ours.tasks.len() == self.reference.tasks.len())
            {
                ensure!(
                    started.elapsed() < EVENTUALLY,
                    "{phase}, the tasks should have the revisions {:?}, and withdrawn ones {:?}",
                    step.tasks,
                    step.withdrawn
                );
                reached = None;
                continue;
            }
            let waited = reached.get_or_insert_with(Instant::now).elapsed();
            if phase == Phase::Draining && waited < GRACEFUL_STOP {
                continue;
            }
            let mut comparison = Comparison::default();
            ports::compare(&self.ours, &self.reference, step, &mut comparison)?;
            names::compare(&self.ours, &self.reference, &mut comparison)?;
            if comparison.is_gossip_late {
                timeout = GOSSIP_TIMEOUT.min(waited + CONVERGENCE_TIMEOUT);
            }
            let subjects = BTreeSet::from_iter(comparison.differences.keys().cloned());
            if subjects.is_subset(&self.reported) || waited > timeout {
                self.report.lock().add_state(&comparison);
                self.report_new(&phase.to_string(), &comparison.differences);
                self.check_invariants()?;
                self.reported = subjects;
                return Ok(());
            }
            // Comparisons are costly, so a lasting difference gets fewer.
            std::thread::sleep((waited / 4).min(CONVERGENCE_TIMEOUT / 4));
        }
    }

    /// Checks what must hold at every moment, even while the swarms have different tasks.
    fn check_invariants(&mut self) -> Result<()> {
        let mut differences = Differences::new();
        if let Some(connection) = ports::find_misdirected(&self.ours)? {
            differences.insert("a misdirected connection".into(), connection);
        }
        let tasks = self
            .ours
            .tasks
            .values()
            .chain(self.reference.tasks.values());
        let broken = Vec::from_iter(tasks.filter_map(Task::check_connections));
        if !broken.is_empty() {
            differences.insert("broken connections".into(), broken.join("; "));
        }
        self.report_new("during the step", &differences);
        Ok(())
    }

    fn report_new(&mut self, when: &str, differences: &Differences) {
        // One fault usually looks the same for several names and clients.
        let mut subjects: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (subject, seen) in differences {
            if self.reported.insert(subject.clone()) {
                subjects.entry(seen).or_default().push(subject);
            }
        }
        if let Some(first) = subjects.values().flatten().min() {
            let details = subjects
                .iter()
                .map(|(seen, subjects)| format!("{}: {seen}", subjects.join(", ")));
            self.fail(&format!("{when}: {first}"), details.collect());
        }
    }

    fn fail(&self, summary: &str, mut details: Vec<String>) {
        for deployment in [&self.ours, &self.reference] {
            let tasks = deployment.tasks.values();
            let hosts = BTreeSet::from_iter(tasks.map(|task| (task.label, task.node + 1)));
            details.push(format!(
                "tasks and hosts with {}: {hosts:?}",
                deployment.swarm.driver
            ));
        }
        let mut report = self.report.lock();
        report.add_failure(self.ours.plan, self.steps, summary, &details);
    }
}
