//! Backups: everything that the managers agree on, in one piece.
//!
//! The layout is eight bytes of magic, the format (u16), the index of the last command included
//! (u64, both little-endian), the SHA-256 of all the rest, then the state machine as written by
//! [`pack`].

use std::time::{SystemTime, UNIX_EPOCH};

use overlay_core::cluster_state::{NewTokens, StateMachine, Takeover};
use overlay_core::format::{EncodeError, pack};
use overlay_core::model::Host;
use sha2::{Digest, Sha256};

use crate::error::BackupError;
use crate::format;
use crate::machine::decode_machine;

/// The first bytes of every backup.
pub const MAGIC: &[u8; 8] = b"OVDPBKUP";
const HEAD: usize = 8 + 2 + 8;
const SUM: usize = 32;

pub(crate) fn write(machine: &StateMachine, index: u64) -> Result<Vec<u8>, EncodeError> {
    let (format, body) = pack(machine)?;
    let mut backup = MAGIC.to_vec();
    backup.extend_from_slice(&format::number(format).to_le_bytes());
    backup.extend_from_slice(&index.to_le_bytes());
    backup.extend_from_slice(&sum(&backup, &body));
    backup.extend_from_slice(&body);
    Ok(backup)
}

/// The managers' state in a backup.
///
/// # Errors
/// Returns an error if the backup can't be restored.
pub fn read_backup(backup: &[u8]) -> Result<StateMachine, BackupError> {
    let rest = backup.strip_prefix(MAGIC).ok_or(BackupError::NotABackup)?;
    let (format, rest) = rest.split_first_chunk().ok_or(BackupError::Damaged)?;
    let format = u16::from_le_bytes(*format);
    if format::known(format).is_none() {
        return Err(BackupError::Format(format));
    }
    let (_index, rest) = rest.split_first_chunk::<8>().ok_or(BackupError::Damaged)?;
    let (found, body) = rest
        .split_first_chunk::<SUM>()
        .ok_or(BackupError::Damaged)?;
    if *found != sum(&backup[..HEAD], body) {
        return Err(BackupError::Damaged);
    }
    decode_machine(body).ok_or(BackupError::Damaged)
}

/// A takeover by `host` with an epoch from the clock, so that two takeovers from the same state
/// differ. A wrong clock does no harm: the epoch is always later than all that are merged.
/// The takeover has new join tokens.
pub fn takeover_now(host: Host) -> Takeover {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    Takeover {
        epoch: now.map_or(0, |since| since.as_secs()),
        tokens: Some(NewTokens {
            worker: rand::random(),
            manager: rand::random(),
        }),
        ..Takeover::by(host)
    }
}

fn sum(head: &[u8], body: &[u8]) -> [u8; SUM] {
    Sha256::new()
        .chain_update(head)
        .chain_update(body)
        .finalize()
        .into()
}
