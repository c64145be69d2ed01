//! One manager: start, agree, stop, go on.

use std::os::unix::fs::PermissionsExt;
use std::time::{SystemTime, UNIX_EPOCH};

use super::common::{Cluster, SHORT, file, first_state, host, network};
use overlay_core::cluster_state::{Refusal, Reply, StateMachine, Survey};
use overlay_core::model::HostId;
use overlay_raft::{BackupError, OpenError, ProposeError, Raft, read_backup, takeover_now};

#[tokio::test(start_paused = true)]
async fn one_manager_agrees_with_itself_and_remembers() {
    let mut cluster = Cluster::one().await;
    let (version, reply) = cluster.get(1).propose(network("a")).await.unwrap();
    assert!(matches!(reply, Reply::Network(network) if network.name == "a"));
    assert_eq!(version.epoch, 1);
    let (later, _) = cluster.get(1).propose(network("b")).await.unwrap();
    assert!(later > version, "{later:?} {version:?}");
    assert_eq!(*cluster.get(1).applied().borrow(), later);
    let refused = cluster.get(1).propose(network("a")).await;
    assert!(
        matches!(
            refused,
            Err(ProposeError::Refused(Refusal::NetworkExists(_)))
        ),
        "{refused:?}"
    );
    cluster.get(1).ensure_linear().await.unwrap();
    let status = cluster.get(1).status();
    assert_eq!((status.leader, status.quorum), (Some(HostId(1)), true));
    assert_eq!(status.last_applied, later.index + 1);

    let before = cluster.get(1).read(StateMachine::clone);
    cluster.get(1).shutdown().await;
    cluster.kill(1);
    cluster.open(1).await;
    cluster.get(1).ensure_linear().await.unwrap();
    assert_eq!(cluster.get(1).read(StateMachine::clone), before);
    let (last, _) = cluster.get(1).propose(network("c")).await.unwrap();
    assert!(last > later);
}

#[tokio::test(start_paused = true)]
async fn the_file_is_for_root_only() {
    let cluster = Cluster::one().await;
    let mode = |path| std::fs::metadata(path).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode(cluster.path(1)), 0o700);
    assert_eq!(mode(file(&cluster.path(1))), 0o600);
}

#[tokio::test(start_paused = true)]
async fn a_file_is_opened_once_and_by_its_owner() {
    let mut cluster = Cluster::one().await;
    let (dir, wire) = (cluster.path(1), cluster.wire(1));
    let again = Raft::open(&dir, HostId(1), wire.clone(), SHORT).await;
    assert!(matches!(again, Err(OpenError::InUse(_))));
    let anew = Raft::bootstrap(&dir, HostId(1), first_state(), wire.clone(), SHORT).await;
    assert!(matches!(anew, Err(OpenError::Exists(_))));
    cluster.get(1).shutdown().await;
    let before = std::fs::read(file(&dir)).unwrap();
    let other = Raft::open(&dir, HostId(7), wire, SHORT).await;
    assert!(matches!(other, Err(OpenError::OtherHost { .. })));
    assert!(
        std::fs::read(file(&dir)).unwrap() == before,
        "it was touched"
    );
    cluster.kill(1);
    cluster.open(1).await;
}

#[tokio::test(start_paused = true)]
async fn an_empty_manager_has_no_state_and_leads_nobody() {
    let mut cluster = Cluster::one().await;
    cluster.open(9).await;
    let empty = cluster.get(9);
    assert_eq!(empty.read(|_| ()), None);
    assert_eq!(empty.backup(), Err(BackupError::Empty));
    assert_eq!(
        empty.propose(network("a")).await,
        Err(ProposeError::NoQuorum)
    );
    assert!(!empty.status().quorum);
}

#[tokio::test(start_paused = true)]
async fn a_backup_becomes_a_cluster_of_another_epoch() {
    let cluster = Cluster::one().await;
    cluster.propose(network("kept")).await;
    let backup = cluster.get(1).backup().unwrap();
    cluster.propose(network("lost")).await;

    let restored = Cluster {
        managers: Default::default(),
        ..Cluster::one().await
    };
    let restore = |backup: &[u8], n| {
        let takeover = takeover_now(host(n, true));
        let machine = read_backup(backup).unwrap();
        machine.recovered(takeover, &Survey::default()).0
    };
    let (dir, wire) = (restored.path(5), restored.wire(5));
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let raft = Raft::bootstrap(&dir, HostId(5), restore(&backup, 5), wire.clone(), SHORT);
    let raft = raft.await.unwrap();
    let (version, _) = raft.propose(network("new")).await.unwrap();
    assert!(version.epoch >= now.as_secs());
    // Even within the same second, or if the clock went back.
    let next = restore(&raft.backup().unwrap(), 7);
    assert!(next.state().version().epoch > version.epoch);
    let state = raft.read(|m| m.state().clone()).unwrap();
    assert!(state.network_named("kept").is_some() && state.network_named("lost").is_none());
    assert_eq!(
        state.managers().map(|h| h.id).collect::<Vec<_>>(),
        [HostId(5)]
    );
    let new = raft.read(|m| m.secrets().clone()).unwrap();
    let mut old = cluster.get(1).read(|m| m.secrets().clone()).unwrap();
    assert!(new.worker_token != old.worker_token && new.manager_token != old.manager_token);
    old.worker_token.clone_from(&new.worker_token);
    old.manager_token.clone_from(&new.manager_token);
    assert_eq!(new, old);
    let again = Raft::bootstrap(&dir, HostId(5), restore(&backup, 5), wire, SHORT).await;
    assert!(matches!(again, Err(OpenError::Exists(_))));

    for at in 0..backup.len() {
        let mut bad = backup.clone();
        bad[at] ^= 1;
        assert!(read_backup(&bad).is_err(), "byte {at}");
    }
    for len in 0..backup.len() {
        assert!(read_backup(&backup[..len]).is_err(), "length {len}");
    }
}
