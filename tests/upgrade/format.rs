//! What the latest format has added waits for all hosts, and keeps the way back open until it is used.
//!
//! ```text
//!   c1 ── host1, the manager ─ router ─ host2 ── c2
//! ```

use std::path::Path;

use anyhow::{Context as _, ensure};
use overlay_lab::{Cluster, Container, LabSpec, released, test, wait_until};

use super::cluster::replace;
use super::{BIN, NOTICED};

const STACK_POLICY: &str = "policy add shop --network net --from stack:shop --action deny --force";

#[test]
fn format_12_waits_for_all_hosts() {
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
        manager
            .overlay_any(STACK_POLICY)?
            .fails_with(&["first upgrade host2"])?;
        ensure!(
            !close_and_remove()?,
            "0.8.0 can't read a default that waits"
        );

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
        worker
            .overlay_any(STACK_POLICY)?
            .fails_with(&["first upgrade host1"])?;
        replace(&mut cluster, 1, Path::new(BIN))?;
        wait_until("the policy is accepted", NOTICED, || {
            worker.overlay(STACK_POLICY).is_ok()
        })?;
        ensure!(close_and_remove()?, "the default doesn't wait");
        // The release has added this container, which is known to be in no stack now.
        far.wait_reaches(&second, NOTICED)?;
        lab.verify_clean(NOTICED)?;

        cluster.take(2).context("no agent")?.stop()?;
        worker.install(Path::new(&released));
        ensure!(cluster.restart(2).is_err(), "0.8.0 starts on format 12");
        replace(&mut cluster, 2, Path::new(BIN))?;
        ensure!(worker.overlay("policy ls")?.contains("stack:shop"));
        Ok([1, 2].map(|number| cluster.take(number)))
    });
}
