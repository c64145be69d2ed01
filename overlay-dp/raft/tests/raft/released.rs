//! What the releases wrote can still be read in full. For each of them, `tests/released` has the
//! state of a manager and of a worker, and a backup, of a cluster that only existed for this.

use std::path::Path;

use super::common::{Cluster, file, network};
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{EndpointMode, HostId, Vni};
use overlay_raft::read_backup;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");

/// A release's sample.
struct Sample {
    commit: &'static str,
    manager: HostId,
    /// Checks everything that was agreed on there.
    check: fn(&ClusterState, HostId),
}

const SAMPLES: [Sample; 2] = [
    Sample {
        commit: "bed39b3",
        manager: HostId(0x460a_2ab6_c9b4_4935),
        check: check_0_1_0,
    },
    Sample {
        commit: "3c76982",
        manager: HostId(0xa445_a0f3_85c7_efb0),
        check: check_0_2_0,
    },
];

fn check_0_1_0(state: &ClusterState, manager: HostId) {
    let hosts: Vec<_> = state.hosts().map(|h| (&h.name[..], h.manager)).collect();
    assert_eq!(hosts.len(), 2);
    assert!(hosts.contains(&("h1", true)) && hosts.contains(&("h2", false)));
    let networks: Vec<_> = state
        .networks()
        .map(|n| (&n.name[..], n.vni.get()))
        .collect();
    assert_eq!(
        networks,
        [("uber-net", 4096), ("secret", 4097), ("lan", 4098)]
    );
    let [uber, secret, lan] =
        ["uber-net", "secret", "lan"].map(|n| state.network_named(n).unwrap());
    assert!(secret.encrypted && secret.ipv6.is_some() && !lan.encrypted && lan.internal);
    assert_eq!(lan.subnet.to_string(), "10.9.0.0/24");
    assert_eq!(lan.multicast.map(|mode| mode.name()), Some("flood"));

    let [web, db] = ["web", "db"].map(|name| state.service(name).unwrap());
    assert_eq!(
        (web.mode(), db.mode()),
        (EndpointMode::Vip, EndpointMode::Dnsrr)
    );
    assert_eq!(
        (web.vip, web.publish[0].host_port, web.publish[0].port),
        (Some(2), 8080, 80)
    );
    let probe = web.check.as_ref().map(|check| check.probe.to_string());
    assert_eq!(probe.as_deref(), Some("http:80/healthz"));
    let policy = state.policy("web-only").unwrap();
    assert_eq!(policy.vni, uber.vni);
    assert_eq!(policy.rule.from.to_string(), "10.0.0.0/28");
    assert!(state.denies(secret.vni) && !state.denies(uber.vni));
    // web.1's address, and those held in reserve.
    assert_eq!(state.owner(uber.vni, 3), Some(manager));
    assert!(state.granted(manager, Vni::new(4096).unwrap()).len() > 1);
}

/// It has all that the earlier sample has, and what needs format 7.
fn check_0_2_0(state: &ClusterState, manager: HostId) {
    check_0_1_0(state, manager);
    let labels = &state.network_named("lan").unwrap().labels;
    assert_eq!((&labels["team"][..], &labels["stage"][..]), ("red", ""));
    let policy = state.policy("by-name").unwrap();
    assert_eq!(policy.rule.from.to_string(), "container:web.2");
    assert!(state.is_floating(policy.vni, 100));
}

#[tokio::test(start_paused = true)]
async fn a_managers_file_goes_on() {
    for sample in SAMPLES {
        let (mut cluster, id) = (Cluster::one().await, sample.manager);
        let dir = cluster.path(id.0);
        std::fs::create_dir(&dir).unwrap();
        let released = Path::new(RELEASED).join(sample.commit);
        std::fs::copy(released.join("h1/cluster/raft/raft.redb"), file(&dir)).unwrap();
        cluster.open(id.0).await;
        let manager = cluster.get(id.0);
        manager.ensure_linear().await.unwrap();
        manager
            .read(|machine| (sample.check)(machine.state(), id))
            .unwrap();
        manager.propose(network("new")).await.unwrap();
    }
}

#[test]
fn a_backup_has_all_that_was_agreed_on() {
    for sample in SAMPLES {
        let backup = Path::new(RELEASED).join(sample.commit).join("backup");
        let machine = read_backup(&std::fs::read(backup).unwrap()).unwrap();
        (sample.check)(machine.state(), sample.manager);
    }
}
