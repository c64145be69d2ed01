//! The backup is from the cluster's first minute, so it knows none of the hosts that still run.

use anyhow::Result;
use overlay_lab::{Cluster, Lab, all_reach_each_other, join_args, test};

use super::{Blocked, add, addresses_are_unique, lists, show, wait_whole};
use crate::cluster::{BIN, HEALED, SOON, long_ping, nothing_lost, spec};

#[test]
fn workers_find_a_restored_manager_at_its_former_address() {
    test(BIN, spec(3), |lab| restore_on(lab, 1));
}

#[test]
fn one_worker_is_given_the_address_of_a_restored_manager() {
    test(BIN, spec(4), |lab| restore_on(lab, 4));
}

/// Host1 loses its disk, and the backup is restored on host `number`.
fn restore_on(lab: &Lab, number: usize) -> Result<()> {
    let mut cluster = Cluster::start_on(lab, 1, 1, "--on-exit keep")?;
    let (old, new) = (lab.host(1), lab.host(number));
    let file = lab.dir().join("backup");
    old.overlay(&format!("cluster backup {}", file.display()))?;
    cluster.join_all(2..=3, &join_args(old, false)?)?;
    old.overlay("network create net")?;
    let (a, b) = (add(lab, 2, "a", "net")?, add(lab, 3, "b", "net")?);
    let db = add(lab, 3, "db", "net")?;
    a.wait_reaches(&b, SOON)?;
    let blocked = Blocked::by_policy(old, &a, &db)?;
    let run = long_ping(&a, &b)?;
    cluster.power_off(1)?;
    old.wipe_disk()?;
    lab.power_on(1)?;

    new.overlay(&format!("cluster restore {}", file.display()))?;
    cluster.restart(number)?;
    if new.ip != old.ip {
        cluster.restart_with(2, &join_args(new, false)?)?;
    }
    wait_whole(&cluster, &[number])?;
    let status = show(new, "cluster status")?;
    let later = ["host host2", "host host3", "network net", "policy closed"];
    lists(&status, "taken in from other hosts", &later)?;

    let next = add(lab, number, "next", "net")?;
    addresses_are_unique(&[&a, &b, &db, &next])?;
    all_reach_each_other([&a, &b, &next], SOON)?;
    nothing_lost(run)?;
    blocked.held()?;
    lab.verify_clean(HEALED)
}
