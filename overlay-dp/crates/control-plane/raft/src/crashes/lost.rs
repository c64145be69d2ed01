//! What release 0.1.0 left when it crashed while it got a snapshot: a log that begins behind it.

use std::time::Duration;

use tokio::time::sleep;

use super::managers::{Cluster, names, three};
use crate::log::decode;

/// Has manager `id`, which doesn't run, purge all that the log of manager `like` has.
fn purge_early(cluster: &mut Cluster, id: u64, like: u64) {
    let file = cluster.disks[&like].copy().open(like).unwrap();
    let last = decode(&file.last().unwrap().unwrap()).unwrap().log_id;
    let disk = cluster.disks[&id].copy();
    disk.open(id).unwrap().purge_early(&last).unwrap();
    cluster.disks.insert(id, disk);
}

#[tokio::test(start_paused = true)]
async fn a_new_manager_starts_again() {
    let mut cluster = Cluster::new();
    cluster.start(1).await;
    cluster.make(names("old", 30)).await;
    purge_early(&mut cluster, 2, 1);
    cluster.promote(2).await;
    cluster.start(2).await;
    cluster.agree(&[1, 2]).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_manager_gets_again_what_it_has_lost() {
    let mut cluster = three().await;
    cluster.kill(3).await;
    cluster.make(names("new", 30)).await;
    purge_early(&mut cluster, 3, 1);
    // The leader remembers how much manager 3 had.
    cluster.start(3).await;
    cluster.agree(&[1, 2, 3]).await;
    cluster.kill(2).await;
    cluster.make(names("later", 3)).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_manager_that_has_lost_entries_elects_nobody_without_them() {
    let mut cluster = three().await;
    cluster.kill(2).await;
    cluster.make(names("new", 30)).await;
    cluster.kill(3).await;
    cluster.kill(1).await;
    purge_early(&mut cluster, 3, 3);
    for id in [2, 3] {
        cluster.start(id).await;
    }
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        assert!(cluster.leader().is_none(), "what was agreed on is lost");
    }
    // It still knows after a restart.
    cluster.kill(3).await;
    cluster.start(3).await;
    sleep(Duration::from_secs(10)).await;
    assert!(cluster.leader().is_none(), "what was agreed on is lost");
    cluster.start(1).await;
    cluster.agree(&[1, 2, 3]).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_only_manager_goes_on_with_what_it_has() {
    let mut cluster = Cluster::new();
    cluster.start(1).await;
    cluster.make(names("old", 20)).await;
    let before = cluster.get(1).read(|machine| machine.state().version());
    cluster.kill(1).await;
    purge_early(&mut cluster, 1, 1);
    // The latest networks are lost.
    cluster.agreed.clear();
    cluster.start(1).await;
    cluster.agree(&[1]).await;
    let raft = cluster.get(1);
    let old = raft.read(|machine| machine.state().network_named("old0").is_some());
    assert_eq!(old, Some(true));
    // Other hosts take it for newer than what they know.
    let after = raft.read(|machine| machine.state().version());
    assert!(after.unwrap().epoch > before.unwrap().epoch);
    cluster.end().await;
}
