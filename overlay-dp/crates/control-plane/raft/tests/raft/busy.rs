//! Healthy managers whose CPUs or disks are busy.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::common::{Cluster, network};
use overlay_core::cluster_state::Command;
use overlay_raft::Timings;
use tokio::time::{Instant, advance, sleep};

const SECOND: Duration = Duration::from_secs(1);

fn set_busy(cluster: &Cluster, delay: Duration) {
    let micros = delay.as_micros() as u64;
    cluster.net.busy.store(micros, Ordering::Relaxed);
}

/// Checks that all have a quorum for ten seconds, without an election.
async fn keeps_its_leader(cluster: &Cluster) {
    let term = cluster.leader().expect("a leader").status().term;
    for _ in 0..100 {
        for (id, raft) in &cluster.managers {
            let status = raft.status();
            assert!(status.quorum && status.term == term, "{id}: {status:?}");
        }
        sleep(SECOND / 10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_managers_keep_their_quorum() {
    let cluster = Cluster::grown(3, Timings::default()).await;
    for millis in [200, 400, 800, 1500] {
        set_busy(&cluster, Duration::from_millis(millis));
        keeps_its_leader(&cluster).await;
        cluster.propose(network(format!("n{millis}"))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn managers_that_are_suddenly_slow_find_a_leader() {
    let mut cluster = Cluster::grown(3, Timings::default()).await;
    set_busy(&cluster, SECOND);
    let leader = cluster.await_leader().await;
    cluster.kill(leader);
    sleep(15 * SECOND).await;
    keeps_its_leader(&cluster).await;
    cluster.propose(network("slow")).await;

    // When the load is gone, a dead leader is replaced as quickly as before.
    set_busy(&cluster, Duration::ZERO);
    cluster.open(leader).await;
    sleep(60 * SECOND).await;
    let leader = cluster.await_leader().await;
    cluster.kill(leader);
    let start = Instant::now();
    cluster.propose(network("fast")).await;
    assert!(start.elapsed() < 5 * SECOND, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_stall_causes_no_election() {
    for round in 0..5 {
        let cluster = Cluster::grown(3, Timings::default()).await;
        sleep(SECOND + round * SECOND / 20).await;
        let term = cluster.get(1).status().term;
        advance(2 * SECOND).await;
        sleep(SECOND).await;
        keeps_its_leader(&cluster).await;
        assert_eq!(cluster.get(1).status().term, term);
    }
}

/// The entry needs more than the first timeout. The leader pauses between its attempts because the
/// manager was unreachable, and meanwhile heartbeats are answered at once.
#[tokio::test(start_paused = true)]
async fn a_returning_manager_gets_a_large_entry_over_a_slow_link() {
    let mut cluster = Cluster::grown(3, Timings::default()).await;
    cluster.kill(3);
    let mut command = network("large");
    if let Command::NetworkCreate { avoid, .. } = &mut command {
        avoid.resize(1000, "192.0.2.0/24".parse().unwrap());
    }
    cluster.propose(command).await;
    assert!(cluster.net.largest.load(Ordering::Relaxed) > 5000);
    sleep(SECOND).await;
    cluster.net.per_kilobyte.store(100_000, Ordering::Relaxed);
    cluster.open(3).await;
    cluster.await_equal(&[1, 2, 3]).await;
}
