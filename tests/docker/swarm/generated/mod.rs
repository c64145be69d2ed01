//! Generated stacks move to our driver and back, and must behave as if only the driver had changed.
//!
//! ```text
//!   router, with the registry ─┬─ host1: a manager, where the commands run
//!                              └─ host2, …: further managers
//! ```
//!
//! All rounds share one swarm. A round deploys a few stacks, moves them there and back with one
//! command each, and deploys them again. Another stack never moves, and must keep its tasks.
//!
//! | module | job |
//! |---|---|
//! | `generate`, `stack` | choose a round from a seed, and write its stack files |
//! | `swarm`, `command` | deploy the stacks; run, kill and resume our commands |
//! | `busy` | deploys, crashes and elects while a command runs |
//! | `observe` | takes snapshots through Docker's API |
//! | `rules` | compares the snapshots before and after a step |
//! | `round` | takes the steps, and reports the violations |
//! | `history` | shows with Docker alone what the rules excuse after an election |
//!
//! `OVERLAY_DP_SEEDS` is the number of stacks, `OVERLAY_DP_FIRST_SEED` the first one's seed, and
//! `OVERLAY_DP_NODES` the number of nodes.

mod busy;
mod command;
mod generate;
mod history;
pub(super) mod observe;
mod round;
mod rules;
mod stack;
mod swarm;

use std::iter;
use std::ops::Range;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use overlay_lab::setting;

use super::install::with_nodes;
use busy::Moment;
use generate::Round;
use swarm::Swarm;

const FIRST_SEED: u64 = 356;
const SEEDS: u64 = 20;

/// The rounds that have the stacks of these seeds, each with its own seeds.
fn rounds(mut seeds: Range<u64>) -> impl Iterator<Item = (Range<u64>, Round)> {
    iter::from_fn(move || {
        let first = seeds.start;
        let round = (!seeds.is_empty()).then(|| Round::generate(first, seeds.end - first))?;
        seeds.start += round.stacks.len() as u64;
        Some((first..seeds.start, round))
    })
}

#[test]
fn stacks_behave_as_if_only_the_driver_had_changed() {
    let first = setting("OVERLAY_DP_FIRST_SEED").unwrap_or(FIRST_SEED);
    let end = first + setting("OVERLAY_DP_SEEDS").unwrap_or(SEEDS);
    with_nodes(setting("OVERLAY_DP_NODES").unwrap_or(2), |bed| {
        let swarm = Swarm::install(bed)?;
        let mut failures = Vec::new();
        for (seeds, round) in rounds(first..end) {
            let started = Instant::now();
            let outcome = round::run(&swarm, &round);
            let (seed, count) = (seeds.start, round.stacks.len());
            let summary = format!(
                "OVERLAY_DP_FIRST_SEED={seed} OVERLAY_DP_SEEDS={count}: {outcome} in {} s",
                started.elapsed().as_secs()
            );
            println!("{summary}");
            if !outcome.violated.is_empty() {
                failures.push(summary);
            }
            if seeds.end < end {
                swarm.remove(&round.stacks).with_context(|| {
                    format!(
                        "can't go on with seed {}\n{}",
                        seeds.end,
                        failures.join("\n")
                    )
                })?;
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    });
}

#[test]
fn the_fixed_seeds_have_a_deployment_at_a_gate() {
    let commands = rounds(FIRST_SEED..FIRST_SEED + SEEDS).flat_map(|(_, round)| round.commands);
    let mut disturbances = commands.flat_map(|command| command.disturbance);
    assert!(disturbances.any(|one| matches!(one.moment, Moment::AtGate)));
}
