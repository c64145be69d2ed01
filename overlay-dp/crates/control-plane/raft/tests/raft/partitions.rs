//! A majority that can talk must elect a leader, whatever the other links do, and wherever a change of the members was
//! interrupted.
//!
//! `PROPTEST_RNG_SEED` chooses the generated faults, and `OVERLAY_DP_SEEDS` is the number of rounds.

use std::sync::atomic::Ordering;
use std::time::Duration;

use overlay_core::cluster_state::Command;
use overlay_core::model::HostId;
use overlay_raft::{ProposeError, Raft, Timings};
use tokio::time::{sleep, timeout};

use super::common::{Cluster, eventually, network, random};

/// How long a message takes.
const DELAY: Duration = Duration::from_millis(10);
/// Earlier faults count as lag, which makes a round trip up to a second long. A leader takes five of those to miss its
/// majority, its followers up to ten to stand, and a repeated election six more.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(21);
/// A change of the members takes fewer messages in a row than this.
const CHANGE_MESSAGES: u32 = 20;
const HOSTS: u64 = 5;

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_majority_does_not_block_the_election() {
    let mut cluster = start(HOSTS).await;
    let leader = cluster.await_leader().await;
    let others = Vec::from_iter((1..=HOSTS).filter(|id| *id != leader));
    cluster.kill(others[3]);
    cluster.net.cut_off(&[leader], &others[1..3]);
    // The follower that still hears the leader gets the longest log, so only that one can win.
    let proposed = cluster.get(leader).propose(network("pending"));
    assert!(timeout(DELAY * 10, proposed).await.is_err());
    assert_recovers(&cluster, "the leader reaches one follower").await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_may_restart_at_any_moment_of_its_demotion() {
    for messages in 0..CHANGE_MESSAGES {
        let mut cluster = start(2).await;
        let leader = cluster.await_leader().await;
        cluster.propose(set_role(leader, false)).await;
        sleep(DELAY * messages).await;
        cluster.net.cut_off(&[leader], &[1, 2]);
        sleep(DELAY * 2).await;
        cluster.crash(leader).await;
        cluster.net.heal();
        assert_recovers(&cluster, &format!("after {messages} messages")).await;
        cluster.await_voters(&[3 - leader]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn generated_partitions_and_changes_of_members_leave_a_leader() {
    let rounds = std::env::var("OVERLAY_DP_SEEDS").map_or(40, |count| count.parse().unwrap());
    let mut cluster = start(HOSTS).await;
    for round in 0..rounds {
        spare_only_a_majority(&cluster);
        assert_recovers(&cluster, &format!("round {round}, partition")).await;
        cluster.net.heal();

        interrupt_a_change(&mut cluster).await;
        assert_recovers(&cluster, &format!("round {round}, change")).await;
        dismiss_former_managers(&mut cluster).await;
    }
}

async fn start(managers: u64) -> Cluster {
    // Restarts replay short logs, and managers that were away get snapshots.
    let timings = Timings {
        snapshot_every: 30,
        keep: 5,
        ..Timings::default()
    };
    let cluster = Cluster::grown(managers, timings).await;
    let delay = DELAY.as_micros() as u64;
    cluster.net.distance.store(delay, Ordering::Relaxed);
    cluster
}

fn set_role(id: u64, manager: bool) -> Command {
    let id = HostId(id);
    Command::SetRole { id, manager }
}

/// Checks that a command is agreed on in time.
async fn assert_recovers(cluster: &Cluster, situation: &str) {
    let command = network(format!("n{}", random(0..u64::MAX)));
    if timeout(RECOVERY_TIMEOUT, agree(cluster, command))
        .await
        .is_err()
    {
        let all = Vec::from_iter(cluster.managers.values().map(Raft::status));
        panic!("{situation}: {all:#?}");
    }
}

/// Repeats a command until it has taken effect. The state machine may refuse the repetition.
async fn agree(cluster: &Cluster, command: Command) {
    loop {
        let leader = cluster.get(cluster.await_leader().await);
        if let Ok(_) | Err(ProposeError::Refused(_)) = leader.propose(command.clone()).await {
            return;
        }
        sleep(DELAY).await;
    }
}

/// Cuts random directions of random links, except between the members of one majority.
fn spare_only_a_majority(cluster: &Cluster) {
    let all = Vec::from_iter(cluster.managers.keys().copied());
    let mut majority = all.clone();
    while majority.len() > all.len() / 2 + 1 {
        majority.remove(random(0..majority.len()));
    }
    cut_links(cluster, &majority);
}

fn cut_links(cluster: &Cluster, spared: &[u64]) {
    for from in cluster.managers.keys() {
        for to in cluster.managers.keys() {
            if !(spared.contains(from) && spared.contains(to)) && random(0..3) > 0 {
                cluster.net.mute(*from, *to);
            }
        }
    }
}

/// Promotes or demotes a host, which is often the leader. Meanwhile links fail, and managers restart.
async fn interrupt_a_change(cluster: &mut Cluster) {
    let leader = cluster.await_leader().await;
    let id = [leader, random(1..=HOSTS)][random(0..2)];
    let is_promoted = !cluster.managers.contains_key(&id);
    if is_promoted {
        cluster.open(id).await;
    } else if cluster.managers.len() == 1 {
        return;
    }
    agree(cluster, set_role(id, is_promoted)).await;
    sleep(DELAY * random(0..CHANGE_MESSAGES)).await;
    cut_links(cluster, &[]);
    sleep(DELAY * random(2..200)).await;
    for id in Vec::from_iter(cluster.managers.keys().copied()) {
        if random(0..2) == 0 {
            cluster.crash(id).await;
        }
    }
    cluster.net.heal();
}

/// Waits for the end of a change. As an agent does, a former manager then stops, and deletes its file.
async fn dismiss_former_managers(cluster: &mut Cluster) {
    let leader = cluster.get(cluster.await_leader().await);
    let managers =
        leader.read(|machine| Vec::from_iter(machine.state().managers().map(|host| host.id.0)));
    let managers = managers.unwrap();
    cluster.await_voters(&managers).await;
    eventually("no learner is left", || {
        let status = cluster.leader().map(|leader| leader.status());
        status.is_some_and(|status| status.learners.is_empty())
    })
    .await;
    for id in (1..=HOSTS).filter(|id| !managers.contains(id)) {
        if cluster.managers.contains_key(&id) {
            cluster.get(id).shutdown().await;
            cluster.kill(id);
            std::fs::remove_dir_all(cluster.path(id)).unwrap();
        }
    }
}
