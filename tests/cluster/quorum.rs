//! Managers that fail: a minority, a majority, and all of them at once.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use overlay_lab::{Cluster, Container, Lab, all_reach_each_other, test, wait_until};

use crate::cluster::{BIN, HEALED, SOON, column, long_ping, nothing_lost, one_on_each, spec};

/// How long an agent waits for a manager that is alive, but doesn't answer it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

#[test]
fn managers_fail() {
    test(BIN, spec(5), |lab| {
        let mut cluster = Cluster::start(lab, 3, "")?;
        let containers = one_on_each(lab, &cluster)?;
        ensure!(cluster.managers(4)? == [1, 2, 3]);
        a_host_without_a_path_to_the_leader_names_it(lab, &cluster)?;
        let first = a_lost_minority_is_unnoticed(lab, &mut cluster, &containers)?;
        let second = without_quorum_what_runs_goes_on(lab, &mut cluster, &containers)?;
        for number in [first, second] {
            cluster.revive(number)?;
        }
        cluster.wait_settled(HEALED)?;
        lab.host(5).overlay("network create again")?;
        all_reach_each_other(&containers, SOON)?;
        lab.verify_clean(HEALED)?;
        all_at_once(lab, &mut cluster, &containers)
    });
}

fn a_host_without_a_path_to_the_leader_names_it(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader(4)?;
    // After a change, the host asks the leader first.
    lab.host(4).overlay("network create connected")?;
    lab.partition(&[4], &[leader])?;
    let follows = format!("follows host{leader}");
    lab.host(4)
        .overlay_fails("network create cut-off", &[&follows])?;
    // Gossip still reports the leader as alive, but queries no longer wait for it.
    let began = Instant::now();
    lab.host(4)
        .overlay_fails("network inspect cut-off", &["no network 'cut-off'"])?;
    ensure!(began.elapsed() < HANDSHAKE_TIMEOUT, "{:?}", began.elapsed());
    lab.heal()?;
    cluster.wait_settled(HEALED)?;
    lab.verify_clean(HEALED)
}

/// The leader dies. Returns its number.
fn a_lost_minority_is_unnoticed(
    lab: &Lab,
    cluster: &mut Cluster,
    containers: &[Container],
) -> Result<usize> {
    let run = long_ping(&containers[3], &containers[4])?;
    let leader = cluster.leader(4)?;
    cluster.die(leader)?;
    // Each command is given once: waiting for an election is not the user's part.
    lab.host(4).overlay("network create without-one")?;
    let ns = lab.add_container("x1")?;
    let added = Container::attach(lab.host(5), &ns, "x1", "--network without-one")?;
    for other in cluster.running() {
        let names = column(lab, other, "network ls", "name")?;
        ensure!(names.contains(&"without-one".to_owned()), "host{other}");
    }
    added.detach(lab.host(5))?;
    nothing_lost(run)?;
    Ok(leader)
}

/// A second of three managers dies. Returns its number.
fn without_quorum_what_runs_goes_on(
    lab: &Lab,
    cluster: &mut Cluster,
    containers: &[Container],
) -> Result<usize> {
    let (c4, c5) = (&containers[3], &containers[4]);
    let victim = *cluster
        .managers(4)?
        .iter()
        .find(|number| cluster.is_running(**number))
        .context("no manager is left")?;
    cluster.die(victim)?;
    wait_until("the managers can't agree", SOON, || {
        lab.host(4)
            .overlay_json("cluster status")
            .is_ok_and(|status| status["quorum"] == false)
    })?;
    let run = long_ping(c4, c5)?;

    for line in [
        "network ls",
        "network inspect uber-net",
        "container ls",
        "fdb show",
        "host ls",
        "cluster status",
        "status",
    ] {
        lab.host(5).overlay(line).context("without quorum")?;
    }
    wait_until("status says why nothing can be changed", SOON, || {
        lab.host(5).overlay_json("status").is_ok_and(|status| {
            status["findings"]
                .to_string()
                .contains("managers-unreachable")
        })
    })?;
    let ns = lab.add_container("x2")?;
    for round in 1..=3 {
        let added = Container::attach(lab.host(5), &ns, "x2", "--network uber-net")
            .with_context(|| format!("attach {round} from leased addresses, without quorum"))?;
        c4.wait_reaches(&added, SOON)?;
        added.detach(lab.host(5))?;
    }
    let left = *cluster.running().first().context("no host is left")?;
    for (number, line) in [
        (4, "network create too-few"),
        (left, "network create too-few"),
        (4, "network rm without-one"),
        (left, "token rotate"),
        (left, "host rm --force host5"),
    ] {
        let asked = Instant::now();
        lab.host(number).overlay_fails(line, &["manager"])?;
        ensure!(asked.elapsed() < 2 * SOON, "{line}: {:?}", asked.elapsed());
    }
    // An agent starts without them, too.
    cluster.kill(4);
    cluster.restart(4)?;
    ensure!(column(lab, 4, "network ls", "name")?.contains(&"uber-net".to_owned()));
    nothing_lost(run)?;
    Ok(victim)
}

/// No agent is left; then all are there again.
fn all_at_once(lab: &Lab, cluster: &mut Cluster, containers: &[Container]) -> Result<()> {
    let run = long_ping(&containers[3], &containers[0])?;
    let before = column(lab, 1, "network ls", "name")?;
    cluster.running().iter().for_each(|n| cluster.kill(*n));
    for number in 1..=5 {
        cluster.restart(number)?;
    }
    cluster.wait_settled(HEALED)?;
    ensure!(column(lab, 5, "network ls", "name")? == before);
    lab.host(5).overlay("network create after-all")?;
    nothing_lost(run)?;
    all_reach_each_other(containers, SOON)?;
    lab.verify_clean(HEALED)
}

#[test]
fn backup_and_restore() {
    test(BIN, spec(3), |lab| {
        let mut cluster = Cluster::start(lab, 2, "")?;
        let containers = one_on_each(lab, &cluster)?;
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("backup");
        let shown = file.display();
        lab.host(2).overlay(&format!("cluster backup {shown}"))?;
        let mode = fs::metadata(&file)?.permissions().mode();
        ensure!(mode & 0o077 == 0, "others may read it: {mode:o}");
        // Every night to the same file; but nothing else is written over.
        lab.host(2).overlay(&format!("cluster backup {shown}"))?;
        let notes = dir.path().join("notes");
        fs::write(&notes, "mine")?;
        let over = format!("cluster backup {}", notes.display());
        lab.host(2).overlay_fails(&over, &["no backup"])?;
        ensure!(fs::read_to_string(&notes)? == "mine", "it is gone");
        let restore = format!("cluster restore {shown}");
        lab.host(1).overlay_fails(&restore, &["agent"])?;

        // Both managers are lost; only host1's address comes back.
        cluster.die(2)?;
        cluster.kill(1);
        lab.host(1).overlay("detach --force")?;
        let mut damaged = fs::read(&file)?;
        let middle = damaged.len() / 2;
        damaged[middle] ^= 1;
        let bad = dir.path().join("damaged");
        fs::write(&bad, damaged)?;
        lab.host(1)
            .overlay_fails(&format!("cluster restore {}", bad.display()), &["backup"])?;
        lab.host(1).overlay(&restore)?;
        cluster.restart(1)?;

        // Host3 finds it by itself, and what was agreed is agreed.
        wait_until("host3 follows the restored manager", HEALED, || {
            lab.host(3)
                .overlay_json("cluster status")
                .is_ok_and(|status| status["quorum"] == true)
        })?;
        ensure!(column(lab, 1, "network ls", "name")? == ["uber-net"]);
        lab.host(3).overlay("network create after")?;
        lab.host(1).overlay("host rm --force host2")?;
        // Host3 has said which addresses it has, so others are granted at once.
        let again = Container::add(lab, 1, lab.c(1), "test.1")?;
        containers[2].wait_reaches(&again, SOON)?;
        ensure!(again.ip != containers[2].ip, "{}", again.ip);
        lab.verify_clean(HEALED)
    });
}
