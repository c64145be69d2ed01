//! Backups as scripts take them, those that managers make by themselves, and stale ones.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use overlay_lab::{Cluster, Host, Lab, test, wait_until};

use crate::cluster::membership::wait_reported;
use crate::cluster::{BIN, HEALED, SOON, column, spec};

const MAGIC: &[u8] = b"OVDPBKUP";

#[test]
fn a_backup_from_before_a_new_ca_is_refused() {
    test(BIN, spec(2), |lab| {
        let mut cluster = Cluster::start(lab, 1, "")?;
        let (manager, worker) = (lab.host(1), lab.host(2));
        manager.overlay("network create net")?;
        let stale = scripts_get_their_backup(lab, manager)?;
        let before = wait_automatic(manager, None)?;
        ensure!(worker.overlay_json("cluster status")?["backup"].is_null());
        ensure!(manager.overlay("cluster rotate-ca")?.contains("stale"));
        let automatic = wait_automatic(manager, Some(&before))?;
        let restore = |path: &Path| format!("cluster restore {}", path.display());
        manager.overlay_fails(&restore(&automatic), &["first copy it"])?;
        let current = lab.dir().join("current");
        fs::copy(automatic, &current)?;

        cluster.kill(1);
        manager.overlay("detach --force")?;
        foreign_files_are_refused(lab, manager)?;
        manager.overlay_fails(
            &restore(&stale),
            &["older than", "recover --force' on host2"],
        )?;
        manager.overlay(&format!("{} --force", restore(&stale)))?;
        cluster.restart(1)?;
        wait_reported(manager, &["later CA", "restore a later backup"])?;
        wait_reported(worker, &["host1", "has replaced"])?;

        cluster.kill(1);
        manager.overlay("detach --force")?;
        let mut from_stdin = manager.overlay_cmd("cluster restore -");
        let done = from_stdin.stdin(File::open(current)?).output()?;
        ensure!(done.status.success(), "{done:?}");
        cluster.restart(1)?;
        cluster.wait_settled(HEALED)?;
        worker.overlay("network create after")?;
        ensure!(column(lab, 1, "network ls", "name")? == ["after", "net"]);
        lab.verify_clean(HEALED)
    });
}

/// Returns one of the backups.
fn scripts_get_their_backup(lab: &Lab, host: &Host) -> Result<PathBuf> {
    let (empty, pipe) = (lab.dir().join("empty"), lab.dir().join("pipe"));
    File::create(&empty)?;
    host.overlay(&format!("cluster backup {}", empty.display()))?;
    let backup = fs::read(&empty)?;
    ensure!(backup.starts_with(MAGIC));
    // The state doesn't change, so all backups are equal.
    for stdout in ["-", "/dev/stdout"] {
        let done = host
            .overlay_cmd(&format!("cluster backup {stdout}"))
            .output()?;
        ensure!(done.status.success() && done.stdout == backup, "{done:?}");
    }
    host.ns.run(&format!("mkfifo {}", pipe.display()))?;
    let line = format!("cluster backup {}", pipe.display());
    let reader = std::thread::spawn(|| fs::read(pipe));
    host.overlay(&line)?;
    ensure!(
        reader
            .join()
            .is_ok_and(|read| read.is_ok_and(|it| it == backup))
    );
    Ok(empty)
}

fn foreign_files_are_refused(lab: &Lab, host: &Host) -> Result<()> {
    host.overlay_fails("cluster restore /dev/zero", &["not a backup"])?;
    let huge = lab.dir().join("huge");
    let mut file = File::create(&huge)?;
    file.write_all(MAGIC)?;
    file.set_len(1 << 40)?;
    let line = format!("cluster restore {}", huge.display());
    host.overlay_fails(&line, &["larger than any backup"])?;
    let done = host
        .overlay_cmd("cluster restore -")
        .stdin(Stdio::null())
        .output()?;
    ensure!(String::from_utf8(done.stderr)?.contains("not a backup"));
    Ok(())
}

/// Waits for a backup by the manager itself other than `other`.
fn wait_automatic(host: &Host, other: Option<&Path>) -> Result<PathBuf> {
    let mut path = None;
    wait_until("the manager makes a backup", SOON, || {
        let status = host.overlay_json("cluster status").unwrap_or_default();
        path = status["backup"]["path"].as_str().map(PathBuf::from);
        path.is_some() && path.as_deref() != other
    })?;
    ensure!(
        host.metrics()?
            .contains("\noverlay_dp_cluster_backup_age_seconds ")
    );
    path.context("no backup")
}
