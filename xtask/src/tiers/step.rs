//! Prepares and runs one step of a tier.

use std::process::Command;

use anyhow::Result;

use crate::process::{cargo, in_workspace, root, run, without_test_settings};
use crate::test::labs::{EndToEnd, Labs};
use crate::test::libtest::Tally;
use crate::{kubernetes, sudo};

/// A part of a tier. A command counts as one test.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// `cargo xtask` with these arguments.
    Task(&'static str),
    /// The same for a task that only builds what later steps need.
    Build(&'static str),
    /// `cargo test` with these arguments.
    CargoTest(&'static str),
    /// End-to-end tests.
    Tests(Labs),
}

/// A step that is ready to run.
pub type Prepared = Box<dyn FnOnce() -> Result<Tally>>;

impl Step {
    /// The entries of its end-to-end tests.
    pub fn tests(&self) -> &'static [&'static str] {
        match self {
            Step::Tests(labs) => labs.tests,
            _ => &[],
        }
    }

    /// Checks for the programs that xtask can't install, so that a run fails at its start, and not after an hour.
    ///
    /// # Errors
    /// Names the first one that is missing.
    pub fn check_programs(&self) -> Result<()> {
        match self {
            Step::Tests(labs) => labs.check_programs(),
            Step::Task(task) if task.starts_with("kubernetes") => kubernetes::check_machine(),
            _ => Ok(()),
        }
    }

    /// Installs and builds what the step needs. `seed` is for [`Labs::settings`].
    ///
    /// # Errors
    /// Returns an error if that fails.
    pub fn prepare(self, seed: u32) -> Result<Prepared> {
        let check = |mut command: Command| -> Prepared {
            Box::new(move || run(&mut command).map(|()| Tally::of(true)))
        };
        Ok(match self {
            Step::Task(arguments) => check(xtask(arguments)),
            Step::Build(arguments) => {
                run(&mut xtask(arguments))?;
                Box::new(|| Ok(Tally::default()))
            }
            Step::CargoTest(arguments) => {
                run(cargo_test(arguments).arg("--no-run"))?;
                check(cargo_test(arguments))
            }
            Step::Tests(labs) => {
                let mut env = labs.prepare()?;
                for (name, value) in labs.settings {
                    let value = value
                        .replace("{seed}", &seed.to_string())
                        .replace("{root}", &root().to_string_lossy());
                    eprintln!("    {name}='{value}'");
                    env.push((name, value.into()));
                }
                let jobs = EndToEnd::build()?.jobs(&labs, &env);
                Box::new(move || Ok(labs.run(jobs)))
            }
        })
    }
}

fn xtask(arguments: &str) -> Command {
    let mut xtask = in_workspace(sudo::own_program());
    without_test_settings(&mut xtask)
        .args(arguments.split(' '))
        .env("CI", "true");
    xtask
}

fn cargo_test(arguments: &str) -> Command {
    let mut cargo = cargo();
    without_test_settings(&mut cargo)
        .args(["test", "--quiet", "--workspace"])
        .args(arguments.split(' '));
    cargo
}
