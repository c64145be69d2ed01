//! `peers.json`: what helps to reach other hosts after a restart, besides the cluster state.

use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::state;
use crate::transport::resolve::literal;

/// The file's contents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedPeers {
    /// The managers' DNS name, as it was last given for joining.
    pub join_name: Option<String>,
    /// The same, or the address that was given. A host behind NAT looks for a relay there.
    pub join_addr: Option<String>,
    /// The addresses that are used in place of advertised ones, ordered by host.
    pub in_use: Vec<(HostId, IpAddr)>,
    /// The public addresses of managers behind NAT, ordered by host.
    pub relays: Vec<(HostId, IpAddr)>,
}

impl SavedPeers {
    /// Reads the file of a host that `resumes`, and adds the manager that the user has named.
    pub fn open(dir: &Path, resumes: bool, manager: Option<&str>) -> Result<SavedPeers, Error> {
        if !resumes {
            state::remove_peers(dir);
        }
        let mut saved = SavedPeers::load(dir)?;
        let before = saved.clone();
        let name = manager.filter(|manager| literal(manager).is_none());
        saved.join_name = name.map(str::to_owned).or(saved.join_name);
        saved.join_addr = manager.map(str::to_owned).or(saved.join_addr);
        if saved != before {
            saved.save(dir)?;
        }
        Ok(saved)
    }

    fn load(dir: &Path) -> Result<SavedPeers, Error> {
        let path = state::peers_path(dir);
        let read = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|e| e.to_string()),
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(SavedPeers::default()),
            Err(e) => Err(e.to_string()),
        };
        read.map_err(|e| Error::State {
            path,
            problem: format!("can't be read ({e}): remove it, and give --join once more"),
        })
    }

    /// Replaces the file. This blocks the thread.
    pub fn save(&self, dir: &Path) -> Result<(), Error> {
        let path = state::peers_path(dir);
        let bytes = serde_json::to_vec_pretty(self).map_err(std::io::Error::other);
        let written = bytes.and_then(|bytes| overlay_storage::replace_file(&path, &bytes));
        written
            .map(drop)
            .map_err(|e| Error::state(path, format!("can't be written ({e}): make room")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_release_0_3_0_wrote_is_read() {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../../tests/released");
        let expected = SavedPeers {
            join_name: Some("manager.example".to_owned()),
            join_addr: Some("manager.example".to_owned()),
            relays: Vec::new(),
            in_use: vec![(HostId(0x5664_5895_d106_8d21), [172, 31, 1, 5].into())],
        };
        assert_eq!(
            SavedPeers::load(&released.join("0fd87a7e/h2/cluster")).unwrap(),
            expected
        );
    }
}
