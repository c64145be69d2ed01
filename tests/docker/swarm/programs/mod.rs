//! Real programs are no worse off with our driver than with Docker's, without any label of ours.
//!
//! ```text
//!   host1: clients ─┬─ nginx, HAProxy, Traefik ── web      host2, host3
//!                   ├─ gunicorn ───────────────── cache    host3
//!                   ├─ pgbouncer ──────────────── db       host3
//!                   └─ a standby database, and etcd        all hosts
//! ```
//!
//! A swarm with each driver runs this stack through all events. They run one after the other, because even an idle
//! one takes much of a small machine.

mod outcomes;
mod swarm;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_lab::{Background, Debian, setting};

use super::bed::{DRIVER, EVENTUALLY, wait_slowly, with_hosts};
use crate::BIN;
use outcomes::Outcomes;
use swarm::{SERVERS, Swarm, UNPLACEABLE};

/// By then, Swarm has marked a silent node as down.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of tasks in a release.
const TASKS: usize = 5;

type Event = fn(&Swarm<'_, '_>) -> Result<()>;

const EVENTS: [(&str, Event); 6] = [
    ("a first start", start),
    ("an update", |swarm| release(swarm, "2")),
    ("a release keeps crashing", |swarm| {
        fail_and_repair(swarm, "crashing", "3")
    }),
    ("a task can't be placed", |swarm| {
        fail_and_repair(swarm, UNPLACEABLE, "4")
    }),
    ("a node is lost", lose_node),
    ("removal", remove),
];

#[test]
#[ignore = "it takes ten minutes, and needs many programs: see docs/testing.md"]
fn no_program_is_worse_off_than_with_dockers_driver() {
    let debian = Debian::with_engines().expect("another Debian's programs");
    let files = tempfile::tempdir_in("/tmp").unwrap();
    prepare(files.path()).unwrap();
    let [dockers, ours] = ["overlay", DRIVER].map(|driver| {
        let mut all = Vec::new();
        with_hosts(BIN, 3, Some(&debian), |bed| {
            if driver != DRIVER {
                bed.lab.ends_without_agents();
            }
            let swarm = Swarm::create(bed, driver, files.path())?;
            for (name, event) in EVENTS {
                all.push(swarm.observe(event).context(name)?);
            }
            swarm.bed.lab.heal()
        });
        all
    });
    compare(&dockers, &ours);
}

fn prepare(files: &Path) -> Result<()> {
    fs::write(files.join("get.c"), include_str!("files/get.c"))?;
    fs::write(files.join("clients.mjs"), include_str!("files/clients.mjs"))?;
    let mut script = Command::new("sh");
    script
        .args(["-ec", include_str!("files/prepare.sh")])
        .current_dir(files);
    Background::start(script)?
        .finish(EVENTUALLY)?
        .ok()
        .map(drop)
}

/// Prints a table of all outcomes, and fails at the end if one is worse.
fn compare(dockers: &[Outcomes], ours: &[Outcomes]) {
    let mut worse = Vec::new();
    println!("| event | client | Docker's: lost | longest | ours: lost | longest |");
    for (index, (event, _)) in EVENTS.iter().enumerate() {
        for (client, expected) in &dockers[index] {
            let seen = &ours[index][client];
            let row = format!("| {event} | {client} | {expected} | {seen} |");
            println!("{row}");
            worse.extend(seen.is_worse_than(expected).then_some(row));
        }
    }
    assert!(
        worse.is_empty(),
        "worse than with Docker's driver:\n{}",
        worse.join("\n")
    );
}

/// The script must have waited for the database's name, and its own name must go with it.
fn start(swarm: &Swarm<'_, '_>) -> Result<()> {
    release(swarm, "1")?;
    let mut state = String::new();
    wait_slowly("the script has ended", || {
        state = swarm.manage("service ps --format {{.DesiredState}}:{{.CurrentState}} app_seed")?;
        Ok(state.starts_with("Shutdown"))
    })?;
    ensure!(
        state.contains("Complete"),
        "the script has started before its database: {state}"
    );
    wait_slowly("its name is gone", || {
        Ok(swarm.in_client("getent ahostsv4 seed").is_err())
    })
}

fn release(swarm: &Swarm<'_, '_>, name: &str) -> Result<()> {
    swarm.deploy(SERVERS, name)?;
    swarm.wait_for_release(name, &[2, 3], TASKS)?;
    swarm.wait_until_served()
}

fn fail_and_repair(swarm: &Swarm<'_, '_>, broken: &str, repaired: &str) -> Result<()> {
    swarm.deploy(SERVERS, broken)?;
    sleep(outage());
    release(swarm, repaired)
}

/// All its tasks but etcd's member move to the other worker. The single servers may only do so after a fixed time,
/// because the phase of Swarm's heartbeats would decide the comparison.
fn lose_node(swarm: &Swarm<'_, '_>) -> Result<()> {
    swarm.bed.lab.partition(&[1, 2], &[3])?;
    sleep(outage().max(NODE_TIMEOUT));
    swarm.label_node(2, "data=true")?;
    swarm.wait_for_release("4", &[2], TASKS - 1)?;
    swarm.wait_until_served()
}

fn remove(swarm: &Swarm<'_, '_>) -> Result<()> {
    swarm.manage("service rm app_web app_cache app_db")?;
    sleep(outage());
    Ok(())
}

/// For how long the servers stay away in the events that don't end by themselves.
fn outage() -> Duration {
    Duration::from_secs(setting("OVERLAY_DP_OUTAGE_SECONDS").unwrap_or(15))
}
