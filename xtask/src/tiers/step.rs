//! Runs one step of a tier.

use std::fs::File;
use std::process::Stdio;

use anyhow::{Context as _, Result};

use crate::process::{find_program, in_workspace, root, without_test_settings};
use crate::test::nextest::{Nextest, Report};
use crate::test::selection::Set;
use crate::{dist, kubernetes, packages, sudo, test};

/// A part of a tier.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// `cargo xtask` with these arguments.
    Task(&'static str),
    /// The same, with only the CPU time that other tiers leave.
    Build(&'static str),
    /// One run of nextest.
    Tests(TestRun),
}

/// Tests, and their settings.
#[derive(Clone, Copy, Debug)]
pub struct TestRun {
    /// Which tests run.
    pub set: Set,
    /// Their variables. In a value, `{seed}` stands for the run's seed, and `{root}` for the repository.
    pub env: &'static [(&'static str, &'static str)],
    /// Whether each test gets the whole machine.
    pub is_serial: bool,
    /// Whether the agents are optimized.
    pub is_optimized: bool,
    /// Whether the tutorial's programs are needed.
    pub needs_traefik: bool,
}

/// What a step takes from its run.
pub struct Context<'a> {
    /// The value for `{seed}`.
    pub seed: u32,
    /// If there are any, only these tests run.
    pub only: &'a [String],
    /// Takes a task's output in place of the terminal.
    pub log: Option<&'a File>,
}

impl Step {
    /// Checks for the programs that xtask can't install, so that a run fails at its start, and not after an hour.
    ///
    /// # Errors
    /// Names the first one that is missing.
    pub fn check_programs(&self) -> Result<()> {
        if matches!(self, Step::Tests(tests) if tests.needs_traefik) {
            find_program("traefik")
                .context("the tutorial needs traefik in the PATH: install it from conda-forge")?;
        }
        if matches!(self, Step::Task(arguments) if arguments.starts_with("kubernetes")) {
            kubernetes::check_machine()?;
        }
        Ok(())
    }

    /// Runs the step.
    ///
    /// # Errors
    /// Returns an error if it can't be started.
    pub fn run(&self, context: &Context) -> Result<Report> {
        match self {
            Step::Task(arguments) => run_task(0, arguments, context.log),
            Step::Build(arguments) => run_task(19, arguments, context.log),
            Step::Tests(tests) => tests.run(context),
        }
    }
}

fn run_task(niceness: u8, arguments: &str, log: Option<&File>) -> Result<Report> {
    let mut xtask = in_workspace("nice");
    without_test_settings(&mut xtask)
        .args([format!("--adjustment={niceness}"), sudo::own_program()])
        .args(arguments.split(' '))
        .env("CI", "true")
        .stdin(Stdio::null());
    if let Some(log) = log {
        xtask.stdout(log.try_clone()?).stderr(log.try_clone()?);
    }
    Ok(Report {
        has_passed: xtask.status()?.success(),
        failed: Vec::new(),
    })
}

impl TestRun {
    fn run(&self, context: &Context) -> Result<Report> {
        let mut filterset = self.set.filterset();
        if !context.only.is_empty() {
            let tests = context.only.iter().map(|name| format!("test(={name})"));
            filterset += &format!(" & ({})", Vec::from_iter(tests).join(" | "));
        }
        let mut runner = Nextest::new(filterset)?;
        runner.is_serial = self.is_serial;
        runner.env = test::prepare()?;
        if let Set::Named(entries) = self.set {
            test::build_end_to_end(entries)?;
            runner.includes_ignored = true;
        }
        if self.needs_traefik {
            packages::ensure(&[&packages::TUTORIAL])?;
        }
        if self.is_optimized {
            let agent = dist::binary(dist::Build::Bench)?;
            runner.env.push(("OVERLAY_DP_BIN", agent.into()));
        }
        for (name, value) in self.env {
            let value = value
                .replace("{seed}", &context.seed.to_string())
                .replace("{root}", &root().to_string_lossy());
            eprintln!("    {name}='{value}'");
            runner.env.push((name, value.into()));
        }
        runner.run("only this tier's tests have run")
    }
}
