//! The first use of a format while a worker is down:
//!
//! ```text
//!   host1 127.T.0.1, manager ── host2 127.T.0.2, down
//!     └── host3 127.T.0.3, joins afterwards
//! ```

use std::fs;

use overlay_cluster::{Error, Start};
use overlay_core::cluster_state::NetworkSpec;
use overlay_core::model::{HostId, Network};
use overlay_core::policy::DefaultAction;
use serde_json::{Value, json};

use crate::common::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_manager_knows_the_release() {
    let (manager, _) = with_stopped_worker(131).await;
    use_format_9(&manager.restart().await).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_has_never_met_the_host_leaves_the_check_to_the_managers() {
    let (manager, _) = with_stopped_worker(132).await;
    let worker = join(132, 3, &manager).await;
    until_stored(&manager, worker.id()).await;
    use_format_9(&worker).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_has_never_met_the_host_knows_the_release() {
    let (old, stopped) = with_stopped_worker(133).await;
    let new = join(133, 3, &old).await;
    old.cluster.set_role(new.id(), true, false).await.unwrap();
    until_stored(&new, stopped).await;
    new.cluster.set_role(old.id(), false, false).await.unwrap();
    use_format_9(&new).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_last_heard_with_an_older_release_still_blocks() {
    let (manager, _) = with_stopped_worker(134).await;
    let manager = restart_with_edit(manager, "releases.json", |records| {
        records[0]["format"] = json!(8);
        records[0]["release"] = json!("0.3.0");
    });
    assert_blocked_by(&manager.await, "host2 (0.3.0)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_is_ignored() {
    let (manager, _) = with_stopped_worker(136).await;
    let manager = restart_with_edit(manager, "releases.json", |records| *records = json!(7));
    assert_blocked_by(
        &manager.await,
        "host2 (not heard of: start it, or use 'host rm')",
    )
    .await;
}

/// Returns the manager, and the worker's id.
async fn with_stopped_worker(test: u8) -> (TestHost, HostId) {
    let manager = first(test).await;
    let worker = join(test, 2, &manager).await;
    let id = worker.id();
    until_stored(&manager, id).await;
    worker.cluster.shutdown().await;
    (manager, id)
}

/// Waits until `host` would know the release of `other` even after a crash.
async fn until_stored(host: &TestHost, other: HostId) {
    until("the release is stored", || {
        let text = fs::read_to_string(host.dir.path().join("releases.json"));
        text.is_ok_and(|text| text.contains(&json!(other).to_string()))
    })
    .await;
}

async fn restart_with_edit(host: TestHost, file: &str, edit: impl FnOnce(&mut Value)) -> TestHost {
    host.cluster.shutdown().await;
    let path = host.dir.path().join(file);
    let mut content = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    edit(&mut content);
    fs::write(path, content.to_string()).unwrap();
    start(host.dir, host.config, Start::Resume).await
}

async fn use_format_9(host: &TestHost) -> Result<Network, Error> {
    let spec = NetworkSpec {
        name: "closed".into(),
        policy_default: DefaultAction::Deny,
        ..NetworkSpec::default()
    };
    host.cluster.network_create(spec, Vec::new()).await
}

async fn assert_blocked_by(manager: &TestHost, hosts: &str) {
    assert_eq!(
        use_format_9(manager).await.unwrap_err().to_string(),
        format!("this needs overlay-dp 0.4.0 on all hosts: first upgrade {hosts}")
    );
}
