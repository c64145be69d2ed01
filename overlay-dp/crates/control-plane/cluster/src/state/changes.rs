//! The changes of the cluster state since the state file was written, in a journal beside it. So
//! what is written for a change doesn't grow with the cluster.
//!
//! Each entry says between which versions it leads, so those that the state file has already do no
//! harm. What a damaged journal lacks comes from the managers again.

use std::path::{Path, PathBuf};

use overlay_core::cluster_state::{ClusterState, Signature, StateUpdate};
use overlay_core::format::{EncodeError, pack, unpack};
use overlay_core::model::HostId;
use overlay_storage::Journal;
use serde::{Deserialize, Serialize};

use super::{Stored, signature};
use crate::hex;

/// The journal's path in a state directory.
pub fn path(dir: &Path) -> PathBuf {
    dir.join("state.journal")
}

/// One entry.
#[derive(Serialize, Deserialize)]
pub struct SavedUpdate {
    /// A journal that another membership has left must not be used.
    host: HostId,
    /// A packed [`StateUpdate`].
    #[serde(with = "hex")]
    update: Vec<u8>,
    /// The managers' signature of the state after the update.
    #[serde(default, with = "signature", skip_serializing_if = "Option::is_none")]
    signature: Option<Signature>,
}

impl SavedUpdate {
    pub fn new(
        host: HostId,
        update: &StateUpdate,
        signature: Option<Signature>,
    ) -> Result<SavedUpdate, EncodeError> {
        let (_, update) = pack(update)?;
        Ok(SavedUpdate {
            host,
            update,
            signature,
        })
    }

    fn unpack(&self) -> Result<StateUpdate, String> {
        let (update, _) = unpack(&self.update).map_err(|error| error.to_string())?;
        Ok(update)
    }
}

/// Adds the journal's changes to what the state file has.
pub fn add(dir: &Path, stored: &mut Stored) {
    let path = path(dir);
    let added = match Journal::<SavedUpdate>::read(&path) {
        Ok(None) => Ok(()),
        Ok(Some((updates, _))) => {
            let me = stored.id;
            let mut own = updates.iter().filter(|update| update.host == me);
            own.try_for_each(|saved| {
                let updated = stored.update(saved.unpack()?, saved.signature);
                updated.map_err(|gap| gap.to_string())
            })
        }
        Err(error) => Err(error.to_string()),
    };
    if let Err(problem) = added {
        tracing::warn!(
            "{} can't be used in full ({problem}): this host gets the latest changes from a manager again",
            path.display()
        );
    }
}

/// For the fuzzer.
pub mod fuzzing {
    use super::*;

    /// Parses a journal, and applies it.
    pub fn journal(bytes: &[u8]) {
        let mut state = ClusterState::default();
        if let Ok((updates, _)) = Journal::<SavedUpdate>::parse(bytes) {
            for update in updates.iter().filter_map(|saved| saved.unpack().ok()) {
                let _ = state.update(update);
            }
        }
    }

    /// A valid journal, as a seed.
    pub fn journal_seed() -> Vec<u8> {
        let update = StateUpdate::Snapshot(ClusterState::default());
        let updates = SavedUpdate::new(HostId(2), &update, None).into_iter();
        Journal::text(&updates.collect::<Vec<_>>()).unwrap_or_default()
    }
}
