//! Snapshots of a host's disk, as a hypervisor takes them.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result};

use crate::lab::{Host, Lab};
use crate::remove::DURABLE;

/// A copy of a host's state directory. It is removed with the lab.
#[derive(Clone, Debug)]
pub struct Snapshot {
    copy: PathBuf,
    original: PathBuf,
}

impl Host {
    /// The directory with everything that its agent keeps across a reboot.
    pub fn state_dir(&self) -> PathBuf {
        Path::new(DURABLE).join(&self.instance)
    }

    /// Removes its state directory, as if the machine were installed anew. Its agent must not be
    /// running.
    ///
    /// # Errors
    /// Returns an error if the directory exists and can't be removed.
    pub fn wipe_disk(&self) -> Result<()> {
        remove(&self.state_dir())
    }
}

impl Lab {
    /// Copies host `number`'s state directory. Its agent must not be running, because the files are
    /// not copied at one instant.
    ///
    /// # Errors
    /// Returns an error if the host has no state directory.
    pub fn snapshot(&self, number: usize) -> Result<Snapshot> {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let snapshot = Snapshot {
            copy: self.dir().join(format!("snapshot-{count}")),
            original: self.host(number).state_dir(),
        };
        copy(&snapshot.original, &snapshot.copy)?;
        Ok(snapshot)
    }
}

impl Snapshot {
    /// The part of it in a subdirectory.
    #[must_use]
    pub fn of(self, subdirectory: &str) -> Snapshot {
        Snapshot {
            copy: self.copy.join(subdirectory),
            original: self.original.join(subdirectory),
        }
    }

    /// Replaces the host's state directory with this copy, which can be used again. The host's agent
    /// must not be running. For a machine that boots from the snapshot, call [`Lab::power_off`] first.
    ///
    /// # Errors
    /// Returns an error if a file can't be removed or copied.
    pub fn roll_back(&self) -> Result<()> {
        remove(&self.original)?;
        copy(&self.copy, &self.original)
    }
}

fn remove(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("can't remove {}", dir.display())),
    }
}

/// Copies a directory with its permissions, because it contains keys.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let entries = fs::read_dir(from).with_context(|| format!("can't read {}", from.display()))?;
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in entries {
        let entry = entry?;
        let (kind, target) = (entry.file_type()?, to.join(entry.file_name()));
        if kind.is_dir() {
            copy(&entry.path(), &target)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
