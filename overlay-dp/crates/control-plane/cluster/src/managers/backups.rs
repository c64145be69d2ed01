//! The backups that a manager makes by itself, in the directory `backups` beside its Raft store.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use overlay_core::cluster_state::StateMachine;
use overlay_core::model::HostId;
use overlay_raft::Raft;
use time::OffsetDateTime;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::RaftSlot;
use crate::error::Error;
use crate::state;
use crate::state::replica::Replica;

/// The time between two regular backups.
const INTERVAL: Duration = Duration::from_secs(12 * 3600);
/// How often a host checks whether one is due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a backup has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const EXTENSION: &str = ".backup";

/// A series of backups, of which the newest few are kept.
struct Series {
    prefix: &'static str,
    kept: usize,
}

const REGULAR: Series = Series {
    prefix: "cluster-",
    kept: 5,
};
const UPGRADES: Series = Series {
    prefix: "before-",
    kept: 3,
};

/// A backup that this manager has made by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutomaticBackup {
    /// The file.
    pub path: PathBuf,
    /// The time since it was written.
    pub age: Duration,
}

/// The CA and the epoch of a state. A backup with others is of little use.
type Lineage = (Vec<u8>, u64);

fn lineage(machine: &StateMachine) -> Lineage {
    let epoch = machine.state().version().epoch;
    (machine.secrets().ca_cert.clone(), epoch)
}

fn dir(state_dir: &Path) -> PathBuf {
    state_dir.join("backups")
}

/// The newest backup. One from the future, after the clock was set back, doesn't count.
pub fn newest(state_dir: &Path) -> Option<AutomaticBackup> {
    let mut all = list(&dir(state_dir), "").into_iter().rev();
    all.find_map(|(written, path)| {
        let age = written.elapsed().ok()?;
        Some(AutomaticBackup { path, age })
    })
}

/// Decodes a backup.
pub fn read_backup(backup: &[u8]) -> Result<StateMachine, Error> {
    overlay_raft::read_backup(backup).map_err(|error| Error::Backup(error.to_string()))
}

/// Removes all backups, which contain the CA's key.
pub fn remove_all(state_dir: &Path) -> Result<(), Error> {
    state::remove_store(dir(state_dir))
}

/// Backs up the state that an earlier release has left, in a format that it can restore.
pub fn save_before_upgrade(state_dir: &Path, raft: &Raft) {
    // A new manager has no state yet.
    let Ok(backup) = raft.backup() else { return };
    match UPGRADES.save(&dir(state_dir), state::RELEASE, &backup) {
        Ok(path) => {
            tracing::info!(path = %path.display(), "backed up the cluster before the upgrade")
        }
        Err(error) => tracing::warn!(%error, "can't back up the cluster before the upgrade"),
    }
}

/// What is known about the newest backup.
struct Last {
    path: PathBuf,
    written: SystemTime,
    lineage: Lineage,
}

impl Last {
    fn read(state_dir: &Path) -> Option<Last> {
        let (written, path) = list(&dir(state_dir), "").pop()?;
        let lineage = lineage(&read_backup(&fs::read(&path).ok()?).ok()?);
        Some(Last {
            path,
            written,
            lineage,
        })
    }

    fn is_current(&self, lineage: &Lineage) -> bool {
        let is_recent = self.written.elapsed().is_ok_and(|age| age < INTERVAL);
        // A demotion removes it, and so may an operator.
        is_recent && self.lineage == *lineage && self.path.exists()
    }
}

/// Makes the regular backups.
pub struct Backups {
    pub me: HostId,
    pub dir: PathBuf,
    pub replica: Arc<Replica>,
    pub raft: Arc<RaftSlot>,
}

impl Backups {
    /// Makes the regular backups, for as long as the host runs.
    pub async fn run(self: Arc<Self>) {
        let state_dir = self.dir.clone();
        let last = spawn_blocking(move || Last::read(&state_dir)).await;
        let mut last = last.ok().flatten();
        loop {
            if let Some(lineage) = self.settled_lineage()
                && !last.as_ref().is_some_and(|it| it.is_current(&lineage))
            {
                let this = self.clone();
                let saved = spawn_blocking(move || this.save_regular()).await;
                match saved.map_err(io::Error::other).flatten() {
                    Ok(path) => {
                        let written = SystemTime::now();
                        last = path.map(|path| Last {
                            path,
                            written,
                            lineage,
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "can't back up the cluster: check this host's disk");
                        sleep(RETRY_INTERVAL).await;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// `None` on a worker, on a manager that is catching up, and during a rotation of the CA.
    fn settled_lineage(&self) -> Option<Lineage> {
        let (raft, known) = (self.raft.get()?, self.replica.version());
        raft.read(|machine| {
            let state = machine.state();
            let is_manager = state.host(self.me).is_some_and(|me| me.manager);
            let is_settled =
                is_manager && state.version() >= known && state.trusted_cas().len() < 2;
            is_settled.then(|| lineage(machine))
        })?
    }

    /// Returns `None` if this host is no longer a manager.
    fn save_regular(&self) -> io::Result<Option<PathBuf>> {
        // A host that stops being a manager removes its backups under this lock.
        let _role = self.raft.lifecycle.blocking_lock();
        let Some(raft) = self.raft.get() else {
            return Ok(None);
        };
        let backup = raft.backup().map_err(io::Error::other)?;
        let now = OffsetDateTime::now_utc();
        let (hour, minute, second) = now.to_hms();
        let name = format!("{}T{hour:02}{minute:02}{second:02}Z", now.date());
        REGULAR.save(&dir(&self.dir), &name, &backup).map(Some)
    }
}

impl Series {
    /// Writes a backup, and removes the oldest ones and what interrupted writes have left.
    fn save(&self, dir: &Path, name: &str, backup: &[u8]) -> io::Result<PathBuf> {
        match DirBuilder::new().mode(0o700).create(dir) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let path = dir.join(format!("{}{name}{EXTENSION}", self.prefix));
        overlay_storage::replace_file(&path, backup)?;
        let mut others = list(dir, self.prefix);
        others.retain(|(_, other)| *other != path);
        let old = others
            .into_iter()
            .rev()
            .skip(self.kept - 1)
            .map(|(_, old)| old);
        let entries = fs::read_dir(dir)?.flatten().map(|entry| entry.path());
        let partial = entries.filter(|it| it.extension().is_some_and(|it| it == "new"));
        old.chain(partial).try_for_each(fs::remove_file)?;
        Ok(path)
    }
}

/// The backups whose names begin with `prefix`, oldest first.
fn list(dir: &Path, prefix: &str) -> Vec<(SystemTime, PathBuf)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let backups = entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let written = entry.metadata().ok()?.modified().ok()?;
        (name.starts_with(prefix) && name.ends_with(EXTENSION)).then(|| (written, entry.path()))
    });
    let mut all: Vec<_> = backups.collect();
    all.sort();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_series_keeps_its_newest_backups() {
        let state_dir = tempfile::tempdir().unwrap();
        let dir = dir(state_dir.path());
        UPGRADES.save(&dir, "1.0.0", b"old").unwrap();
        fs::write(dir.join("cluster-0.backup.new"), b"part").unwrap();
        fs::write(dir.join("notes"), b"the operator's").unwrap();
        for number in 1..=7 {
            REGULAR.save(&dir, &number.to_string(), b"state").unwrap();
        }
        let names = fs::read_dir(&dir)
            .unwrap()
            .map(|it| it.unwrap().file_name());
        let mut names: Vec<String> = names.map(|it| it.into_string().unwrap()).collect();
        names.sort();
        let regular = (3..=7).map(|number| format!("cluster-{number}.backup"));
        let wanted = ["before-1.0.0.backup".to_owned()]
            .into_iter()
            .chain(regular);
        assert_eq!(
            names,
            wanted.chain(["notes".to_owned()]).collect::<Vec<_>>()
        );
        assert_eq!(
            newest(state_dir.path()).unwrap().path,
            dir.join("cluster-7.backup")
        );
    }

    #[test]
    fn a_clock_that_was_set_back_costs_no_new_backup() {
        let state_dir = tempfile::tempdir().unwrap();
        let dir = dir(state_dir.path());
        for number in 1..=5 {
            let path = REGULAR.save(&dir, &number.to_string(), b"state").unwrap();
            let file = fs::File::open(path).unwrap();
            file.set_modified(SystemTime::now() + INTERVAL).unwrap();
        }
        assert_eq!(newest(state_dir.path()), None);
        let path = REGULAR.save(&dir, "0", b"state").unwrap();
        assert_eq!(newest(state_dir.path()).unwrap().path, path);
    }
}
