//! Replaces the CA of a running cluster:
//!
//! ```text
//!   host1 127.T.0.1 (manager) ── host2 127.T.0.2 (worker)
//! ```

use overlay_cluster::{Error, MemberState};
use tokio::sync::Notify;

use crate::common::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_rotation_is_followed_by_a_complete_one() {
    let manager = first(121).await;
    let worker = join(121, 2, &manager).await;
    // The failure detector may hear of the worker before its greeting tells its release.
    until("both are up, and their releases are known", || {
        let members = manager.cluster.members();
        members.iter().filter(|it| it.version.is_some()).count() == 2
            && manager.cluster.check_hosts_ready().is_ok()
    })
    .await;
    let check_worker = async |host, cas: Vec<String>| {
        assert_eq!(host, worker.id());
        worker.cluster.check_cas(&cas)
    };
    let refused = worker.cluster.rotate_ca(check_worker).await;
    assert!(matches!(refused, Err(Error::NotManager(_))), "{refused:?}");

    let reached = Notify::new();
    let hang = async |_, _| -> Result<(), Error> {
        reached.notify_one();
        std::future::pending().await
    };
    tokio::select! {
        outcome = manager.cluster.rotate_ca(hang) => panic!("unconfirmed: {outcome:?}"),
        () = reached.notified() => {}
    }
    assert!(manager.cluster.is_rotating_ca());

    let ca = [manager.cluster.rotate_ca(check_worker).await.unwrap()];
    for host in [&manager, &worker] {
        host.cluster.check_cas(&ca).unwrap();
        assert!(!host.cluster.is_rotating_ca());
        assert_eq!(*host.cluster.retirements().borrow(), 2);
    }

    worker.cluster.clone().shutdown().await;
    until("the worker is down", || {
        let members = manager.cluster.members();
        members.iter().any(|it| it.state == MemberState::Down)
    })
    .await;
    let refused = manager.cluster.rotate_ca(check_worker).await.unwrap_err();
    assert!(refused.to_string().starts_with("host host2 is down"));
    manager.cluster.check_cas(&ca).unwrap();
}
