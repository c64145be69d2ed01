//! The only manager is lost, and there is no backup. Host2 takes over, with a new CA.

use anyhow::{Context, ensure};
use overlay_lab::{Cluster, all_reach_each_other, join_args, test};

use super::{Blocked, add, addresses_are_unique, entries, lists, show, wait_names, wait_whole};
use crate::cluster::{BIN, HEALED, SOON, long_ping, nothing_lost, spec};

#[test]
fn no_manager_and_no_backup_is_left() {
    test(BIN, spec(4), |lab| {
        // As in the systemd unit.
        let mut cluster = Cluster::start(lab, 1, "--on-exit keep")?;
        let (old, new) = (lab.host(1), lab.host(2));
        let old_join = join_args(old, false)?;
        old.overlay("network create net")?;
        old.overlay("network create vault --encrypted")?;
        let a = add(lab, 2, "a", "net")?;
        let b = add(lab, 3, "b", "net")?;
        let c = add(lab, 4, "c", "net")?;
        let db = add(lab, 4, "db", "net")?;
        let sealed = [add(lab, 2, "s2", "vault")?, add(lab, 3, "s3", "vault")?];
        all_reach_each_other([&a, &b, &c].into_iter().chain(&sealed), SOON)?;
        let blocked = Blocked::by_policy(old, &b, &db)?;
        let runs = [long_ping(&a, &b)?, long_ping(&c, &b)?];

        // The worker that takes over is not the one that knows the most.
        wait_whole(&cluster, &[1])?;
        lab.partition(&[1], &[2])?;
        old.overlay("network create last")?;
        let kept = add(lab, 3, "kept", "last")?;
        cluster.power_off(1)?;
        lab.heal()?;

        let preview = show(new, "cluster recover")?;
        ensure!(preview.contains("Nothing has changed") && preview.contains("new CA"));
        ensure!(cluster.managers(2)? == [1]);
        let report = show(new, "cluster recover --force")?;
        ensure!(entries(&report, "managers") == ["host2"], "{report}");
        let audit = r#"action="cluster.recover" object="host2" host="host2" front_end="cli""#;
        ensure!(new.log().matches(audit).count() == 1);
        lists(&report, "taken in from other hosts", &["network last"])?;
        let gone = "host host1 doesn't answer: it can't join the new CA";
        lists(&report, "not heard", &[gone])?;
        let mut lines = report.lines();
        let join = lines.find_map(|line| line.trim().strip_prefix("overlay-dp attach "));
        let join = join.context("no command for the other hosts")?;
        for number in [3, 4] {
            cluster.restart_with(number, join)?;
        }
        wait_whole(&cluster, &[2])?;
        new.overlay("host rm --force host1")?;
        lab.host(3).overlay("network create after")?;
        let neighbour = add(lab, 4, "neighbour", "last")?;
        addresses_are_unique(&[&kept, &neighbour])?;
        neighbour.wait_reaches(&kept, SOON)?;

        // The units' configuration still has the old address and token.
        for number in [3, 2] {
            cluster.restart_with(number, &old_join)?;
        }
        wait_whole(&cluster, &[2])?;
        let networks = ["net", "vault", "last", "after"];
        wait_names(lab, &[2, 3, 4], "network", &networks)?;
        all_reach_each_other(&sealed, HEALED)?;
        runs.into_iter().try_for_each(nothing_lost)?;
        blocked.held()?;
        lab.verify_clean(HEALED)
    });
}
