//! Keeps each container's addresses in a file, so that they survive a restart of the agent.
//!
//! The files are not synced: after a crash of the host, the containers are gone too.

use std::collections::HashMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::local::LocalState;

/// The directory, with a file for each port, named after its ifindex.
#[derive(Clone)]
pub struct Store(PathBuf);

impl Store {
    /// Reads the files of the ports that exist, and removes all others.
    pub fn open<T: DeserializeOwned>(dir: PathBuf, local: &LocalState) -> (Store, HashMap<u32, T>) {
        let mut all = HashMap::new();
        let read = |path: &Path| {
            let ifindex = path.file_name()?.to_str()?.parse().ok()?;
            local.port_at(ifindex)?;
            Some((ifindex, serde_json::from_slice(&fs::read(path).ok()?).ok()?))
        };
        for file in fs::read_dir(&dir).into_iter().flatten().flatten() {
            match read(&file.path()) {
                Some(found) => all.extend([found]),
                None => drop(fs::remove_file(file.path())),
            }
        }
        (Store(dir), all)
    }

    /// Replaces or removes a port's file. Blocks the thread.
    pub fn save(&self, ifindex: u32, contents: Option<&impl Serialize>) -> io::Result<()> {
        let path = self.0.join(ifindex.to_string());
        let Some(contents) = contents else {
            return fs::remove_file(path).or_else(|error| match error.kind() {
                io::ErrorKind::NotFound => Ok(()),
                _ => Err(error),
            });
        };
        // The names that containers look up are not for other users.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)?;
        let new = path.with_extension("new");
        fs::write(&new, serde_json::to_vec(contents)?)?;
        fs::rename(new, path)
    }
}
