//! Managers on three continents: messages take 250 ms there and back, and 1 % get lost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::common::{Cluster, eventually, host, network};
use overlay_core::cluster_state::Command;
use overlay_core::model::HostId;
use overlay_raft::{Raft, Timings};
use tokio::time::{Instant, advance, sleep};

async fn three_far_apart() -> Cluster {
    let mut cluster = Cluster::with(Timings::default()).await;
    cluster.net.distance.store(125_000, Ordering::Relaxed);
    cluster.net.loss.store(1, Ordering::Relaxed);
    for id in [2, 3] {
        cluster.open(id).await;
        let host = host(id, true);
        cluster
            .propose(Command::HostAdd {
                host,
                replace: None,
            })
            .await;
    }
    let start = Instant::now();
    cluster.await_voters(&[1, 2, 3]).await;
    println!("promoted after {:?}", start.elapsed());
    cluster
}

#[tokio::test(start_paused = true)]
async fn far_managers_agree_and_keep_their_leader() {
    let cluster = three_far_apart().await;
    let term = cluster.get(1).status().term;
    let start = Instant::now();
    for n in 0..10 {
        cluster.propose(network(format!("n{n}"))).await;
    }
    println!("agreed in {:?} on average", start.elapsed() / 10);
    assert!(start.elapsed() < Duration::from_secs(10));
    // Nobody takes the leader for dead, and reads go on everywhere.
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(15) {
        for id in 1..=3 {
            assert!(cluster.get(id).status().quorum, "{id}");
        }
        cluster.get(2).ensure_linear().await.unwrap();
        sleep(Duration::from_millis(50)).await;
    }
    cluster.await_equal(&[1, 2, 3]).await;
    assert_eq!(cluster.get(1).status().term, term);
}

#[tokio::test(start_paused = true)]
async fn far_managers_replace_a_dead_leader() {
    let mut cluster = three_far_apart().await;
    let mut slowest = Duration::ZERO;
    for round in 0..6 {
        let leader = cluster.await_leader().await;
        cluster.kill(leader);
        let start = Instant::now();
        cluster.propose(network(format!("after{round}"))).await;
        println!("replaced after {:?}", start.elapsed());
        slowest = slowest.max(start.elapsed());
        cluster.open(leader).await;
        cluster.await_equal(&[1, 2, 3]).await;
        eventually("all follow", || cluster.managers.values().all(follows)).await;
    }
    assert!(slowest < Duration::from_secs(10), "{slowest:?}");
}

/// The others have recorded a stall as lag, so the restarted manager has the shortest timeouts. With
/// its stale log, it must not use them to keep its term ahead of each new leader's.
#[tokio::test(start_paused = true)]
async fn a_restarted_leader_follows_its_busy_successor() {
    let mut cluster = three_far_apart().await;
    cluster.kill(1);
    cluster.propose(network("without-1")).await;
    advance(Duration::from_secs(2)).await;
    let term = cluster.get(2).status().term;

    // New connections take a while.
    cluster.net.cut_off(&[1], &[1, 2, 3]);
    cluster.open(1).await;
    sleep(Duration::from_secs(3)).await;
    cluster.net.heal();
    let start = Instant::now();
    eventually("all follow", || cluster.managers.values().all(follows)).await;
    println!("followed after {:?}", start.elapsed());
    cluster.await_equal(&[1, 2, 3]).await;
    assert_eq!(cluster.get(1).status().term, term, "the leader was deposed");
}

#[tokio::test(start_paused = true)]
async fn a_stale_manager_that_reaches_the_others_first_starts_no_election() {
    let mut cluster = three_far_apart().await;
    let term = cluster.get(1).status().term;
    cluster.kill(1);
    cluster.propose(network("without-1")).await;
    cluster.net.unconnected.lock().unwrap().insert(HostId(1));
    cluster.open(1).await;
    sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.get(1).status().term, term);
}

fn follows(raft: &Raft) -> bool {
    raft.status().quorum
}
