//! The previous release has the latest format too, so its features neither wait for an upgrade nor close the way back.
//!
//! ```text
//!   c1 ── host1, the manager ─ router ─ host2 ── c2
//! ```

use std::path::Path;

use anyhow::{Context as _, ensure};
use overlay_lab::{Cluster, Container, LabSpec, released, test};

use super::cluster::replace;
use super::{BIN, NOTICED};

const STACK_POLICY: &str = "policy add shop --network net --from stack:shop --action deny --force";

#[test]
fn both_releases_use_format_12() {
    let released = released();
    test(&released, LabSpec::default(), |lab| {
        let mut cluster = Cluster::start(lab, 1, "--on-exit keep")?;
        let (manager, worker) = (lab.host(1), lab.host(2));
        manager.overlay("network create net")?;
        let first = Container::attach(manager, lab.c(1), "c1", "--network net")?;
        let far = Container::attach(worker, lab.c(2), "c2", "--network net")?;
        let close_and_remove = || {
            manager.overlay("network create closed --policy-default deny")?;
            manager.overlay("network rm closed")?;
            anyhow::Ok(manager.overlay("policy default")?.contains("(waiting)"))
        };

        replace(&mut cluster, 1, Path::new(BIN))?;
        manager.overlay(STACK_POLICY)?;
        ensure!(close_and_remove()?, "the default doesn't wait");

        // The release accepts the MAC of a reused address, from another host and as its own.
        first.detach(manager)?;
        let options = format!("--network net --ip {}", first.ip);
        let second = Container::attach(manager, lab.c(1), "c1", &options)?;
        ensure!(second.mac != first.mac);
        far.wait_reaches(&second, NOTICED)?;
        replace(&mut cluster, 1, Path::new(&released)).context("rollback")?;
        lab.verify_clean(NOTICED)?;
        far.wait_reaches(&second, NOTICED)?;

        replace(&mut cluster, 2, Path::new(BIN))?;
        for host in [manager, worker] {
            ensure!(host.overlay("policy ls")?.contains("stack:shop"));
            ensure!(host.overlay("policy default")?.contains("(waiting)"));
        }
        // The container is in no stack.
        far.wait_reaches(&second, NOTICED)?;
        Ok([1, 2].map(|number| cluster.take(number)))
    });
}
