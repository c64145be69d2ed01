//! Two machines with one state directory, as a virtual machine and its clone have them.

use std::fs;

use overlay_cluster::{Cluster, Error, Start};
use tempfile::TempDir;

use crate::common::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_does_not_start_while_the_original_runs() {
    log();
    let one = first(41).await;
    let two = join(41, 2, &one).await;
    let copy = TempDir::new().unwrap();
    for file in fs::read_dir(two.dir.path()).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let elsewhere = config(41, 3, &copy);
    let refused = Cluster::start(elsewhere.clone(), Start::Resume).await;
    let error = refused.map(|_| ()).unwrap_err();
    assert!(
        matches!(&error, Error::Copy { addr, .. } if *addr == two.config.vtep),
        "{error}"
    );
    two.network("the-original-goes-on").await;

    // Without the original it is the host, which has moved.
    two.cluster.shutdown().await;
    let (moved, _events) = Cluster::start(elsewhere, Start::Resume).await.unwrap();
    let vtep = moved.me().vtep;
    until("the managers know its address", || {
        one.cluster.state(|state| {
            state
                .host(moved.me().id)
                .is_some_and(|host| host.vtep == vtep)
        })
    })
    .await;
}
