//! The cluster is recovered on both sides of a partition, and each side gives out the same VNI.
//!
//! ```text
//!   host1 (manager), host3: network left   ╳   host2 (manager), host4: network right
//! ```

use anyhow::ensure;
use overlay_lab::{Cluster, all_reach_each_other, test, wait_until};

use super::{Blocked, REMEDY, add, entries, lists, show, wait_detached, wait_names, wait_whole};
use crate::cluster::{BIN, HEALED, SOON, column, long_ping, nothing_lost, spec};

#[test]
fn both_sides_of_a_partition_are_recovered() {
    test(BIN, spec(4), |lab| {
        let cluster = Cluster::start(lab, 2, "")?;
        lab.partition(&[1, 3], &[2, 4])?;
        for number in [1, 2] {
            let report = lab.host(number).overlay("cluster recover --force")?;
            ensure!(entries(&report, "managers") == [format!("host{number}")]);
        }
        let left = lab.host(3).overlay_json("network create left")?;
        let right = lab.host(4).overlay_json("network create right")?;
        ensure!(left["vni"] == right["vni"] && left["subnet"] == right["subnet"]);
        let winners = [
            add(lab, 2, "r2", "right --ip 10.0.0.20")?,
            add(lab, 4, "r4", "right --ip 10.0.0.40")?,
        ];
        let lost = add(lab, 3, "lost", "left --ip 10.0.0.30")?;
        all_reach_each_other(&winners, SOON)?;
        let run = long_ping(&winners[0], &winners[1])?;
        let apart = [
            Blocked::watch(&lost, winners[1].ip)?,
            Blocked::watch(&winners[0], lost.ip)?,
        ];

        lab.heal()?;
        for number in [1, 2] {
            wait_until("each manager reports the conflict", HEALED, || {
                let status = lab.host(number).overlay("status");
                status.is_ok_and(|status| status.contains(REMEDY))
            })?;
            show(lab.host(number), "cluster status")?;
            lab.host(number)
                .overlay_fails("network create refused", &[REMEDY])?;
        }

        // Both have containers, so the later recovery's network wins, although it is the other side's.
        let report = show(lab.host(1), "cluster recover --force")?;
        lists(&report, "taken in from other hosts", &["network right"])?;
        let dropped = entries(&report, "dropped");
        let is_listed = matches!(dropped[..], [line, tokens] if tokens.starts_with("the join tokens")
            && line.starts_with("network left")
            && line.contains("network right")
            && line.ends_with("detached from it: 1"));
        ensure!(is_listed, "{report}");
        wait_whole(&cluster, &[1])?;
        wait_names(lab, &[1, 2, 3, 4], "network", &["right"])?;
        wait_detached(lab.host(3), &lost)?;
        ensure!(!column(lab, 4, "container ls", "name")?.contains(&lost.name));
        apart.into_iter().try_for_each(Blocked::held)?;

        // The loser's host is part of the winner like any other.
        add(lab, 3, "r3", "right")?.wait_reaches(&winners[0], SOON)?;
        nothing_lost(run)?;
        lab.verify_clean(HEALED)
    });
}
