//! `tiers` and `explore`: run lists of checks, and record each result with a hash of its inputs.

mod inputs;
mod list;
mod record;
mod step;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use clap::Args;

use crate::process::{git, output, root, step, timed};
use crate::test::{self, nextest::Report};
use inputs::Inputs;
use list::{EXPLORE, GATE, Stage, Tier};
use record::Record;
use step::{Context, Step};

/// Which tiers to run.
#[derive(Args)]
pub struct Options {
    /// These tiers only [default: all]
    tiers: Vec<String>,
    /// Run nothing, and show the tiers with their results
    #[arg(long)]
    status: bool,
    /// Also run the tiers and tests that have passed
    #[arg(long, conflicts_with = "status")]
    again: bool,
}

/// Which tiers to explore, and from which seed.
#[derive(Args)]
pub struct ExploreOptions {
    #[command(flatten)]
    options: Options,
    /// Repeat or resume the run that has printed this seed [default: a new one]
    #[arg(long)]
    seed: Option<u32>,
}

/// One call of `tiers` or `explore`.
struct Run<'a> {
    options: &'a Options,
    /// Has the records, and the logs of the lanes without the terminal.
    dir: PathBuf,
    seed: u32,
    runner: &'a dyn Runner,
}

/// What a [`Run`] needs from the machine.
trait Runner: Sync {
    fn inputs(&self) -> Result<Inputs>;
    fn run(&self, step: &Step, context: &Context) -> Result<Report>;
}

/// Reads the working tree, and starts processes.
struct Local;

impl Runner for Local {
    fn inputs(&self) -> Result<Inputs> {
        Inputs::read()
    }

    fn run(&self, step: &Step, context: &Context) -> Result<Report> {
        step.run(context)
    }
}

/// Runs the chosen tiers of the gate that have not passed yet. Returns whether all chosen ones have passed.
///
/// # Errors
/// Returns an error if a name is unknown, or if the results can't be stored.
pub fn gate(options: &Options) -> Result<bool> {
    let (dir, seed) = (root().join("target/tiers"), 0);
    Run {
        options,
        dir,
        seed,
        runner: &Local,
    }
    .all(GATE)
}

/// Same as [`gate`], for the tiers of [`EXPLORE`].
///
/// # Errors
/// Same as [`gate`].
pub fn explore(ExploreOptions { options, seed }: &ExploreOptions) -> Result<bool> {
    // The standard library's only source of random numbers. Six digits are easy to type.
    let random = || (RandomState::new().hash_one(()) % 1_000_000) as u32;
    let (dir, seed) = (root().join("target/explore"), seed.unwrap_or_else(random));
    let repeat = format!("to repeat or resume this run, add --seed {seed}");
    step(&repeat);
    let has_passed = Run {
        options,
        dir,
        seed,
        runner: &Local,
    }
    .all(EXPLORE);
    step(&repeat);
    has_passed
}

impl Run<'_> {
    /// Goes on after a failed tier.
    fn all(&self, stages: &[Stage]) -> Result<bool> {
        let mut tiers = stages.concat().concat();
        let known = Vec::from_iter(tiers.iter().map(|tier| tier.name));
        let mut chosen = self.options.tiers.iter();
        if let Some(name) = chosen.find(|name| !known.contains(&name.as_str())) {
            bail!(
                "there is no tier '{name}': choose from {}",
                known.join(", ")
            );
        }
        tiers.retain(|tier| self.is_chosen(tier));
        if !self.options.status {
            let pending = self.pending(&tiers)?;
            let mut steps = pending.iter().flat_map(|tier| tier.steps);
            steps.try_for_each(Step::check_programs)?;
            fs::create_dir_all(&self.dir)?;
            timed("all tiers", || {
                stages.iter().try_for_each(|stage| self.stage(stage))
            })?;
        }
        let commit = output(&mut git(&["describe", "--always", "--dirty"])).unwrap_or_default();
        step(format!("the tiers at {}:", commit.trim()));
        let (inputs, mut has_passed) = (self.runner.inputs()?, true);
        for tier in &tiers {
            let record = self.record(tier, &inputs);
            // Unlike `println!`, this doesn't panic if the reader has gone.
            writeln!(io::stdout(), "    {:<22} {record}", tier.name)?;
            has_passed &= record.has_passed;
        }
        Ok(has_passed)
    }

    fn stage(&self, stage: Stage) -> Result<()> {
        let lanes = stage.iter().map(|lane| self.pending(lane));
        let lanes = lanes.collect::<Result<Vec<_>>>()?;
        if lanes.iter().filter(|lane| !lane.is_empty()).count() > 1 {
            // Otherwise two lanes would build the previous release at once, in the same directory.
            test::prepare()?;
        }
        thread::scope(|scope| {
            let threads = Vec::from_iter(lanes.iter().enumerate().map(|(index, lane)| {
                scope.spawn(move || lane.iter().try_for_each(|tier| self.tier(tier, index > 0)))
            }));
            threads
                .into_iter()
                .try_for_each(|lane| lane.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    }

    /// Runs a tier, or only its tests that have failed, and records the result.
    fn tier(&self, tier: &Tier, is_logged: bool) -> Result<()> {
        let (name, started) = (tier.name, Instant::now());
        let mut record = self.record(tier, &self.runner.inputs()?);
        if self.options.again {
            // Until this run has a result, the earlier one must not pass for it.
            (record.has_passed, record.failed_tests) = (false, Vec::new());
            record.save(&self.record_path(tier))?;
        }
        let log_path = self.dir.join(name).with_extension("log");
        let log = is_logged.then(|| File::create(&log_path)).transpose()?;
        step(match log {
            Some(_) => format!("tier {name}, whose output is in {}", log_path.display()),
            None => format!("tier {name}"),
        });
        let context = Context {
            seed: self.seed,
            only: &record.failed_tests,
            log: log.as_ref(),
        };
        let report = match run_steps(self.runner, tier.steps, &context) {
            Ok(report) => report,
            // The tier has not run, so it has no result.
            Err(error) => {
                eprintln!("error: tier {name}: {error:#}");
                return Ok(());
            }
        };
        ensure!(
            self.record(tier, &self.runner.inputs()?).inputs == record.inputs,
            "the inputs of tier {name} have changed while it ran: run the command again"
        );
        record.add(report, started.elapsed().as_secs());
        step(format!("tier {name}: {record}"));
        record.save(&self.record_path(tier))
    }

    /// The chosen ones of these tiers that need to run.
    fn pending(&self, tiers: &[Tier]) -> Result<Vec<Tier>> {
        let (inputs, mut tiers) = (self.runner.inputs()?, tiers.to_vec());
        tiers.retain(|tier| {
            self.is_chosen(tier) && (self.options.again || !self.record(tier, &inputs).has_passed)
        });
        Ok(tiers)
    }

    fn is_chosen(&self, tier: &Tier) -> bool {
        let chosen = &self.options.tiers;
        chosen.is_empty() || chosen.iter().any(|name| name == tier.name)
    }

    fn record(&self, tier: &Tier, inputs: &Inputs) -> Record {
        let definition = format!("{:?} {}", tier.steps, self.seed);
        Record::load(
            &self.record_path(tier),
            inputs.hash(&definition, tier.areas),
        )
    }

    fn record_path(&self, tier: &Tier) -> PathBuf {
        self.dir.join(tier.name).with_extension("json")
    }
}

/// Returns the report of the first step that fails, or else of the last one.
fn run_steps(runner: &dyn Runner, steps: &[Step], context: &Context) -> Result<Report> {
    let mut report = Report::default();
    for step in steps {
        report = runner.run(step, context)?;
        if !report.has_passed {
            break;
        }
    }
    Ok(report)
}
