//! A manager whose disk is full for a while, and hosts that others can't reach.
//!
//! ```text
//!   host1, a manager ── router ── host2, a manager with a disk of 4 MiB
//!                          └───── host3, host4: see `unreachable`
//! ```

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use overlay_lab::http::get;
use overlay_lab::{Background, Cluster, Host, Lab, LabSpec, test, wait_until};

use crate::habits::{BIN, SOON, unreachable};

/// How long recovery from a failure may take.
const HEALED: Duration = Duration::from_secs(30);
/// How often the disk is filled again. This must be faster than the agent reopens its files.
const TURN: Duration = Duration::from_millis(5);
const METRICS: &str = "127.0.0.1:9478";

#[test]
fn hosts_with_a_full_disk_a_nat_and_a_firewall() {
    let spec = LabSpec {
        hosts: 4,
        containers: 0,
        ..LabSpec::default()
    };
    test(BIN, spec, |lab| {
        let disk = SmallDisk::of(lab.host(2), &lab.dir())?;
        let mut cluster = Cluster::start_on(lab, 2, 2, &format!("--metrics {METRICS}"))?;
        let joined = unreachable::join(lab)?;
        disk.full_while(|| {
            lives_on_its_reserve(lab)?;
            // The other program would get it sooner or later.
            fs::remove_file(disk.path("disk-reserve"))?;
            wait_until("the full disk is a fault", SOON, || {
                let found = lab.host(2).differences().unwrap_or_default();
                found.iter().any(|line| line.contains("no reserve left"))
            })?;
            let _waiting = store_much(lab.host(1))?;
            is_not_counted_on(lab.host(1))?;
            // By now, both hosts have had time to notice.
            unreachable::are_told(lab, &joined)
        })?;
        takes_part_again(lab.host(1))?;
        unreachable::are_shown_until_repaired(lab)?;
        wait_until("the reserve is back", HEALED, || {
            fs::metadata(disk.path("disk-reserve")).is_ok_and(|file| file.len() == 512 << 10)
        })?;
        cluster.check_running()?;
        // This needs the agents to be still running.
        lab.verify_clean(HEALED)
    });
}

/// Both managers store a change, and a container starts on the one with the full disk.
fn lives_on_its_reserve(lab: &Lab) -> Result<()> {
    let host = lab.host(2);
    wait_until("status names the disk", SOON, || {
        host.overlay("status")
            .is_ok_and(|status| status.contains("only 0 KiB free"))
    })?;
    let label = "x".repeat(4000);
    host.overlay(&format!("network create reserved --label text={label}"))?;
    let container = lab.add_container("reserved")?;
    host.overlay(&format!(
        "container add reserved.1 --network reserved --netns {}",
        container.path().display()
    ))?;
    host.overlay("container rm reserved.1").map(drop)
}

/// Creates networks that need more room than is left in Raft's file, so that the file must grow.
/// The commands wait for the managers to agree, so they run in the background.
fn store_much(host: &Host) -> Result<Vec<Background>> {
    let label = "x".repeat(4000);
    let create = |n| host.overlay_cmd(&format!("network create n{n} --label text={label}"));
    (0..8).map(|n| Background::start(create(n))).collect()
}

/// Two managers can only agree if both take part. The one with the full disk is alive, so the other
/// one has to say why they can't agree.
fn is_not_counted_on(host: &Host) -> Result<()> {
    let mut found = Vec::new();
    wait_until("verify names the full disk", HEALED, || {
        found = host.differences().unwrap_or_default();
        let mut found = found.iter();
        found.any(|line| line.contains("can't store changes") && line.contains("No space left"))
    })
    .with_context(|| format!("{found:?}"))?;
    let mut status = String::new();
    wait_until("the managers have no quorum", HEALED, || {
        let Ok(said) = host.overlay_json("cluster status") else {
            return false;
        };
        status = said.to_string();
        said["quorum"] == false && said["broken"].to_string().contains("No space left")
    })
    .with_context(|| status)?;
    let metrics = get(&host.ns, METRICS, "/metrics")?.ok()?;
    let quorum = metrics
        .lines()
        .find(|line| line.starts_with("overlay_dp_cluster_quorum "));
    ensure!(
        quorum == Some("overlay_dp_cluster_quorum 0.0"),
        "{quorum:?}"
    );
    Ok(())
}

/// Once there is room again, the managers agree without a restart of the agent.
fn takes_part_again(host: &Host) -> Result<()> {
    wait_until("the managers agree again", HEALED, || {
        let status = host.overlay_json("cluster status");
        status.is_ok_and(|status| status["quorum"] == true)
    })?;
    host.overlay("network create afterwards").map(drop)
}

/// A small disk for a host's state directory. It is mounted in a mount namespace that ends with the
/// lab's processes, so that nothing stays mounted when a test is killed.
struct SmallDisk {
    holder: Background,
    dir: PathBuf,
}

impl SmallDisk {
    /// The host's agents use this disk from now on. `lab` is the lab's directory.
    fn of(host: &Host, lab: &Path) -> Result<SmallDisk> {
        let dir = Path::new("/var/lib/overlay-dp").join(&host.instance);
        fs::create_dir_all(&dir)?;
        let mount = r#"mount -t tmpfs -o size=4m overlay-lab "$0" && exec sleep 1000"#;
        let mut unshare = host
            .ns
            .cmd("unshare", ["--mount", "--propagation", "slave"]);
        unshare.args(["sh", "-c", mount]).arg(&dir);
        let holder = Background::start(unshare)?;
        let name = format!("/proc/{}/comm", holder.pid());
        wait_until("it is mounted", SOON, || {
            fs::read_to_string(&name).is_ok_and(|name| name == "sleep\n")
        })?;

        let command = host.overlay_cmd("");
        let bin = command.get_args().last().context("no binary")?;
        let namespace = format!("/proc/{}/ns/mnt", holder.pid());
        let script = format!(
            "#!/bin/sh\nexec nsenter --mount={namespace} {} \"$@\"\n",
            Path::new(bin).display()
        );
        let inside = lab.join("overlay-dp");
        fs::write(&inside, script)?;
        fs::set_permissions(&inside, fs::Permissions::from_mode(0o755))?;
        host.install(&inside);
        Ok(SmallDisk { holder, dir })
    }

    /// The path by which this process reaches a file on it.
    fn path(&self, name: &str) -> PathBuf {
        format!(
            "/proc/{}/root{}/{name}",
            self.holder.pid(),
            self.dir.display()
        )
        .into()
    }

    /// Runs `job` while another program's log fills the disk, including any room that the agent's
    /// files free.
    fn full_while(&self, job: impl FnOnce() -> Result<()>) -> Result<()> {
        let path = self.path("log");
        let mut log = File::create(&path)?;
        let (going_on, over) = mpsc::channel::<()>();
        thread::scope(|scope| {
            scope.spawn(move || {
                while over.recv_timeout(TURN) == Err(RecvTimeoutError::Timeout) {
                    while log.write(&[0; 4096]).is_ok() {}
                }
            });
            let _going_on = going_on;
            job()
        })?;
        Ok(fs::remove_file(path)?)
    }
}
