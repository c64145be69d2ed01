//! Five hosts, three of them managers, and everything that can happen to them, at random.
//!
//! ```text
//!   host1 ─┐           ┌─ host4      killed agents, restarts, partitions, one-way cuts, pulled
//!   host2 ─┼─ router ──┤             cables, power cuts; containers and networks come and go,
//!   host3 ─┘           └─ host5      roles change
//! ```
//!
//! Every command that succeeded is remembered. In the end the network is healed and all hosts are
//! there: nothing that was acknowledged may be lost, nothing that was removed may be left, nobody
//! may have another's address (which is looked at all the time), and `verify` must find nothing.
//!
//! Traffic that policies deny is sent all the time, and no packet of it may arrive. In the first part
//! of the run only agents go down, and are upgraded from the last release. Then allowed traffic may
//! lose nothing either.
//!
//! It runs for a minute; `OVERLAY_DP_CHAOS_SECONDS=600` for longer. The events are the same in each
//! run, as far as the machine's timing allows; `OVERLAY_DP_CHAOS_SEED` chooses others.
//!
//! Two more tests add the disasters that Raft doesn't cover, one of each kind: snapshots, lost
//! managers and old backups. They act as the operator. After each disaster all hosts must have the
//! same state, and no policy may be off at any time. `OVERLAY_DP_CHAOS_DISASTERS=50` adds so many
//! of any kind, with the events above in between, and with backups and snapshots that are older
//! than other recoveries.

mod agents;
mod checks;
mod damage;
mod disaster;
mod guard;
mod ledger;
mod operator;
mod plan;
mod sentry;
mod work;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use overlay_lab::{Cluster, Lab, LabSpec, released, setting, test};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use damage::Damage;
use guard::Guard;
use ledger::Ledger;
use plan::Disaster;
use sentry::Sentry;

use crate::BIN;

const HOSTS: usize = 5;
const MANAGERS: usize = 3;
/// In which everything must be as it should be after the last healing.
const HEALED: Duration = Duration::from_secs(60);
/// How long hosts are broken at random before each additional disaster.
const INTERLUDE: Duration = Duration::from_secs(3);

#[test]
fn nothing_acknowledged_is_lost() {
    let seconds = setting("OVERLAY_DP_CHAOS_SECONDS").unwrap_or(60);
    println!("OVERLAY_DP_CHAOS_SECONDS={seconds}");
    let length = Duration::from_secs(seconds);
    with_chaos(&released(), "--on-exit keep", |chaos| {
        let started = Instant::now();
        chaos.replace_agents(length / 3)?;
        chaos.run(length.saturating_sub(started.elapsed()).max(length / 2))
    });
}

#[test]
fn disasters_by_snapshots() {
    with_chaos(BIN, "", |chaos| chaos.disasters(&Disaster::SNAPSHOTS));
}

#[test]
fn disasters_by_lost_managers() {
    with_chaos(BIN, "", |chaos| chaos.disasters(&Disaster::LOSSES));
}

fn with_chaos(bin: &str, args: &str, events: impl FnOnce(&mut Chaos<'_>) -> Result<()>) {
    let seed = setting("OVERLAY_DP_CHAOS_SEED").unwrap_or(1);
    println!("OVERLAY_DP_CHAOS_SEED={seed}");
    let spec = LabSpec {
        hosts: HOSTS,
        containers: 20,
        ..LabSpec::default()
    };
    test(bin, spec, |lab| {
        let run = Chaos::start(lab, args, seed).and_then(|mut chaos| {
            events(&mut chaos)?;
            chaos.conclude()
        });
        run.with_context(|| format!("OVERLAY_DP_CHAOS_SEED={seed}"))
    });
}

/// All of a run.
struct Chaos<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    rng: StdRng,
    /// Chooses the disasters, so that these don't depend on how the commands before them ended.
    plan: StdRng,
    ledger: Ledger,
    damage: Damage,
    guards: Vec<Guard>,
    sentry: Option<Sentry<'a>>,
    started: Instant,
    slowest: (Duration, String),
    /// Whether no agent is killed during a command, so that each answer is the last word.
    spares_agents: bool,
}

impl<'a> Chaos<'a> {
    fn start(lab: &'a Lab, args: &str, seed: u64) -> Result<Chaos<'a>> {
        let mut chaos = Chaos {
            lab,
            cluster: Cluster::start(lab, MANAGERS, args)?,
            rng: StdRng::seed_from_u64(seed),
            plan: StdRng::seed_from_u64(!seed),
            ledger: Ledger::new(lab.containers(), MANAGERS),
            damage: Damage::default(),
            guards: Vec::new(),
            sentry: None,
            started: Instant::now(),
            slowest: (Duration::ZERO, String::new()),
            spares_agents: false,
        };
        // Something to lose.
        chaos.create_network()?;
        chaos.create_network()?;
        for _ in 0..6 {
            chaos.add_container()?;
        }
        Ok(chaos)
    }

    fn run(&mut self, length: Duration) -> Result<()> {
        let end = Instant::now() + length;
        let mut events = 0;
        while Instant::now() < end {
            self.event()?;
            self.check_invariants()?;
            let pause = self.rng.random_range(0..200);
            sleep(Duration::from_millis(pause));
            events += 1;
        }
        self.note(&format!(
            "{events} events; slowest command {:?}: {}",
            self.slowest.0, self.slowest.1
        ));
        Ok(())
    }

    /// One disaster of each of these kinds, and then as many of any kind as the user asks for.
    fn disasters(&mut self, kinds: &[Disaster]) -> Result<()> {
        for &kind in kinds {
            self.survive(kind, None)?;
        }
        let mut archive = None;
        for _ in 0..setting("OVERLAY_DP_CHAOS_DISASTERS").unwrap_or(0) {
            let old = match archive.take() {
                Some(old) => old,
                None => self.archive()?,
            };
            self.run(INTERLUDE)?;
            self.mend_and_check()?;
            let all = [Disaster::SNAPSHOTS.as_slice(), &Disaster::LOSSES].concat();
            let kind = all[self.plan.random_range(0..all.len())];
            self.survive(kind, Some(&old))?;
            // A host that is installed anew has no use for the snapshots of its predecessor.
            archive = (!kind.reinstalls()).then_some(old);
        }
        Ok(())
    }

    fn event(&mut self) -> Result<()> {
        match self.rng.random_range(0..100) {
            0..30 => self.add_container(),
            30..48 => self.remove_container(),
            48..56 => self.create_network(),
            56..60 => self.remove_network(),
            60..64 => self.change_role(),
            64..82 => self.break_something(),
            _ => self.mend_something(),
        }
    }

    /// What must be true at any time.
    fn check_invariants(&mut self) -> Result<()> {
        self.cluster.check_running()?;
        self.check_guards()?;
        self.sentry.iter().try_for_each(Sentry::check_denied)?;
        self.ledger.no_address_twice()
    }

    /// Mends everything, and compares what the hosts have with what was acknowledged.
    fn mend_and_check(&mut self) -> Result<()> {
        self.mend_all()?;
        self.spares_agents = true;
        self.cluster.wait_settled(HEALED)?;
        self.note("all mended");
        self.settle_doubts()?;
        self.check_invariants()?;
        self.nothing_is_lost()?;
        self.wait_same_state()?;
        self.guards.iter().try_for_each(Guard::wait_open_port)?;
        self.all_reach_each_other()?;
        self.note("nothing is lost, and all containers reach each other");
        self.spares_agents = false;
        Ok(())
    }

    /// Everything is mended; then everything must be right; then everything goes.
    fn conclude(mut self) -> Result<()> {
        self.mend_and_check()?;
        self.spares_agents = true;
        self.lab.verify_clean(HEALED)?;
        self.note("verify is clean");
        self.sentry.take().map_or(Ok(()), Sentry::finish)?;
        self.remove_all()?;
        self.check_guards()?;
        self.lab.verify_clean(HEALED)?;
        self.note("all is removed, and verify is clean");
        self.nothing_is_left()
    }

    /// A random one of these.
    fn pick<T: Copy>(&mut self, of: &[T]) -> Option<T> {
        match of.len() {
            0 => None,
            count => Some(of[self.rng.random_range(0..count)]),
        }
    }

    /// For the reader of a failure.
    fn note(&self, what: &str) {
        println!("{:8.3} {what}", self.started.elapsed().as_secs_f64());
    }
}
