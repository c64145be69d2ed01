//! A network whose hosts hear of each other through a manager.

use overlay_cluster::{Event, MemberState};
use overlay_core::cluster_state::LeaseRequest;
use overlay_core::model::MAX_MESH;

use crate::common::{TestHost, down, first, join, up};

#[tokio::test(flavor = "multi_thread")]
async fn workers_that_are_not_connected_hear_of_each_other() {
    const TEST: u8 = 90;
    let manager = first(TEST).await;
    let vni = manager.network("large").await.vni;
    // A host counts as long as it has a lease, so these need not keep running.
    for n in 2..=MAX_MESH as u8 + 2 {
        let host = join(TEST, n, &manager).await;
        let lease = host.cluster.grant(vni, LeaseRequest::Addresses(1));
        lease.await.unwrap();
        tokio::spawn(stop(host));
    }
    let mut one = join(TEST, 100, &manager).await;
    let mut numbers = 101..120;
    let mut two = loop {
        let host = join(TEST, numbers.next().unwrap(), &manager).await;
        let watchers = host.cluster.state(|state| state.watchers(host.id()));
        if !watchers.contains(&one.id()) {
            break host;
        }
        tokio::spawn(stop(host));
    };
    let (id1, id2) = (one.id(), two.id());
    let early = one.attach(vni, "early").await;
    let late = two.attach(vni, "late").await;
    two.events_until(|event| *event == up(id1, &early)).await;
    one.events_until(|event| *event == up(id2, &late)).await;

    assert_eq!(
        manager.cluster.endpoints(vni),
        [],
        "it has no container there"
    );
    assert_eq!(manager.cluster.look_up(vni).await.len(), 2);

    two.cluster.withdraw(vni, "late");
    one.events_until(|event| *event == down(id2, &late)).await;
    let cluster = one.cluster.clone();
    let seen = || {
        let mut members = cluster.members().into_iter();
        members.find(|member| member.host.id == id2).unwrap()
    };
    assert_eq!((seen().state, seen().rtt), (MemberState::Alive, None));
    two.cluster.shutdown().await;
    one.events_until(|event| *event == Event::MemberDown(id2))
        .await;
    assert_eq!(seen().state, MemberState::Down);
}

async fn stop(host: TestHost) {
    host.cluster.shutdown().await;
}
