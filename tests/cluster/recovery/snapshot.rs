//! The only manager's machine is put back to a snapshot. Host4 has joined since.

use anyhow::{Result, ensure};
use overlay_lab::{Cluster, Lab, all_reach_each_other, join_args, test, wait_until};

use super::{
    Blocked, REMEDY, add, addresses_are_unique, lists, metric, show, wait_conflicts, wait_names,
    wait_whole,
};
use crate::cluster::{BIN, HEALED, SOON, long_ping, nothing_lost, spec};

const METRIC: &str = "overlay_dp_cluster_history_conflicts";

#[test]
fn the_manager_is_put_back_to_a_snapshot() {
    test(BIN, spec(4), |lab| {
        let mut cluster = Cluster::start_on(lab, 3, 1, "")?;
        let manager = lab.host(1);
        manager.overlay("network create net")?;
        let client = add(lab, 2, "client", "net")?;
        // In the snapshot, the manager has addresses that it can assign without asking.
        add(lab, 1, "brief", "net")?.detach(manager)?;
        cluster.kill(1);
        let snapshot = lab.snapshot(1)?;
        cluster.restart(1)?;

        cluster.join(4, &join_args(manager, false)?)?;
        manager.overlay("network create later")?;
        let db = add(lab, 3, "db", "net")?;
        let late = add(lab, 4, "late", "net")?;
        let blocked = Blocked::by_policy(manager, &client, &db)?;
        late.wait_reaches(&client, SOON)?;
        let run = long_ping(&late, &client)?;
        wait_whole(&cluster, &[1])?;
        ensure!(metric(manager, METRIC)? == 0);

        cluster.power_off(1)?;
        snapshot.roll_back()?;
        cluster.power_on(1)?;
        // From the first moment on, before the operator can have seen anything.
        nothing_is_changed(lab)?;
        let unknown = lab.host(4).ip.to_string();
        wait_conflicts(manager, &["host2", "host3", &unknown])?;
        the_conflict_is_reported(lab)?;
        wait_names(lab, &[2, 3, 4], "network", &["net", "later"])?;

        let preview = show(manager, "cluster recover")?;
        wait_names(lab, &[1], "network", &["net"])?;
        let report = show(manager, "cluster recover --force")?;
        for output in [&preview, &report] {
            let later = ["host host4", "network later", "policy closed"];
            lists(output, "taken in from other hosts", &later)?;
        }
        manager.overlay("network create other")?;
        let new = add(lab, 1, "new", "net")?;
        wait_whole(&cluster, &[1])?;
        wait_names(lab, &[1, 2, 3, 4], "network", &["net", "later", "other"])?;
        ensure!(metric(manager, METRIC)? == 0);
        cluster.check_running()?;

        addresses_are_unique(&[&client, &db, &late, &new])?;
        all_reach_each_other([&client, &late, &new], SOON)?;
        nothing_lost(run)?;
        blocked.held()?;
        lab.verify_clean(HEALED)
    });
}

fn nothing_is_changed(lab: &Lab) -> Result<()> {
    let (manager, ns) = (lab.host(1), lab.c(1).name());
    let attach = format!("container add refused --network net --netns {ns}");
    manager.overlay_fails(&attach, &[REMEDY])?;
    manager.overlay_fails("network create refused", &[REMEDY])?;
    let words = ["overlay-dp cluster recover", "on a manager"];
    lab.host(2).overlay_fails("network create refused", &words)
}

fn the_conflict_is_reported(lab: &Lab) -> Result<()> {
    let manager = lab.host(1);
    let names_it = |text: &str| {
        let mut lines = text.lines();
        lines.any(|line| line.contains("host2") && line.contains(REMEDY))
    };
    for line in ["status", "cluster status"] {
        let output = show(manager, line)?;
        ensure!(names_it(&output), "{line}:\n{output}");
    }
    for host in [manager, lab.host(3)] {
        let verified = host.overlay_any("verify")?;
        println!("{}{}", verified.stdout, verified.stderr);
        let is_reported = !verified.status.success() && names_it(&verified.stdout);
        ensure!(is_reported, "{}: {verified:?}", host.ns.label());
    }
    ensure!(metric(manager, METRIC)? == 3);
    wait_until("the log names the conflict", SOON, || {
        names_it(&manager.log())
    })
}
