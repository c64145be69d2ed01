//! Hosts on three continents: round trips of 250 ms, and 1 % of the packets get lost.

use std::time::{Duration, Instant};

use anyhow::ensure;
use overlay_lab::{Cluster, all_reach_each_other, ping, test};

use crate::cluster::{BIN, HEALED, column, one_on_each, spec};

#[test]
fn managers_on_three_continents_agree_and_replace_their_leader() {
    test(BIN, spec(3), |lab| {
        let _distance = lab.move_apart(Duration::from_millis(250), 1)?;
        let mut cluster = Cluster::start(lab, 1, "")?;
        let timed = |host: usize, line: &str| {
            let began = Instant::now();
            let done = lab.host(host).overlay(line);
            println!("host{host}: {line}: {:.1?}", began.elapsed());
            done
        };
        timed(1, "host promote host2 host3")?;
        cluster.wait_settled(HEALED)?;
        ensure!(cluster.managers(3)? == [1, 2, 3]);
        let containers = one_on_each(lab, &cluster)?;
        let pinged = ping(&containers[1].ns, containers[2].ip, 5, 56, false)?;
        ensure!(pinged.avg_ms >= 250.0, "not far: {}", pinged.output);
        for host in 1..=3 {
            timed(host, &format!("network create of-{host}"))?;
        }
        ensure!(cluster.leader(2)? == 1, "a live leader was replaced");
        ensure!(!lab.logs().contains("host down"), "a live host was down");

        cluster.die(1)?;
        timed(2, "network create without-1")?;
        cluster.revive(1)?;
        cluster.wait_settled(HEALED)?;
        all_reach_each_other(&containers, HEALED)?;
        let mut names = column(lab, 1, "network ls", "name")?;
        names.sort();
        ensure!(names == ["of-1", "of-2", "of-3", "uber-net", "without-1"]);
        lab.verify_clean(HEALED)
    });
}
