//! Two of three managers are lost, and the third has missed their last change.

use anyhow::{Result, ensure};
use overlay_lab::{Cluster, Lab, all_reach_each_other, test, wait_until};

use super::{add, addresses_are_unique, entries, lists, show, wait_names, wait_whole};
use crate::cluster::{BIN, HEALED, SOON, long_ping, nothing_lost, one_on_each, spec};

#[test]
fn a_majority_of_the_managers_is_lost() {
    test(BIN, spec(4), |lab| {
        let mut cluster = Cluster::start(lab, 3, "")?;
        let containers = one_on_each(lab, &cluster)?;
        a_whole_cluster_is_left_alone(lab, &cluster)?;
        let run = long_ping(&containers[3], &containers[2])?;

        lab.partition(&[1, 2], &[3])?;
        lab.host(1).overlay("network create missed")?;
        wait_names(lab, &[4], "network", &["uber-net", "missed"])?;
        cluster.die(1)?;
        cluster.die(2)?;
        lab.heal()?;
        let survivor = lab.host(3);
        wait_until("the survivor has no quorum", SOON, || {
            let status = survivor.overlay_json("cluster status");
            status.is_ok_and(|status| status["quorum"] == false)
        })?;

        let preview = show(survivor, "cluster recover")?;
        ensure!(entries(&preview, "managers") == ["host3"], "{preview}");
        ensure!(entries(&preview, "demoted to worker") == ["host1", "host2"]);
        lists(&preview, "taken in from other hosts", &["network missed"])?;
        ensure!(preview.contains("Nothing has changed"), "{preview}");
        let status = survivor.overlay_json("cluster status")?;
        let is_unchanged = status["quorum"] == false && status["last_recovery"].is_null();
        ensure!(
            is_unchanged && cluster.managers(3)? == [1, 2, 3],
            "{status}"
        );

        let report = show(survivor, "cluster recover --force")?;
        ensure!(report.contains("The cluster is recovered"), "{report}");
        for heading in ["managers", "demoted to worker", "taken in from other hosts"] {
            ensure!(entries(&report, heading) == entries(&preview, heading));
        }
        // Each command is given once: waiting for the new manager is not the user's part.
        lab.host(4).overlay("network create after")?;
        let new = add(lab, 4, "new", "uber-net")?;
        new.wait_reaches(&containers[2], SOON)?;
        wait_whole(&cluster, &[3])?;

        // Together they are a majority of the former managers.
        lab.plug(1)?;
        lab.plug(2)?;
        cluster.restart(1)?;
        cluster.restart(2)?;
        wait_whole(&cluster, &[3])?;
        wait_names(lab, &[1, 2], "network", &["uber-net", "missed", "after"])?;
        survivor.overlay("host promote host1 host2")?;
        wait_whole(&cluster, &[1, 2, 3])?;
        lab.host(1).overlay("network rm missed")?;

        nothing_lost(run)?;
        let all: Vec<_> = containers.iter().chain([&new]).collect();
        addresses_are_unique(&all)?;
        all_reach_each_other(all, SOON)?;
        lab.verify_clean(HEALED)
    });
}

/// `--force` by mistake costs neither managers nor the CA.
fn a_whole_cluster_is_left_alone(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let said = show(lab.host(2), "cluster recover --force")?;
    ensure!(said.starts_with("Nothing to recover"), "{said}");
    lab.host(4)
        .overlay_fails("cluster recover --force", &["manager", "is running"])?;
    wait_whole(cluster, &[1, 2, 3])
}
