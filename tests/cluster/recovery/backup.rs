//! The only manager is lost, and its backup is old.
//!
//! | host | role |
//! |---|---|
//! | 1 | the manager |
//! | 2 | runs all the time |
//! | 3 | alone has heard of the last changes, and is off during the restore |
//! | 4 | was removed after the backup, while it was off |
//! | 5 | joined after the backup |
//! | 6 | restores the backup |

use anyhow::{Context, Result, ensure};
use overlay_lab::{
    Cluster, Container, Lab, all_reach_each_other, join_args, test, token, wait_until,
};

use super::{
    Blocked, add, addresses_are_unique, entries, lists, metric, show, wait_detached, wait_names,
    wait_whole,
};
use crate::cluster::{BIN, HEALED, SOON, long_ping, nothing_lost, spec};

/// Two networks have these, one before and one after the restore.
const CONTESTED: &str = "--vni 6000 --subnet 10.60.0.0/24";

#[test]
fn an_old_backup_is_restored() {
    test(BIN, spec(6), |lab| {
        let mut cluster = Cluster::start_on(lab, 4, 1, "")?;
        let (old, new) = (lab.host(1), lab.host(6));
        for line in [
            "network create net",
            "network create deleted",
            "service create old-web --network net",
            "policy add old-rule --network net --proto icmp",
        ] {
            old.overlay(line)?;
        }
        let client = add(lab, 2, "client", "net")?;
        let removed = add(lab, 4, "removed", "net")?;
        removed.wait_reaches(&client, SOON)?;
        let (file, old_token) = (lab.dir().join("backup"), token(old, false)?);
        old.overlay(&format!("cluster backup {}", file.display()))?;

        cluster.die(4)?;
        cluster.join(5, &join_args(old, false)?)?;
        for line in [
            "host rm --force host4",
            "network create later",
            "service create web --network later",
            "service rm old-web",
            "policy rm old-rule",
            "network rm deleted",
        ] {
            old.overlay(line)?;
        }
        let db = add(lab, 5, "db", "net")?;
        let user = add(lab, 2, "user", "later")?;
        let task = add(lab, 5, "task", "later --service web")?;
        let blocked = Blocked::by_policy(old, &client, &db)?;
        let vip = vip_of_web(lab, 1)?;
        user.wait_reaches(&task, SOON)?;
        let run = long_ping(&user, &task)?;
        let (kept, loser) = only_host3_hears_of_the_last_changes(lab, &mut cluster)?;

        show(new, &format!("cluster restore {}", file.display()))?;
        cluster.restart(6)?;
        the_result_is_listed(&show(new, "cluster status")?)?;
        wait_whole(&cluster, &[6])?;
        let hosts = [2, 5, 6];
        wait_names(lab, &hosts, "network", &["net", "later"])?;
        wait_names(lab, &hosts, "service", &["web"])?;
        wait_names(lab, &hosts, "policy", &["closed"])?;
        ensure!(
            token(new, false)? != old_token,
            "the backup's token is valid"
        );
        ensure!(vip_of_web(lab, 6)? == vip, "the VIP has changed");
        // The backup has no lease for host5.
        let next = add(lab, 6, "next", "net")?;
        addresses_are_unique(&[&client, &db, &next])?;
        next.wait_reaches(&client, SOON)?;

        a_host_that_was_off_is_merged(lab, &mut cluster, &kept, &loser)?;
        the_removed_host_stays_out(&mut cluster, &removed, &client)?;
        let names = ["host1", "host2", "host3", "host5", "host6"];
        wait_names(lab, &[2, 3, 5, 6], "host", &names)?;
        new.overlay("host rm --force host1")?;

        nothing_lost(run)?;
        blocked.held()?;
        // It was the policy that has blocked the pings.
        new.overlay("policy rm closed")?;
        client.wait_reaches(&db, SOON)?;
        lab.verify_clean(HEALED)
    });
}

/// Ends with the manager lost and host3 off. Returns host3's containers in the two last networks.
fn only_host3_hears_of_the_last_changes(
    lab: &Lab,
    cluster: &mut Cluster,
) -> Result<(Container, Container)> {
    wait_whole(cluster, &[1])?;
    lab.partition(&[1, 3], &[2, 5])?;
    let host3 = lab.host(3);
    host3.overlay("network create last --vni 5000 --subnet 10.50.0.0/24")?;
    host3.overlay(&format!("network create loser {CONTESTED}"))?;
    let kept = add(lab, 3, "kept", "last")?;
    let lost = add(lab, 3, "lost", "loser --ip 10.60.0.3")?;
    cluster.die(3)?;
    cluster.power_off(1)?;
    lab.heal()?;
    Ok((kept, lost))
}

fn the_result_is_listed(status: &str) -> Result<()> {
    ensure!(entries(status, "managers") == ["host6"], "{status}");
    let later = [
        "host host5",
        "network later",
        "service web",
        "policy closed",
    ];
    lists(status, "taken in from other hosts", &later)?;
    let deleted = ["network deleted", "service old-web", "policy old-rule"];
    lists(status, "dropped", &deleted)?;
    lists(status, "dropped", &["the join tokens"])?;
    lists(status, "dropped", &["host host4: it was removed"])?;
    lists(status, "not heard", &["host host3 doesn't answer"])
}

/// Of host3's networks, one is taken in, and one has lost its VNI in the meantime.
fn a_host_that_was_off_is_merged(
    lab: &Lab,
    cluster: &mut Cluster,
    kept: &Container,
    lost: &Container,
) -> Result<()> {
    let manager = lab.host(6);
    manager.overlay(&format!("network create winner {CONTESTED}"))?;
    let winners = [
        add(lab, 2, "w2", "winner --ip 10.60.0.20")?,
        add(lab, 5, "w5", "winner --ip 10.60.0.50")?,
    ];
    let apart = [
        Blocked::watch(lost, winners[0].ip)?,
        Blocked::watch(&winners[1], lost.ip)?,
    ];
    all_reach_each_other(&winners, SOON)?;

    cluster.revive(3)?;
    wait_whole(cluster, &[6])?;
    let networks = ["net", "later", "last", "winner"];
    wait_names(lab, &cluster.running(), "network", &networks)?;
    wait_detached(lab.host(3), lost)?;
    let status = show(manager, "cluster status")?;
    lists(&status, "taken in from other hosts", &["network last"])?;
    lists(&status, "dropped", &["network loser"])?;
    let unheard = entries(&status, "not heard");
    ensure!(!unheard.concat().contains("host3"), "{status}");

    let neighbour = add(lab, 2, "neighbour", "last")?;
    addresses_are_unique(&[kept, &neighbour])?;
    neighbour.wait_reaches(kept, SOON)?;
    apart.into_iter().try_for_each(Blocked::held)
}

/// The backup lists host4, and host4 has never heard that it was removed.
fn the_removed_host_stays_out(
    cluster: &mut Cluster,
    removed: &Container,
    member: &Container,
) -> Result<()> {
    let host2 = cluster.host(2);
    let refusals = || {
        metric(
            host2,
            r#"overlay_dp_cluster_refused_total{what="strangers"}"#,
        )
    };
    let before = refusals()?;
    let apart = Blocked::watch(removed, member.ip)?;
    cluster.revive(4)?;
    wait_until("host2 refuses host4", HEALED, || {
        refusals().is_ok_and(|now| now > before)
    })?;
    ensure!(!removed.reaches(member), "its container is in the network");
    cluster.power_off(4)?;
    apart.held()
}

fn vip_of_web(lab: &Lab, host: usize) -> Result<String> {
    let service = lab.host(host).overlay_json("service ls")?;
    let mut rows = service.as_array().into_iter().flatten();
    let web = rows.find(|row| row["name"] == "web");
    let vip = web.and_then(|web| web["vips"][0].as_str());
    Ok(vip.with_context(|| service.to_string())?.to_owned())
}
