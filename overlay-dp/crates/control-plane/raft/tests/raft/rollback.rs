//! Two of three managers are put back to copies of their files, and agree on other entries than the
//! third has committed.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use overlay_core::model::HostId;
use tokio::time::sleep;

use super::common::{Cluster, eventually, file, network};

const ALL: [u64; 3] = [1, 2, 3];

/// Restarts the leader until there have been `at_least` elections and manager 1 leads.
async fn elect_first(cluster: &mut Cluster, at_least: usize) {
    for election in 0..100 {
        let leader = cluster.await_leader().await;
        if election >= at_least && leader == 1 {
            return;
        }
        cluster.kill(leader);
        cluster.await_leader().await;
        cluster.open(leader).await;
        cluster.await_voters(&ALL).await;
    }
    panic!("manager 1 is never elected");
}

/// After `elections`, manager 1's term is higher than the one in which the others start anew.
async fn histories_stay_apart(elections: usize) {
    let mut cluster = Cluster::of(3).await;
    let copies = [2, 3].map(|id| (id, fs::read(file(&cluster.path(id))).unwrap()));
    elect_first(&mut cluster, elections).await;
    for name in ["a", "b", "c", "d"] {
        cluster.propose(network(name)).await;
    }
    cluster.await_equal(&ALL).await;
    let before = cluster.networks(1);

    cluster.net.cut_off(&[1], &ALL);
    for (id, copy) in copies {
        cluster.kill(id);
        fs::remove_file(file(&cluster.path(id))).unwrap();
        fs::write(file(&cluster.path(id)), copy).unwrap();
        cluster.open(id).await;
    }
    let is_other = |id: Option<u64>| id.is_some_and(|id| id != 1);
    eventually("another leader", || is_other(cluster.leader_id())).await;
    cluster.propose(network("x")).await;
    cluster.net.heal();

    sleep(Duration::from_secs(10)).await;
    let term = cluster.get(2).status().term;
    cluster.propose(network("y")).await;
    cluster.await_equal(&[2, 3]).await;
    sleep(Duration::from_secs(10)).await;
    for id in ALL {
        assert_eq!(cluster.get(id).status().stopped, None, "manager {id}");
    }
    assert_eq!(cluster.networks(1), before);
    assert_eq!(
        cluster.networks(2),
        BTreeSet::from(["x", "y"].map(String::from))
    );
    assert_eq!(cluster.get(2).status().term, term, "the leader changes");
    assert_ne!(cluster.get(2).leader(), Some(HostId(1)));
}

#[tokio::test(start_paused = true)]
async fn the_untouched_manager_has_an_earlier_term() {
    histories_stay_apart(0).await;
}

#[tokio::test(start_paused = true)]
async fn the_untouched_manager_has_a_later_term() {
    histories_stay_apart(4).await;
}

/// In its former term, it would write other entries under the ids of committed ones.
#[tokio::test(start_paused = true)]
async fn a_leader_that_is_put_back_before_an_election_follows_the_others() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.await_leader().await;
    let path = file(&cluster.path(leader));
    let copy = fs::read(&path).unwrap();
    for name in ["a", "b"] {
        cluster.propose(network(name)).await;
    }
    cluster.await_equal(&ALL).await;

    cluster.kill(leader);
    fs::remove_file(&path).unwrap();
    fs::write(&path, copy).unwrap();
    cluster.open(leader).await;
    cluster.propose(network("c")).await;
    cluster.await_equal(&ALL).await;
    let expected = BTreeSet::from(["a", "b", "c"].map(String::from));
    assert_eq!(cluster.networks(leader), expected);
}
