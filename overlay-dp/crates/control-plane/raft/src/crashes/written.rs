//! How much a manager writes.

use overlay_core::cluster_state::{Secrets, StateMachine};

use super::managers::{Cluster, host, names};

/// Bytes written for each of some changes, most of which come without a snapshot.
async fn for_a_change(size: usize) -> u64 {
    let secrets = Secrets {
        ca_key: vec![7; size],
        ..Secrets::default()
    };
    let machine = StateMachine::new(host(1), secrets, [0xfd, 1, 2, 3, 4, 5], 1);
    let mut cluster = Cluster::of(&machine);
    cluster.start(1).await;
    let mut written = Vec::new();
    for name in names("new", 9) {
        let before = cluster.disks[&1].written();
        cluster.make([name]).await;
        written.push(cluster.disks[&1].written() - before);
    }
    cluster.end().await;
    written.sort_unstable();
    written[written.len() / 2]
}

#[tokio::test(start_paused = true)]
async fn a_change_takes_no_more_if_the_state_is_large() {
    let (small, large) = (for_a_change(100).await, for_a_change(2_000_000).await);
    println!("{small} and {large} bytes");
    // A page or two more: the state has pages of its own.
    assert!(large < small + 10_000, "{small} {large}");
}
