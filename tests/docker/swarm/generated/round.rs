//! Takes the steps of one round, and prints what is needed to understand each violation.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context as _, Result, ensure};
use overlay_lab::Done;

use super::busy::Disturbance;
use super::command::{Command, KillPoint};
use super::generate::Round;
use super::observe::Snapshot;
use super::rules::{Comparison, Rule, Violation};
use super::stack::Stack;
use super::swarm::Swarm;
use crate::docker::swarm::install::TIMEOUT;

/// How long the agents and Docker may take to clean up after a command.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long Swarm gets to begin an update that must not happen. Nothing signals its absence.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// The result of a round.
#[derive(Default)]
pub struct Outcome {
    steps: Vec<String>,
    pub violated: BTreeSet<Rule>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        let steps = self.steps.join(", ");
        if self.violated.is_empty() {
            write!(formatter, "{steps}: passed")
        } else {
            write!(formatter, "{steps}: VIOLATED {:?}", self.violated)
        }
    }
}

/// Runs a round. It goes on after violations, unless a command fails or the stacks stay down.
pub fn run(swarm: &Swarm, round: &Round) -> Outcome {
    let mut driver = Driver {
        swarm,
        stacks: &round.stacks,
        transcript: String::new(),
        outcome: Outcome::default(),
    };
    if let Err(error) = driver.take_steps(&round.commands) {
        driver.report_one(Rule::Works, format!("{error:#}"));
    }
    driver.outcome
}

struct Driver<'a> {
    swarm: &'a Swarm<'a>,
    stacks: &'a [Stack],
    /// The commands since the last report, with their output.
    transcript: String,
    outcome: Outcome,
}

impl Driver<'_> {
    fn take_steps(&mut self, commands: &[Command]) -> Result<()> {
        let (swarm, stacks) = (self.swarm, self.stacks);
        self.outcome.steps.push("deploy".to_owned());
        let mut before = swarm.create(stacks)?;
        for command in commands {
            self.outcome.steps.push(command.action.to_string());
            self.execute(command, &before)?;
            let after = self.settle(&before)?;
            self.report(&Comparison::new(&before, &after).command(stacks, command));
            for stack in stacks {
                swarm
                    .wait_for_traffic(stack, &after)
                    .with_context(|| stack.name.clone())?;
            }
            before = after;
        }
        self.outcome.steps.push("deploy".to_owned());
        stacks.iter().try_for_each(|stack| swarm.deploy(stack))?;
        thread::sleep(QUIET_PERIOD);
        self.report(&Comparison::new(&before, &swarm.settle(stacks)?).deployment(stacks));
        Ok(())
    }

    /// Runs a command to its end: first without the consent that it needs, and again if it is killed, or has
    /// stopped because of a disturbance.
    fn execute(&mut self, command: &Command, before: &Snapshot) -> Result<()> {
        let mut arguments = command.action.arguments(self.stacks);
        let risks = command.action.risks(self.stacks);
        if !risks.is_empty() {
            let done = self.invoke(&arguments, None, None)?;
            let is_named = |risk| done.stderr.contains(&format!("this risk: --accept {risk}"));
            if done.status.success() || !risks.iter().all(is_named) {
                self.report_one(Rule::Consent, format!("expected a refusal for {risks:?}"));
            }
            if done.status.success() {
                return Ok(());
            }
            self.report(&Comparison::new(before, &self.settle(before)?).refusal(self.stacks));
            arguments += &format!(" --accept {}", risks.join(","));
        }
        let mut done = self.invoke(&arguments, command.kill, command.disturbance.as_ref())?;
        if let Some(point) = command.kill
            && done.status.code() == Some(128 + libc::SIGKILL)
        {
            self.outcome.steps.push(format!("killed at {point:?}"));
            done = self.invoke(&arguments, None, None)?;
        }
        if let Some(disturbance) = &command.disturbance {
            self.outcome.steps.push(format!("{disturbance:?}"));
            if !done.status.success() {
                let is_explained = done.stderr.contains("somebody else has created");
                ensure!(is_explained, "the command has failed");
                self.outcome.steps.push("repeated".to_owned());
                done = self.invoke(&arguments, None, None)?;
            }
            if let Err(error) = disturbance.check(self.swarm) {
                self.report_one(Rule::OtherStack, format!("{error:#}"));
            }
        }
        ensure!(done.status.success(), "the command has failed");
        Ok(())
    }

    fn invoke(
        &mut self,
        arguments: &str,
        kill: Option<KillPoint>,
        disturbance: Option<&Disturbance>,
    ) -> Result<Done> {
        let (mut running, started) = (self.swarm.start_command(arguments)?, Instant::now());
        if let Some(point) = kill {
            point.kill(self.swarm.manager(), &mut running)?;
        }
        let caused = disturbance.map_or(Ok(()), |one| one.cause(self.swarm, self.stacks));
        let done = running.finish(TIMEOUT)?;
        self.transcript += &format!(
            "$ overlay-dp swarm {arguments}\n{}{}({} after {} s)\n",
            done.stderr,
            done.stdout,
            done.status,
            started.elapsed().as_secs()
        );
        caused.map(|()| done)
    }

    /// Waits until the stacks run, and gives leftovers time to disappear.
    fn settle(&self, before: &Snapshot) -> Result<Snapshot> {
        let mut after = self.swarm.settle(self.stacks)?;
        let deadline = Instant::now() + CLEANUP_TIMEOUT;
        while !Comparison::new(before, &after).leftovers().is_empty() && Instant::now() < deadline {
            thread::sleep(Duration::from_secs(1));
            after = self.swarm.settle(self.stacks)?;
        }
        Ok(after)
    }

    fn report_one(&mut self, rule: Rule, message: String) {
        self.report(&[Violation { rule, message }]);
    }

    /// Prints violations, with the stacks that they name, or else with all stacks.
    fn report(&mut self, violations: &[Violation]) {
        if violations.is_empty() {
            return;
        }
        let steps = self.outcome.steps.join(", ");
        eprintln!("=== the round of {}, after: {steps}", self.stacks[0].name);
        for Violation { rule, message } in violations {
            eprintln!("violation of {rule:?}: {message}");
            self.outcome.violated.insert(*rule);
        }
        eprint!("{}", std::mem::take(&mut self.transcript));
        let is_named = |stack: &Stack| {
            violations
                .iter()
                .any(|violation| violation.message.contains(&stack.name))
        };
        let shows_all = !self.stacks.iter().any(is_named);
        for stack in self
            .stacks
            .iter()
            .filter(|stack| shows_all || is_named(stack))
        {
            let columns = [
                "ID",
                "Name",
                "Node",
                "DesiredState",
                "CurrentState",
                "Error",
            ];
            let format = columns
                .map(|column| format!("{{{{.{column}}}}}"))
                .join("\\t");
            let list = format!("stack ps --no-trunc --format {format} {}", stack.name);
            eprintln!(
                "--- {}, registry token: {}, deployed twice: {}, plain container: {:?}\n{}{}",
                stack.name,
                stack.has_token,
                stack.is_deployed_twice,
                stack.plain,
                stack.file(&self.swarm.environment),
                self.swarm
                    .docker(&list)
                    .unwrap_or_else(|error| format!("{error:#}"))
            );
        }
    }
}
