//! Recoveries that involve an earlier release: its backups, and its workers.
//!
//! The backups of 0.3.0 to 0.5.0 need hosts of their own, because their NAT traversal opens ports on all addresses. The
//! crate `overlay-cluster` restores the others without a data plane.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use overlay_lab::{
    Cluster, Container, Host, LabSpec, Ns, all_reach_each_other, join_args, released, test,
    wait_until,
};

use super::{BIN, NOTICED};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");
/// What most backups have.
const NETWORKS: &str = "lan secret uber-net";
const SERVICES: &str = "db web";

#[test]
fn a_backup_of_0_3_0_restores() {
    restores(
        "0fd87a7e",
        &format!("{NETWORKS} late swarm-net"),
        &format!("{SERVICES} ftp"),
        &format!("by-name web-only smtp {}", numbered_policies()),
    );
}

#[test]
fn a_backup_of_0_4_0_restores() {
    restores(
        "16816d0b",
        &format!("{NETWORKS} late swarm-net"),
        &format!("{SERVICES} ftp task"),
        &format!("by-name web-only smtp try {}", numbered_policies()),
    );
}

#[test]
fn a_backup_of_0_5_0_restores() {
    restores(
        "7095364b",
        &format!("{NETWORKS} late swarm-net cloud"),
        &format!("{SERVICES} ftp task updating wandering"),
        &format!("by-name web-only smtp try list {}", numbered_policies()),
    );
}

fn numbered_policies() -> String {
    Vec::from_iter((1..=33).map(|number| format!("p{number}"))).join(" ")
}

/// None of the backup's hosts is left.
fn restores(commit: &str, networks: &str, services: &str, policies: &str) {
    test(BIN, LabSpec::default(), |lab| {
        let (manager, worker) = (lab.host(1), lab.host(2));
        manager.overlay(&format!("cluster restore {RELEASED}/{commit}/backup"))?;
        let first = lab.start_agent(1, "")?;
        // The backup's worker may have had the address of host2.
        manager.overlay("host rm --force h2")?;
        let second = lab.start_agent(2, &join_args(manager, false)?)?;
        for (kind, expected) in [
            ("network", networks),
            ("service", services),
            ("policy", policies),
        ] {
            let mut expected: Vec<&str> = expected.split(' ').collect();
            expected.sort_unstable();
            let found = names(worker, kind)?;
            ensure!(found == expected, "{found:?}");
        }

        // Its worker hasn't answered, so at first hosts only get addresses that they reclaim.
        let attach = |host, ns: &Ns| Container::attach(host, ns, ns.label(), "--network lan");
        let mut added = None;
        wait_until("new addresses are granted", NOTICED, || {
            added = attach(manager, lab.c(1)).ok();
            added.is_some()
        })?;
        let containers = [added.context("no container")?, attach(worker, lab.c(2))?];
        all_reach_each_other(&containers, NOTICED)?;
        Ok([first, second])
    });
}

/// The manager comes back from a snapshot, and nothing that the worker knows is lost.
#[test]
fn a_released_worker_is_ahead_of_its_manager() {
    let released = released();
    test(BIN, LabSpec::default(), |lab| {
        let (manager, worker) = (lab.host(1), lab.host(2));
        worker.install(Path::new(&released));
        let mut cluster = Cluster::start(lab, 1, "--on-exit keep")?;
        cluster.kill(1);
        let snapshot = lab.snapshot(1)?;
        cluster.restart(1)?;
        worker.overlay("network create later --vni 5000 --subnet 10.50.0.0/24")?;
        let kept = Container::attach(worker, lab.c(2), "kept", "--network later")?;

        cluster.power_off(1)?;
        snapshot.roll_back()?;
        cluster.power_on(1)?;
        wait_until("the manager reports the worker", NOTICED, || {
            is_reported(manager, "cluster recover --force")
        })?;
        worker.overlay_fails("network create refused", &["cluster recover"])?;
        ensure!(names(worker, "network")? == ["later"]);
        let report = manager.overlay("cluster recover --force")?;
        worker.overlay("network create other")?;
        ensure!(report.contains("network later"), "{report}");
        wait_until("both have all networks", NOTICED, || {
            let has_all =
                |host| names(host, "network").is_ok_and(|names| names == ["later", "other"]);
            has_all(manager) && has_all(worker)
        })?;
        let new = Container::attach(manager, lab.c(1), "new", "--network later")?;
        ensure!(new.ip != kept.ip, "{}", new.ip);
        new.wait_reaches(&kept, NOTICED)?;
        lab.verify_clean(NOTICED)
    });
}

/// Whether `verify` on the manager reports host2, with these words in the remedy.
fn is_reported(manager: &Host, remedy: &str) -> bool {
    let found = manager.differences().unwrap_or_default();
    let is_it = |line: &String| line.starts_with("cluster: host host2") && line.contains(remedy);
    found.iter().any(is_it)
}

/// The names that `overlay-dp <kind> ls` shows, sorted.
fn names(host: &Host, kind: &str) -> Result<Vec<String>> {
    let rows = host.overlay_json(&format!("{kind} ls"))?;
    let rows = rows.as_array().context("not a list")?.iter();
    let names = rows.filter_map(|row| Some(row["name"].as_str()?.to_owned()));
    let mut names: Vec<String> = names.collect();
    names.sort();
    Ok(names)
}
