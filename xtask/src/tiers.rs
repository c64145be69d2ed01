//! `tiers` and `explore`: run the checks that CI leaves out, and print a table of their results.

mod list;
mod step;

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::Args;

use crate::process::step;
use crate::test::libtest::Tally;
use list::Tier;
pub use list::{EXPLORE, TIERS};
use step::Step;

/// Which tiers to run.
#[derive(Args)]
pub struct Options {
    /// These tiers only [default: all]
    tiers: Vec<String>,
}

/// Which tiers to explore, and from which seed.
#[derive(Args)]
pub struct ExploreOptions {
    #[command(flatten)]
    options: Options,
    /// Repeat the run that has printed this seed [default: a new one]
    #[arg(long)]
    seed: Option<u32>,
}

/// Runs the chosen ones of the [`TIERS`]. Returns whether all have passed.
///
/// # Errors
/// Returns an error if a name is unknown, or if a program is missing that xtask can't install.
pub fn check(options: &Options) -> Result<bool> {
    run(&choose(TIERS, &options.tiers)?, 0)
}

/// Same as [`check`], for the tiers of [`EXPLORE`].
///
/// # Errors
/// Same as [`check`].
pub fn explore(ExploreOptions { options, seed }: &ExploreOptions) -> Result<bool> {
    // The standard library's only source of random numbers. Six digits are easy to type.
    let seed = seed.unwrap_or_else(|| (RandomState::new().hash_one(()) % 1_000_000) as u32);
    let repeat = format!("to repeat this run, add --seed {seed}");
    step(&repeat);
    let has_passed = run(&choose(EXPLORE, &options.tiers)?, seed);
    step(&repeat);
    has_passed
}

/// The entries with which these tiers select end-to-end tests.
pub fn entries(tiers: &'static [Tier]) -> impl Iterator<Item = &'static str> {
    let steps = tiers.iter().flat_map(|tier| tier.steps);
    steps.flat_map(Step::tests).copied()
}

fn choose<'a>(all: &'a [Tier], names: &[String]) -> Result<Vec<&'a Tier>> {
    if names.is_empty() {
        return Ok(all.iter().collect());
    }
    let find = |name: &String| {
        all.iter().find(|tier| tier.name == name).with_context(|| {
            let known = Vec::from_iter(all.iter().map(|tier| tier.name)).join(", ");
            format!("there is no tier '{name}': choose from {known}")
        })
    };
    names.iter().map(find).collect()
}

/// A failure stops neither the other tiers nor a tier's other steps, so that one run shows all faults.
fn run(tiers: &[&Tier], seed: u32) -> Result<bool> {
    let mut steps = tiers.iter().flat_map(|tier| tier.steps);
    steps.try_for_each(Step::check_programs)?;
    let mut table = format!("    {:<24}passed  failed  minutes: build    run\n", "tier");
    let mut total = Tally::default();
    for Tier { name, steps } in tiers {
        step(format!("tier {name}"));
        let (mut tally, mut minutes) = (Tally::default(), [0.0; 2]);
        for one in *steps {
            let started = Instant::now();
            let prepared = one.prepare(seed);
            let built = Instant::now();
            tally += prepared.and_then(|run| run()).unwrap_or_else(|error| {
                eprintln!("error: tier {name}: {error:#}");
                Tally::of(false)
            });
            minutes[0] += (built - started).as_secs_f32() / 60.0;
            minutes[1] += built.elapsed().as_secs_f32() / 60.0;
        }
        let (Tally { passed, failed, .. }, [build, run]) = (tally, minutes);
        table += &format!("    {name:<24}{passed:6}{failed:8}{build:16.1}{run:7.1}\n");
        total += tally;
    }
    // Unlike `print!`, this doesn't panic if the reader has gone.
    write!(io::stdout(), "{table}")?;
    Ok(total.conclude())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiers_are_chosen_by_name_or_else_all() {
        let names = |chosen: &[&str]| {
            let chosen = Vec::from_iter(chosen.iter().map(ToString::to_string));
            choose(TIERS, &chosen).map(|tiers| Vec::from_iter(tiers.iter().map(|tier| tier.name)))
        };
        assert_eq!(names(&[]).unwrap().len(), TIERS.len());
        assert_eq!(names(&["swarm", "cluster"]).unwrap(), ["swarm", "cluster"]);
        let error = names(&["swarm", "slow"]).unwrap_err().to_string();
        assert!(
            error.contains("no tier 'slow': choose from dataplane"),
            "{error}"
        );
    }
}
