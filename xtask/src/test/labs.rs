//! Runs a group of end-to-end tests, with what they need.

use std::ffi::OsString;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::libtest::{self, Job, Program, Tally};
use super::selection::{self, END_TO_END, ONE_PROCESS};
use crate::process::{find_program, is_root, timed};
use crate::{cargo_tools, dist, ebpf, engines, packages, previous};

/// A test that takes longer than this hangs, unless it has [a limit of its own](selection::time_limit).
pub const TIMEOUT: Duration = Duration::from_mins(10);

/// The tests' environment variables.
pub type Env = Vec<(&'static str, OsString)>;

/// End-to-end tests that run side by side.
#[derive(Clone, Copy, Debug)]
pub struct Labs {
    /// Their [entries](selection), in the order in which they start.
    pub tests: &'static [&'static str],
    /// How much of the machine each one takes.
    pub size: Size,
    /// When a test is ended, if not after [its own limit](selection::time_limit).
    pub timeout: Option<Duration>,
    /// What they need beyond Debian's packages and the current engines.
    pub needs: &'static [Need],
    /// Their seeds and sizes. In a value, `{seed}` stands for the run's seed, and `{root}` for the repository.
    pub settings: &'static [(&'static str, &'static str)],
}

/// How much of the machine a lab takes. Labs often wait, but the verifier takes a second or two of CPU time at each
/// start of an agent, so more of them only make each other miss their time limits.
#[derive(Clone, Copy, Debug)]
pub enum Size {
    /// A third of a core.
    Small,
    /// Two thirds of a core: a swarm, or a lab that counts lost packets under load.
    Large,
    /// All of it.
    Whole,
}

/// Something that takes minutes to build, or that xtask can't install.
#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// The previous release's agent.
    Previous,
    /// The tool that makes the Debian package.
    CargoDeb,
    /// An optimized agent, for the image.
    Optimized,
    /// The programs of the tutorial's applications.
    Tutorial,
    /// The further programs that are compared on both drivers.
    Programs,
}

/// The program with the end-to-end tests.
pub struct EndToEnd {
    program: Program,
    names: Vec<String>,
    ignored: Vec<String>,
}

impl Labs {
    /// Small labs with no special needs.
    pub const fn small(tests: &'static [&'static str]) -> Labs {
        Labs {
            tests,
            size: Size::Small,
            timeout: None,
            needs: &[],
            settings: &[],
        }
    }

    /// How many of them run at a time.
    pub fn at_once(&self) -> usize {
        match self.size {
            Size::Small => 3 * cores(),
            Size::Large => 3 * cores() / 2,
            Size::Whole => 1,
        }
    }

    /// Checks for the programs that xtask can't install.
    ///
    /// # Errors
    /// Names the first one that is missing.
    pub fn check_programs(&self) -> Result<()> {
        for need in self.needs {
            let (program, package) = match need {
                Need::Tutorial => ("traefik", "traefik"),
                Need::Programs => ("node", "nodejs"),
                _ => continue,
            };
            ensure!(
                find_program(program).is_some(),
                "these tests need {program} in the PATH: install conda-forge's {package}"
            );
        }
        Ok(())
    }

    /// Installs and builds what the tests need. Returns the environment in which they find it.
    ///
    /// # Errors
    /// Fails without root, or if something can't be installed or built.
    pub fn prepare(&self) -> Result<Env> {
        ensure!(
            is_root(),
            "these tests build as root: put 'sudo -E env PATH=\"$PATH\"' before the command"
        );
        ebpf::build()?;
        packages::ensure(&[
            &packages::LAB,
            &packages::BASIC_TESTS,
            &packages::EXTENDED_TESTS,
            &packages::BENCHMARKS,
            &packages::DEB,
            &packages::KERNELS,
            &packages::ENGINES,
        ])?;
        let mut env = vec![(engines::VARIABLE, engines::build()?.into())];
        for need in self.needs {
            match need {
                Need::Previous => env.push((previous::VARIABLE, previous::build()?.into())),
                Need::CargoDeb => drop(cargo_tools::CARGO_DEB.ensure()?),
                Need::Optimized => {
                    env.push(("OVERLAY_DP_BIN", dist::binary(dist::Build::Bench)?.into()));
                }
                Need::Tutorial => packages::ensure(&[&packages::TUTORIAL])?,
                Need::Programs => packages::ensure(&[&packages::PROGRAMS])?,
            }
        }
        Ok(env)
    }

    /// Runs the group's jobs, and removes the labs of those that were killed.
    pub fn run(&self, jobs: Vec<Job>) -> Tally {
        let tally = libtest::run(jobs, self.at_once());
        overlay_lab::remove_stale();
        tally
    }
}

impl EndToEnd {
    /// Builds the program.
    ///
    /// # Errors
    /// Returns an error if it doesn't compile, or if its tests and their lists differ.
    pub fn build() -> Result<EndToEnd> {
        let build = || libtest::build([format!("--test={END_TO_END}")]);
        let program = timed("building the end-to-end tests", build)?.pop();
        let program = program.context("cargo has built no test")?;
        let names = libtest::list(&program.path, &[])?;
        if let Some(mistake) = selection::find_mistake(&names) {
            bail!(
                "{mistake}: correct the lists in xtask/src/tiers/list.rs and xtask/src/test/selection.rs"
            );
        }
        let ignored = libtest::list(&program.path, &["--ignored"])?;
        Ok(EndToEnd {
            program,
            names,
            ignored,
        })
    }

    /// Returns the jobs that run a group's tests. One with `#[ignore]` only runs if an entry has its whole name.
    pub fn jobs(&self, labs: &Labs, env: &[(&'static str, OsString)]) -> Vec<Job> {
        let mut jobs = Vec::new();
        for entry in labs.tests {
            let job = |name| {
                let timeout = labs.timeout.unwrap_or(selection::time_limit(name));
                self.program.job(timeout)
            };
            if *entry == ONE_PROCESS {
                jobs.push(job(entry).module(entry));
                continue;
            }
            let selected = self.names.iter().filter(|name| {
                name == entry || selection::owns(entry, name) && !self.ignored.contains(name)
            });
            jobs.extend(selected.map(|name| job(name).only(name).even_if_ignored()));
        }
        // Tests with settings print their seeds and measurements.
        let finish = |job: Job| {
            job.with_env(env)
                .verbose(!labs.settings.is_empty())
                .with_root()
        };
        jobs.into_iter().map(finish).collect()
    }
}

/// The number of CPUs.
pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}
