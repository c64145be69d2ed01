//! Clusters whose hosts all get new addresses while they are off.

use overlay_cluster::Start;

use crate::common::*;

/// Stops all hosts, and starts host n at address 10 + n. All but the first are told where that is.
async fn renumber(test: u8, hosts: Vec<TestHost>) -> Vec<TestHost> {
    for host in &hosts {
        host.cluster.keep_state().await.unwrap();
        host.cluster.clone().shutdown().await;
    }
    let starts = (11..).zip(hosts).map(|(n, host)| {
        let how = match n {
            11 => Start::Resume,
            _ => Start::ResumeAt(format!("127.{test}.0.11")),
        };
        let settings = config(test, n, &host.dir);
        tokio::spawn(start(host.dir, settings, how))
    });
    let mut moved = Vec::new();
    for started in starts.collect::<Vec<_>>() {
        moved.push(started.await.unwrap());
    }
    moved
}

async fn all_are_connected_at_their_addresses(hosts: &[TestHost]) {
    for (host, other) in hosts.iter().flat_map(|a| hosts.iter().map(move |b| (a, b))) {
        until("each knows where the others are", || {
            let mut members = host.cluster.members().into_iter();
            members.any(|it| it.host.vtep == other.config.vtep && (it.me || it.rtt.is_some()))
        })
        .await;
    }
}

/// The managers need each other to record their new addresses.
#[tokio::test(flavor = "multi_thread")]
async fn three_managers_and_a_worker_find_each_other_by_one_address() {
    log();
    let one = first(71).await;
    let two = join_manager(71, 2, &one).await;
    let three = join_manager(71, 3, &one).await;
    let four = join(71, 4, &one).await;
    let hosts = vec![one, two, three, four];
    all_are_connected_at_their_addresses(&hosts).await;
    let hosts = renumber(71, hosts).await;
    all_are_connected_at_their_addresses(&hosts).await;
    hosts[3].network("after").await;
}
