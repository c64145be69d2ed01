//! Identifies a cluster state, so that an update is only applied to the state that it was made for.
//!
//! A version alone is not enough: a manager that is put back to a snapshot uses versions again.

use serde::{Deserialize, Serialize};

use super::{Gap, StateUpdate, Version};
use crate::format::Hint;

/// The managers' signature of a state's version and contents. Only managers can make or verify one.
/// Other hosts store and compare it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature {
    /// A keyed hash of the contents.
    pub(super) digest: [u8; 16],
    /// Binds the digest to the version, so that a claim can be verified without the contents.
    pub(super) tag: [u8; 16],
}

/// Identifies a state. Formats before 8 encode only the version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateId {
    /// The state's version.
    pub version: Version,
    /// `None` if release 0.2.0 or earlier has stored the state, and no manager has signed it since.
    #[serde(default, with = "Hint::<8>")]
    pub signature: Option<Signature>,
}

impl From<Version> for StateId {
    fn from(version: Version) -> StateId {
        StateId {
            version,
            signature: None,
        }
    }
}

/// An update as a manager sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedUpdate {
    /// The update.
    pub update: StateUpdate,
    /// `None` if the update changes nothing, or if the manager has yet to sign a state that it has loaded.
    #[serde(default, with = "Hint::<8>")]
    pub proof: Option<Proof>,
}

/// Says which states an update was made for, and signs its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// The receiver's state as the manager knew it, and those between it and the result.
    pub bases: Vec<StateId>,
    /// The signature of the result.
    pub signature: Signature,
}

impl From<StateUpdate> for SignedUpdate {
    fn from(update: StateUpdate) -> SignedUpdate {
        SignedUpdate {
            update,
            proof: None,
        }
    }
}

impl SignedUpdate {
    /// The state that the update leads to. `None` for [`StateUpdate::Nothing`].
    pub fn result(&self) -> Option<StateId> {
        let version = match &self.update {
            StateUpdate::Nothing => return None,
            StateUpdate::Changes { version, .. } => *version,
            StateUpdate::Snapshot(state) => state.version(),
        };
        let signature = self.proof.as_ref().map(|proof| proof.signature);
        Some(StateId { version, signature })
    }

    /// Whether a host with the state `have` is to apply the update. It isn't if it is past it.
    ///
    /// # Errors
    /// Returns [`Gap`] if the update was made for another state.
    pub fn applies_to(&self, have: StateId) -> Result<bool, Gap> {
        let Some(result) = self.result() else {
            return Ok(false);
        };
        let Some(proof) = &self.proof else {
            return Ok(result.version > have.version);
        };
        if result == have || result.version < have.version {
            return Ok(false);
        }
        if proof.bases.contains(&have) {
            return Ok(true);
        }
        let base = proof.bases.first();
        Err(Gap {
            have: have.version,
            after: base.map(|base| base.version).unwrap_or_default(),
        })
    }
}
