//! A cluster grows beyond what release 0.1.0 has room for.

use std::net::{IpAddr, Ipv4Addr};

use overlay_core::cluster_state::MAX_FIRST_HOSTS;
use overlay_gossip::swim::Id;
use tempfile::TempDir;
use tokio::task::JoinSet;

use super::*;
use crate::{Cluster, Config, Start};

fn host(n: usize) -> Host {
    let info = HostInfo {
        name: format!("host{n}"),
        vtep: IpAddr::V4(Ipv4Addr::from_bits(0x7f45_0000 + n as u32)),
        data_port: 4789,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7946,
    };
    info.host(HostId(n as u64), false)
}

/// Repeats a request whose outcome is unknown, as a joining host does. A proposal has three seconds,
/// and competes here with this manager's calls to a thousand hosts that don't exist.
async fn add_until_known(raft: Raft, host: Host) {
    let replace = None;
    let add = Command::HostAdd { host, replace };
    loop {
        match raft.propose(add.clone()).await {
            Err(ProposeError::Unknown) => {}
            outcome => return drop(outcome.unwrap()),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_cluster_waits_until_all_hosts_have_room_for_it() {
    let dir = TempDir::new().unwrap();
    let config = Config::new(dir.path(), "host1", host(1).vtep);
    let (cluster, _events) = Cluster::start(config, Start::New).await.unwrap();
    let (parts, raft) = (&cluster.parts, cluster.parts.raft.get().unwrap());
    // The managers' log takes many at once.
    for some in (2..=MAX_FIRST_HOSTS).collect::<Vec<usize>>().chunks(25) {
        let mut joins = JoinSet::new();
        for host in some.iter().copied().map(host) {
            joins.spawn(add_until_known(raft.clone(), host));
        }
        joins.join_all().await;
    }
    let heard = |n, format: Format| {
        let id = Id::new(HostId(n as u64), 1);
        parts.members.releases.record(id, format, format.release());
    };
    (2..=MAX_FIRST_HOSTS).for_each(|n| heard(n, Format::LATEST));
    heard(7, Format::FIRST);
    let join = async |known| loop {
        match cluster
            .client
            .server
            .admission
            .add(&raft, known, host(MAX_FIRST_HOSTS + 1), None)
            .await
        {
            Err(RequestError::Denied(text)) => return text,
            Err(_) => {}
            Ok(()) => return "joined".to_owned(),
        }
    };
    let text = "this needs overlay-dp 0.2.0 on all hosts: first upgrade host7 (0.1.0)";
    assert_eq!(join(Format::LATEST).await, text);
    heard(7, Format::LATEST);
    assert_eq!(
        join(Format::FIRST).await,
        too_old(Format::known(7).unwrap())
    );
    assert_eq!(join(Format::LATEST).await, "joined");
    let hosts = raft.read(|state| state.state().hosts().count());
    assert_eq!(hosts, Some(MAX_FIRST_HOSTS + 1));
    cluster.shutdown().await;
}
