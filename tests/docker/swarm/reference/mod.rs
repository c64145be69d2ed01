//! Two swarms get the same generated operations, and their names and ports must lead to the same tasks.
//!
//! ```text
//!   ours:      outside ── router ─┬─ host1: manager, agent     reference:  router ─┬─ host1: manager
//!                                 └─ host2: worker, agent                          └─ host2: worker
//!
//!   a group, in each swarm:   front ─┬─ services a, b and c, which share aliases and two ports
//!                             back  ─┴─ a client task on each node, and a plain container with a link
//! ```
//!
//! Each seed is one group. Groups are independent, and several run at once, so that their waits overlap.
//!
//! The swarms are only comparable while they have the same tasks, so each state lasts until the test ends it.
//! Updates stall at a long delay or a health check, and withdrawn tasks run until the test kills them.
//!
//! Docker's balancer needs IPVS, which the kernel may lack. So in the reference, a VIP stands for its
//! service's ready tasks, and a port for the ready tasks that accept it on the ingress network.
//!
//! | module | job |
//! |---|---|
//! | `spec`, `plan`, `generate` | describe services, and choose a group's steps from its seed |
//! | `swarm`, `deployment` | set up a swarm, and apply a group's operations to it |
//! | `tasks`, `sockets` | follow a group's tasks, look up names, and connect |
//! | `names`, `answers`, `ports`, `stall` | compare the swarms |
//! | `exceptions` | lists the intended differences |
//! | `group`, `report` | take the steps, and report the differences |
//!
//! `OVERLAY_DP_SEEDS` is the number of groups, `OVERLAY_DP_FIRST_SEED` the first one's seed, and
//! `OVERLAY_DP_OPERATIONS` the least number of operations in each.

mod answers;
mod deployment;
mod exceptions;
mod generate;
mod group;
mod names;
mod plan;
mod ports;
mod report;
mod sockets;
mod spec;
mod stall;
mod swarm;
mod tasks;

use std::time::Instant;

use anyhow::{Result, ensure};
use overlay_lab::{Debian, setting};
use parking_lot::Mutex;

use super::bed::{DRIVER, with_hosts};
use crate::BIN;
use report::Report;
use swarm::{NODES, Swarm};

const FIRST_SEED: u64 = 1;
const SEEDS: u64 = 6;
const OPERATIONS: usize = 34;
/// This many groups keep two cores busy.
const CONCURRENT_GROUPS: usize = 6;

#[test]
fn names_and_ports_lead_where_dockers_do() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    with_hosts(BIN, NODES, Some(&debian), |our_bed| {
        let ours = Swarm::create(our_bed, DRIVER)?;
        our_bed.start_agents()?;
        let mut result = Ok(());
        with_hosts(BIN, NODES, Some(&debian), |bed| {
            let reference = Swarm::create(bed, "overlay")?;
            our_bed.wait_for_driver()?;
            result = run_groups(&ours, &reference);
            Ok(())
        });
        result
    });
}

fn run_groups(ours: &Swarm, reference: &Swarm) -> Result<()> {
    let first = setting("OVERLAY_DP_FIRST_SEED").unwrap_or(FIRST_SEED);
    let seeds = Mutex::new(first..first + setting("OVERLAY_DP_SEEDS").unwrap_or(SEEDS));
    let next_seed = || seeds.lock().next();
    let operations = setting("OVERLAY_DP_OPERATIONS").unwrap_or(OPERATIONS);
    let (report, started) = (Mutex::new(Report::default()), Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENT_GROUPS {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    group::run(&generate::plan(seed, operations), ours, reference, &report);
                }
            });
        }
    });
    let report = report.into_inner();
    println!(
        "{} operations and {} compared states in {} s; states with exceptions: {:?}",
        report.operations,
        report.states,
        started.elapsed().as_secs(),
        report.exceptions
    );
    ensure!(report.failures.is_empty(), "{}", report.failures.join("\n"));
    Ok(())
}
