//! A repeated request is carried out once, and managers of two versions agree with each other.

use std::time::Duration;

use super::common::{Cluster, SHORT, network};
use overlay_core::cluster_state::{Command, NetworkSpec, Reply, Version};
use overlay_raft::{ProposeError, Raft, RequestId, Timings};

fn remove(name: &str) -> Command {
    Command::NetworkRemove {
        name: name.to_owned(),
    }
}

fn labelled(name: &str) -> Command {
    let spec = NetworkSpec {
        name: name.to_owned(),
        labels: [("team".to_owned(), "red".to_owned())].into(),
        ..NetworkSpec::default()
    };
    Command::NetworkCreate {
        spec,
        avoid: Vec::new(),
    }
}

/// A new id, from a client with the cluster state of `raft`.
fn id(raft: &Raft) -> RequestId {
    RequestId {
        number: rand::random(),
        since: *raft.applied().borrow(),
    }
}

async fn first(raft: &Raft, id: RequestId, command: Command) -> (Version, Reply) {
    raft.submit(Some((id, false)), command, None).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_repeated_request_has_the_first_answer() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.await_leader().await;
    let raft = cluster.get(leader);
    let (made, removed) = (id(raft), id(raft));
    let answers = [
        first(raft, made, network("a")).await,
        first(raft, removed, remove("a")).await,
    ];
    // From another client. The repeated requests must leave it alone.
    let other = first(raft, id(raft), network("a")).await;
    cluster.await_equal(&[1, 2, 3]).await;
    for round in 0..2 {
        let leader = cluster.await_leader().await;
        let raft = cluster.get(leader);
        assert_eq!(
            raft.submit(Some((made, true)), network("a"), None)
                .await
                .as_ref(),
            Ok(&answers[0])
        );
        assert_eq!(
            raft.submit(Some((removed, true)), remove("a"), None)
                .await
                .as_ref(),
            Ok(&answers[1])
        );
        // A late copy, from a connection that was given up.
        assert_eq!(
            raft.submit(Some((removed, false)), remove("a"), None)
                .await
                .as_ref(),
            Ok(&answers[1])
        );
        let Reply::Network(other) = &other.1 else {
            panic!("{other:?}");
        };
        let there = raft.read(|machine| machine.state().network_named("a").cloned());
        assert_eq!(there.flatten().as_ref(), Some(other));
        if round == 0 {
            cluster.kill(leader);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn two_of_one_request_at_a_time_are_one() {
    let cluster = Cluster::one().await;
    let raft = cluster.get(1);
    for n in 0..20 {
        let (name, id) = (format!("n{n}"), id(raft));
        let (one, other) = tokio::join!(
            raft.submit(Some((id, false)), network(name.as_str()), None),
            raft.submit(Some((id, n % 2 == 0)), network(name.as_str()), None),
        );
        assert_eq!(one.unwrap(), other.unwrap());
    }
    assert_eq!(cluster.networks(1).len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_manager_knows_what_it_can_know() {
    let often = Timings {
        snapshot_every: 40,
        keep: 5,
        ..SHORT
    };
    let mut cluster = Cluster::with(often).await;
    let old = id(cluster.get(1));
    let gone = first(cluster.get(1), old, network("a")).await;
    cluster.crash(1).await;
    cluster.get(1).ensure_linear().await.unwrap();
    let again = cluster
        .get(1)
        .submit(Some((old, true)), network("a"), None)
        .await;
    assert_eq!(again, Ok(gone));

    for n in 0..80 {
        cluster.propose(network(format!("n{n}"))).await;
    }
    // The snapshot is written in the background.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let new = id(cluster.get(1));
    cluster.crash(1).await;
    cluster.get(1).ensure_linear().await.unwrap();
    // The snapshot may include it, but no longer tells its outcome.
    let again = cluster
        .get(1)
        .submit(Some((old, true)), network("b"), None)
        .await;
    assert_eq!(again, Err(ProposeError::Unknown));
    let again = cluster
        .get(1)
        .submit(Some((new, true)), network("b"), None)
        .await;
    again.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_old_manager_follows_until_something_new_is_agreed_on() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.await_leader().await;
    let old = leader % 3 + 1;
    cluster.net.make_old(old);
    let raft = cluster.get(leader);
    first(raft, id(raft), network("a")).await;
    cluster.await_equal(&[1, 2, 3]).await;
    // The other two are a majority.
    cluster.propose(labelled("b")).await;
    tokio::time::sleep(SHORT.heartbeat * 5).await;
    assert!(!cluster.networks(old).contains("b"));
    // After an upgrade, it catches up.
    cluster.net.make_new(old);
    cluster.await_equal(&[1, 2, 3]).await;
    assert!(cluster.networks(old).contains("b"));
}

#[tokio::test(start_paused = true)]
async fn nothing_new_is_written_until_it_is_used() {
    let cluster = Cluster::one().await;
    let format = |cluster: &Cluster| cluster.get(1).backup().unwrap()[8];
    cluster.propose(network("a")).await;
    assert_eq!(format(&cluster), 5, "as release 0.1.0 reads it");
    cluster.propose(labelled("b")).await;
    assert_eq!(format(&cluster), 7);
    let machine = overlay_raft::read_backup(&cluster.get(1).backup().unwrap()).unwrap();
    let labels = &machine.state().network_named("b").unwrap().labels;
    assert_eq!(labels["team"], "red");
}
