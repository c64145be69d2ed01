//! A host's durable state: `state.json`, and `state.journal` with the changes of the cluster state
//! since then. It doesn't contain endpoints, because the agent knows its containers and publishes
//! them again. On managers, Raft's store is in a directory beside it.

use std::borrow::Cow;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use overlay_core::cluster_state::{
    Change, ClusterState, Gap, Removals, Signature, StateId, StateUpdate,
};
use overlay_core::format::{Format, unpack};
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::hex;
use crate::identity::pki::Identity;

mod changes;
pub mod events;
pub mod leaving;
pub mod own_host;
pub mod replica;
pub mod saver;
mod signature;
mod store;
pub mod summary;

pub use changes::fuzzing;
pub use store::{Store, Unsaved};

/// The release that writes the state file.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");
const FILE: &str = "state.json";
const RAFT: &str = "raft";
/// The name of [`RAFT`] until there is a state file.
const NEW_RAFT: &str = "raft.new";

/// All of a host's durable state.
#[derive(Clone)]
pub struct Stored {
    pub id: HostId,
    /// Incarnation of the last start. The next start uses a higher one.
    pub incarnation: u64,
    pub identity: Identity,
    /// The last known cluster state. It has the managers' addresses, so they can be found again.
    pub state: ClusterState,
    /// The managers' signature of `state`.
    pub signature: Option<Signature>,
    /// The hosts that this one has seen being removed, oldest first.
    pub removed: Vec<HostId>,
    /// The other objects that it has seen being removed.
    pub removals: Removals,
    /// The release that has written the file. `None` up to 0.3.0.
    pub release: Option<String>,
}

/// The file's format of [`Stored`].
#[derive(Serialize, Deserialize)]
struct Written<'a> {
    /// The format of `state`.
    format: u16,
    id: HostId,
    incarnation: u64,
    identity: Cow<'a, Identity>,
    /// Packed as bytes, because JSON has no maps with such keys.
    #[serde(rename = "facts", with = "hex")]
    state: Vec<u8>,
    /// Beside `state` and not in it, so that earlier releases can read the file.
    #[serde(default, with = "signature", skip_serializing_if = "Option::is_none")]
    signature: Option<Signature>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed: Vec<HostId>,
    #[serde(default, skip_serializing_if = "Removals::is_empty")]
    removals: Removals,
    #[serde(default)]
    release: Option<String>,
}

/// The part that says how to read the rest.
#[derive(Deserialize)]
struct Head {
    format: u32,
}

impl Stored {
    pub fn new(id: HostId, identity: Identity, state: ClusterState) -> Stored {
        Stored {
            id,
            incarnation: 0,
            identity,
            state,
            signature: None,
            removed: Vec::new(),
            removals: Removals::default(),
            release: None,
        }
    }

    /// The identity of the cluster state.
    pub fn state_id(&self) -> StateId {
        StateId {
            version: self.state.version(),
            signature: self.signature,
        }
    }

    /// Applies an update, and notes what it removes. Fails if changes in between are
    /// missing.
    pub fn update(&mut self, update: StateUpdate, signature: Option<Signature>) -> Result<(), Gap> {
        let removed: Vec<HostId> = match &update {
            StateUpdate::Nothing => return Ok(()),
            StateUpdate::Changes { changes, .. } => {
                let gone = changes.iter().filter_map(|change| match change {
                    Change::HostGone(host) => Some(*host),
                    _ => None,
                });
                gone.collect()
            }
            StateUpdate::Snapshot(state) => {
                let hosts = self.state.hosts().map(|host| host.id);
                hosts.filter(|host| state.host(*host).is_none()).collect()
            }
        };
        let removals = Removals::of_update(&self.state, &update);
        if self.state.update(update)? {
            self.signature = signature;
            self.removed.extend(removed);
            self.removals.extend(removals);
        }
        Ok(())
    }
}

/// The path of the state file in a state directory.
pub fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

/// The path of the file with other hosts' addresses.
pub fn peers_path(dir: &Path) -> PathBuf {
    dir.join("peers.json")
}

/// Removes that file. If it stays, it names hosts that fail to present the right certificate.
pub fn remove_peers(dir: &Path) {
    let _ = fs::remove_file(peers_path(dir));
}

/// The path of the file with other hosts' releases.
pub fn releases_path(dir: &Path) -> PathBuf {
    dir.join("releases.json")
}

/// The path of Raft's store in a state directory.
pub fn raft_dir(dir: &Path) -> PathBuf {
    dir.join(RAFT)
}

/// The path at which the store of a new cluster is created. [`keep_new_raft`] moves it to its
/// place.
pub fn new_raft_dir(dir: &Path) -> PathBuf {
    dir.join(NEW_RAFT)
}

/// Moves a new store, if there is one, to its place. Call this once there is a state file.
pub fn keep_new_raft(dir: &Path) -> Result<(), Error> {
    match fs::rename(new_raft_dir(dir), raft_dir(dir)) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::State {
            path: new_raft_dir(dir),
            problem: format!("can't be renamed to {RAFT} ({e})"),
        }),
        _ => Ok(()),
    }
}

/// Fails if there is a store but no state file: one of the two was copied or removed alone.
pub fn check_no_raft(dir: &Path) -> Result<(), Error> {
    if !has_raft(dir) {
        return Ok(());
    }
    Err(Error::State {
        path: raft_dir(dir),
        problem: format!(
            "a manager's store is here, but {FILE} beside it is missing: copy the whole state directory; to make or join \
             another cluster, remove it"
        ),
    })
}

/// Whether this host was a manager, or was about to become one, when it stopped. Also true if that
/// can't be read, so that no caller deletes a manager's state or backups.
pub fn has_raft(dir: &Path) -> bool {
    raft_dir(dir).try_exists().unwrap_or(true)
}

/// Removes Raft's store, which contains the CA's key.
pub fn remove_raft(dir: &Path) -> Result<(), Error> {
    remove_store(raft_dir(dir))
}

/// Removes the store of a new cluster whose creation failed.
pub fn remove_new_raft(dir: &Path) -> Result<(), Error> {
    remove_store(new_raft_dir(dir))
}

/// Removes a directory that holds the CA's key.
pub fn remove_store(path: PathBuf) -> Result<(), Error> {
    match fs::remove_dir_all(&path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            let problem = format!("can't be removed ({e}): remove it, it holds the cluster's key");
            Err(Error::State { path, problem })
        }
        _ => Ok(()),
    }
}

/// Reads the state file and its journal. Returns `None` if there is no state file.
pub fn load(dir: &Path) -> Result<Option<Stored>, Error> {
    let path = path(dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(Error::state(path, format!("can't be read: {e}"))),
    };
    let mut stored = parse(&path, &bytes)?;
    changes::add(dir, &mut stored);
    Ok(Some(stored))
}

/// Parses a state file. `path` is only used in errors.
pub fn parse(path: &Path, bytes: &[u8]) -> Result<Stored, Error> {
    let error = |problem: String| Error::state(path, problem);
    const REMEDY: &str =
        "put a backup in its place, or move it away and create or join a cluster again";
    let damaged =
        |e: serde_json::Error| error(format!("the state file is damaged ({e}): {REMEDY}"));
    // Check the format first: a state in an unknown format would be misread, or look damaged.
    let Head { format } = serde_json::from_slice(bytes).map_err(damaged)?;
    if u16::try_from(format).ok().and_then(Format::known).is_none() {
        return Err(error(format!(
            "the state file has format {format}, which this version of overlay-dp does not know: run the one that wrote it, or a later one"
        )));
    }
    let written: Written<'_> = serde_json::from_slice(bytes).map_err(damaged)?;
    let state = unpack(&written.state).map_err(|e| damaged(serde::de::Error::custom(e)))?;
    let stored = Stored {
        id: written.id,
        incarnation: written.incarnation,
        identity: written.identity.into_owned(),
        state: state.0,
        signature: written.signature,
        removed: written.removed,
        removals: written.removals,
        release: written.release,
    };
    stored.identity.check(stored.id).map_err(|e| {
        error(format!(
            "the state file's certificate is invalid ({e}): {REMEDY}"
        ))
    })?;
    Ok(stored)
}

/// Removes the state file, its journal, and the addresses and releases of other hosts.
pub fn remove(dir: &Path) -> Result<(), Error> {
    // A journal that stays behind does no harm.
    let _ = fs::remove_file(changes::path(dir));
    let _ = fs::remove_file(releases_path(dir));
    remove_peers(dir);
    let path = path(dir);
    fs::remove_file(&path).map_err(|e| {
        let problem = format!("can't be removed ({e}): remove it before joining again");
        Error::State { path, problem }
    })
}

#[cfg(test)]
mod tests;
