//! The releases' backups restore, although none of their hosts is left.
//!
//! Those of 0.3.0 to 0.5.0 are restored in labs, because their NAT traversal would open ports on all addresses.

use std::collections::BTreeSet;
use std::path::Path;

use overlay_cluster::Start;
use overlay_core::cluster_state::LeaseRequest;
use tempfile::TempDir;
use tokio::time::{Duration, sleep, timeout};

use super::common::{config, join, start, until};

/// What most backups have.
const NETWORKS: &str = "lan secret uber-net";
/// Each sample, with the names of its networks, services and policies.
const SAMPLES: [(&str, [&str; 3]); 6] = [
    ("bed39b3", [NETWORKS, "db web", "web-only"]),
    ("3c76982", [NETWORKS, "db web", "by-name web-only"]),
    ("8dbaa35b", ["lan shop_default", "shop_db shop_web", "out"]),
    ("daa51f7a", [NETWORKS, "web", "out"]),
    ("32db2f02", [NETWORKS, "web", "out"]),
    ("761af549", ["lan shop_default", "db shop_web", "shop"]),
];
/// How long a restored cluster may keep back new addresses.
const GRANT_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn the_backups_of_the_releases_restore() {
    let restored = (160..)
        .zip(SAMPLES)
        .map(|(test, (commit, names))| restore(test, commit, names));
    futures_util::future::join_all(restored).await;
}

async fn restore(test: u8, commit: &str, names: [&str; 3]) {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../tests/released");
    let backup = std::fs::read(released.join(commit).join("backup")).unwrap();
    let dir = TempDir::new().unwrap();
    let settings = config(test, 8, &dir);
    let manager = start(dir, settings, Start::Restore(backup)).await;
    let former = manager
        .cluster
        .state(|state| Vec::from_iter(state.hosts().map(|host| host.id)));
    for id in former.into_iter().filter(|id| *id != manager.id()) {
        manager.cluster.host_remove(id, true).await.unwrap();
    }
    let worker = join(test, 9, &manager).await;
    let vni = worker.cluster.state(|state| {
        let found: [BTreeSet<&str>; 3] = [
            state.networks().map(|network| &*network.name).collect(),
            state.services().map(|service| &*service.name).collect(),
            state.policies().map(|policy| &*policy.name).collect(),
        ];
        assert_eq!(
            found,
            names.map(|names| names.split(' ').collect()),
            "{commit}"
        );
        state.network_named("lan").unwrap().vni
    });

    // The backup's worker hasn't answered, so at first hosts only get addresses that they reclaim.
    let granted = async {
        while manager
            .cluster
            .grant(vni, LeaseRequest::Addresses(1))
            .await
            .is_err()
        {
            sleep(GRANT_TIMEOUT / 100).await;
        }
    };
    timeout(GRANT_TIMEOUT, granted).await.expect(commit);
    manager.attach(vni, "first").await;
    worker.attach(vni, "second").await;
    for host in [&manager, &worker] {
        until(commit, || host.cluster.endpoints(vni).len() == 2).await;
    }
}
