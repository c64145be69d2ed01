//! Lets tests damage a file in the ways that need a repair.

use redb::Durability;

use super::RaftFile;
use super::values::{FileError, remove_until};
use crate::types::LogId;

impl RaftFile {
    /// What release 0.1.0 did before it had the snapshot.
    pub fn purge_early(&self, last: &LogId) -> Result<(), FileError> {
        self.write(Durability::Immediate, |meta, log| {
            remove_until(meta, log, last)
        })
    }
}
