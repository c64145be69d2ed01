//! Removes labs by their ID, even if another process created them.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};

use crate::ns::is_own;
use crate::process::tidy;

/// Directory for the labs' logs and locks.
pub(crate) const LABS: &str = "/run/overlay-lab";

/// Where agents keep what they lose on a reboot, in one directory per instance.
pub(crate) const VOLATILE: [&str; 2] = ["/sys/fs/bpf/overlay-dp", "/run/overlay-dp"];

/// Where agents keep everything else.
pub(crate) const DURABLE: &str = "/var/lib/overlay-dp";

/// Control groups (v2), or controllers with groups in them (v1).
const CGROUPS: &str = "/sys/fs/cgroup";

/// The ID of a lab that is in use. Dropping it removes everything that is named after it.
#[derive(Debug)]
pub(crate) struct LabId {
    id: String,
    /// Protects the lab from [`remove_stale`].
    _lock: File,
}

impl LabId {
    /// Claims a new ID, after removing the labs that dead processes have left behind.
    pub(crate) fn claim() -> Result<LabId> {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        ensure!(
            rustix::process::geteuid().is_root(),
            "a lab of network namespaces needs root"
        );
        remove_stale();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let id = format!("odp-{}-{count}", std::process::id());
        let lock = lock_lab(&id)?;
        Ok(LabId { id, _lock: lock })
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.id
    }

    /// Makes the lab outlive this ID, until [`remove_kept`].
    pub(crate) fn keep(&self) -> Result<()> {
        File::create(Path::new(LABS).join(&self.id).join("kept"))?;
        Ok(())
    }
}

impl Drop for LabId {
    fn drop(&mut self) {
        if !is_kept(&self.id) {
            remove_lab(&self.id);
        }
    }
}

/// Takes a new lab's lock. The kernel releases it when this process dies, however that happens.
fn lock_lab(id: &str) -> Result<File> {
    fs::create_dir_all(LABS).with_context(|| format!("can't make {LABS}"))?;
    // Lock it under another name, so that nobody sees it unlocked.
    let unseen = Path::new(LABS).join(format!(".{id}"));
    let file = File::create(&unseen)?;
    file.lock()?;
    fs::rename(unseen, Path::new(LABS).join(format!("{id}.lock")))?;
    Ok(file)
}

/// Removes the labs that dead processes have left behind, and returns their IDs.
pub fn remove_stale() -> Vec<String> {
    let mut stale = abandoned_labs();
    stale.retain(|id| !is_kept(id));
    stale.iter().for_each(|id| remove_lab(id));
    stale
}

/// The labs that were kept on purpose.
pub fn kept_labs() -> Vec<String> {
    let mut kept = abandoned_labs();
    kept.retain(|id| is_kept(id));
    kept
}

/// Removes the labs that were kept on purpose, and returns their IDs.
pub fn remove_kept() -> Vec<String> {
    let kept = kept_labs();
    kept.iter().for_each(|id| remove_lab(id));
    kept
}

fn is_kept(id: &str) -> bool {
    Path::new(LABS).join(id).join("kept").exists()
}

fn abandoned_labs() -> Vec<String> {
    names_in(LABS)
        .filter(|name| {
            let lock = File::open(Path::new(LABS).join(name));
            lock.is_ok_and(|lock| !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
        })
        .filter_map(|name| name.strip_suffix(".lock").map(str::to_owned))
        .collect()
}

/// Kills every process in the lab's namespaces. Then removes the namespaces, the pins, state and
/// sockets of its instances, and control groups that other programs created for its containers.
/// Never fails: what is gone already is fine.
fn remove_lab(id: &str) {
    let prefix = format!("{id}-");
    let spaces: Vec<String> = names_in("/run/netns")
        .filter(|name| name.starts_with(&prefix))
        .collect();
    for space in &spaces {
        end_processes(space);
    }
    for space in &spaces {
        tidy("ip", &["netns", "del", space]);
    }
    for dir in VOLATILE.into_iter().chain([DURABLE]) {
        for instance in names_in(dir).filter(|name| name.starts_with(&prefix)) {
            let _ = fs::remove_dir_all(Path::new(dir).join(instance));
        }
    }
    let kinds = names_in(CGROUPS).map(|kind| Path::new(CGROUPS).join(kind));
    for root in kinds.chain([CGROUPS.into()]) {
        for group in names_in(&root).filter(|name| name.starts_with(&prefix)) {
            remove_cgroup(&root.join(group));
        }
    }
    let _ = unmount(Path::new(LABS).join(id), UnmountFlags::DETACH);
    let _ = fs::remove_dir_all(Path::new(LABS).join(id));
    let _ = fs::remove_file(Path::new(LABS).join(format!("{id}.lock")));
}

/// Kills every process in one of a lab's namespaces, and their descendants, such as containers.
pub(crate) fn end_processes(space: &str) {
    if is_own(&Path::new("/run/netns").join(space)) {
        return;
    }
    // Only what the lab started can be inside its namespaces.
    tidy("ip", &["netns", "pids", space])
        .split_whitespace()
        .for_each(kill_tree);
}

fn kill_tree(pid: &str) {
    let threads = Path::new("/proc").join(pid).join("task");
    let children = String::from_iter(
        names_in(&threads)
            .filter_map(|thread| fs::read_to_string(threads.join(thread).join("children")).ok()),
    );
    if let Some(pid) = pid.parse().ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, Signal::KILL);
    }
    children.split_whitespace().for_each(kill_tree);
}

/// Removes a control group and its subgroups, if all are empty.
fn remove_cgroup(group: &Path) {
    for name in names_in(group) {
        let inner = group.join(name);
        if inner.is_dir() {
            remove_cgroup(&inner);
        }
    }
    let _ = fs::remove_dir(group);
}

/// The names in a directory; none if it doesn't exist.
pub(crate) fn names_in(dir: impl AsRef<Path>) -> impl Iterator<Item = String> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
}
