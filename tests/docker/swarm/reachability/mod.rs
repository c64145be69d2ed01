//! Between the tasks of generated stacks, their nodes and the outside, packets must arrive exactly where
//! `overlay-dp stack check` says.
//!
//! ```text
//!   outside, with four addresses ── router, with the resolver ─┬─ host1: the manager
//!                                                              └─ host2: a worker
//! ```
//!
//! Five rounds share one swarm, and the stacks of a round share its steps, such as the death of an agent.
//!
//! | module | job |
//! |---|---|
//! | `generate`, `stack` | choose a stack and its update from a seed, and write its file |
//! | `oracle` | reads what `stack check` says |
//! | `swarm` | deploys the stacks, and finds their tasks |
//! | `machine` | the sockets in a task, a node or a machine outside |
//! | `scene`, `paths` | list the probes, each with what is expected of it |
//! | `probe` | sends them, and compares |
//! | `round` | takes the steps, and reports the violations |
//!
//! `OVERLAY_DP_SEEDS` is the number of stacks, and `OVERLAY_DP_FIRST_SEED` the first one's seed.

mod generate;
mod machine;
mod oracle;
mod paths;
mod probe;
mod round;
mod scene;
mod stack;
mod swarm;

use std::time::Instant;

use anyhow::{Context as _, ensure};
use overlay_lab::{NameServer, setting};

use super::bed::{RESOLVER, with_hosts};
use crate::BIN;

const FIRST_SEED: u64 = 0;
const SEEDS: u64 = 5;
const STACKS_PER_ROUND: u64 = 10;
/// Swarm leaks addresses of its ingress network when services change, with any driver. Then new tasks never start.
const STACKS_PER_SWARM: u64 = 50;
const NODES: usize = 2;

#[test]
fn packets_arrive_where_stack_check_says() {
    let first = setting("OVERLAY_DP_FIRST_SEED").unwrap_or(FIRST_SEED);
    let end = first + setting("OVERLAY_DP_SEEDS").unwrap_or(SEEDS);
    for first in (first..end).step_by(STACKS_PER_SWARM as usize) {
        check_on_one_swarm(first, end.min(first + STACKS_PER_SWARM));
    }
}

fn check_on_one_swarm(first: u64, end: u64) {
    with_hosts(BIN, NODES, None, |bed| {
        let _resolver = NameServer::start(bed.lab.router(), RESOLVER)?;
        swarm::start(bed)?;
        let mut failures = Vec::new();
        for seed in (first..end).step_by(STACKS_PER_ROUND as usize) {
            let (count, started) = (STACKS_PER_ROUND.min(end - seed), Instant::now());
            let settings = format!("OVERLAY_DP_FIRST_SEED={seed} OVERLAY_DP_SEEDS={count}");
            let outcome = round::run(bed, seed..seed + count)
                .with_context(|| format!("{settings} has stopped\n{}", failures.join("\n")))?;
            let summary = format!("{settings}: {outcome} in {} s", started.elapsed().as_secs());
            println!("{summary}");
            if !outcome.failed_seeds.is_empty() {
                failures.push(summary);
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    });
}
