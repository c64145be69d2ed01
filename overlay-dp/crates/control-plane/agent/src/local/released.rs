//! The networks that Swarm has removed, although the cluster state may still have them.
//!
//! Each is an empty file that is named by Docker's id. So another process can add one while the agent
//! removes another, and there is no content that could be damaged.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Context as _, Result, ensure};
use overlay_api::Instance;

/// Records a network. The state directory must exist.
///
/// # Errors
/// Returns an error if the id is invalid, or the file can't be written.
pub fn add(instance: &Instance, id: &str) -> Result<()> {
    ensure!(
        !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric()),
        "'{}' is not the id of a network",
        id.escape_debug()
    );
    let dir = dir(instance);
    let write = || {
        fs::create_dir_all(&dir)?;
        fs::File::create(dir.join(id))?;
        fs::File::open(&dir)?.sync_all()
    };
    write().with_context(|| format!("can't write to {}", dir.display()))
}

/// Returns the recorded ids.
///
/// # Errors
/// Returns an error if the directory exists, but can't be read.
pub fn list(instance: &Instance) -> Result<BTreeSet<String>> {
    let dir = dir(instance);
    let id_of = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    match fs::read_dir(&dir).and_then(|all| all.map(|entry| entry.map(id_of)).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        ids => ids.with_context(|| format!("can't read {}", dir.display())),
    }
}

/// Removes the record of an id that [`list`] has returned.
///
/// # Errors
/// Returns the file system's error.
pub fn remove(instance: &Instance, id: &str) -> io::Result<()> {
    fs::remove_file(dir(instance).join(id))
}

fn dir(instance: &Instance) -> PathBuf {
    instance.state_dir().join("released")
}
