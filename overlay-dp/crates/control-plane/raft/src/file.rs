//! The only file that a manager keeps: log, vote, commit position and latest snapshot.
//!
//! redb makes transactions atomic, even across `kill -9` or a power cut. Each value also has a
//! checksum of its own, and all are verified when the file is opened: Raft must not run on a log
//! that the disk has changed.
//!
//! There is never a gap between the snapshot and the log. openraft purges entries without waiting
//! for another manager's snapshot that covers them, so [`RaftFile::purge`] leaves these to
//! [`RaftFile::install`], which stores the snapshot in the same transaction.

mod backend;
mod open;
mod repair;
#[cfg(test)]
mod testing;
mod values;

use std::ops::RangeBounds;
use std::path::{Path, PathBuf};

use overlay_core::format::Format;
use parking_lot::{Mutex, RwLock};
use redb::{Database, Durability, ReadableDatabase, ReadableTable};
use serde::{Deserialize, Serialize};

use crate::audit::Records;
use crate::format;
use crate::seal::seal;
use crate::types::{LogId, StoreId, Vote};

use values::{
    COMMITTED, HEAD, LOG, LogTable, META, Meta, MetaTable, PURGED, SNAPSHOT, VOTE, end, entry, get,
    place, put, remove_until, value,
};
pub(crate) use values::{FileError, encode};

const NAME: &str = "raft.redb";

/// The path of the file in `dir`.
pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join(NAME)
}

/// What identifies a file.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Head {
    /// The latest format used in the file. Versions that don't know it must leave the file alone.
    format: u16,
    host: u64,
    store: StoreId,
}

/// What a new file contains, unless it starts out empty.
pub(crate) struct Seed {
    pub store: StoreId,
    pub vote: Vote,
    /// The last entry that the snapshot covers. The log continues after it.
    pub last: LogId,
    pub snapshot: Vec<u8>,
    /// The snapshot's format.
    pub format: Format,
}

/// A log entry to be written.
pub(crate) struct Row {
    pub index: u64,
    pub format: Format,
    pub body: Vec<u8>,
}

/// The open file. Only one process at a time can have it open.
pub(crate) struct RaftFile {
    pub path: PathBuf,
    db: RwLock<Option<Database>>,
    head: Mutex<Head>,
    /// The last entry that the snapshot covers. Locked while a snapshot is stored, and while
    /// entries are purged.
    covered: Mutex<Option<LogId>>,
    lost: Option<LogId>,
    /// Only in memory.
    pub audit: Records,
}

impl RaftFile {
    /// The number that identifies this store.
    pub fn store(&self) -> StoreId {
        self.head.lock().store
    }

    /// Closes the file. Whatever still uses it fails from now on.
    pub fn close(&self) {
        self.db.write().take();
    }

    pub fn vote(&self) -> Result<Option<Vote>, FileError> {
        self.meta(VOTE)
    }

    pub fn set_vote(&self, vote: &Vote) -> Result<(), FileError> {
        self.write(Durability::Immediate, |meta, _| {
            put(meta, VOTE, &encode(vote))
        })
    }

    /// The last entry that this manager once had, unless its log, which ends with entry `last`,
    /// reaches that far. See [`repair`].
    pub fn lost(&self, last: Option<u64>) -> Option<LogId> {
        self.lost.filter(|lost| last < Some(lost.index))
    }

    /// `None` as well if entries were lost.
    pub fn committed(&self) -> Result<Option<LogId>, FileError> {
        match self.lost {
            Some(_) => Ok(None),
            None => self.meta(COMMITTED),
        }
    }

    /// Not durable before the next write that is. It only saves a restarted manager from asking the
    /// others.
    pub fn set_committed(&self, committed: &LogId) -> Result<(), FileError> {
        if self.lost.is_some_and(|lost| *committed < lost) {
            return Ok(());
        }
        self.write(Durability::None, |meta, _| {
            put(meta, COMMITTED, &encode(committed))
        })
    }

    pub fn purged(&self) -> Result<Option<LogId>, FileError> {
        self.meta(PURGED)
    }

    /// The latest snapshot.
    pub fn snapshot(&self) -> Result<Option<Vec<u8>>, FileError> {
        self.read(|meta, _| get(meta, SNAPSHOT))
    }

    /// Stores a snapshot made here, which covers the log up to `last`, unless there is a later one.
    pub fn set_snapshot(
        &self,
        last: LogId,
        format: Format,
        snapshot: &[u8],
    ) -> Result<(), FileError> {
        self.replace_snapshot(last, format, snapshot, |_, _| Ok(()))
    }

    /// Stores another manager's snapshot in place of the log up to `last`, unless there is a later
    /// one.
    pub fn install(&self, last: LogId, format: Format, snapshot: &[u8]) -> Result<(), FileError> {
        self.replace_snapshot(last, format, snapshot, |meta, log| {
            remove_until(meta, log, &last)
        })
    }

    fn replace_snapshot(
        &self,
        last: LogId,
        format: Format,
        snapshot: &[u8],
        also: impl FnOnce(&mut MetaTable<'_>, &mut LogTable<'_>) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let mut covered = self.covered.lock();
        if *covered >= Some(last) {
            return Ok(());
        }
        self.write(Durability::Immediate, |meta, log| {
            self.announce(meta, format)?;
            put(meta, SNAPSHOT, snapshot)?;
            also(meta, log)
        })?;
        *covered = Some(last);
        Ok(())
    }

    /// Removes the entries up to `last` if the snapshot covers them.
    pub fn purge(&self, last: &LogId) -> Result<(), FileError> {
        let covered = self.covered.lock();
        if *covered < Some(*last) || self.purged()? >= Some(*last) {
            return Ok(());
        }
        self.write(Durability::Immediate, |meta, log| {
            remove_until(meta, log, last)
        })
    }

    /// Raises the format in the file's head to `format`, if it is older.
    fn announce(&self, meta: &mut MetaTable<'_>, format: Format) -> Result<(), FileError> {
        let number = format::number(format);
        let mut head = self.head.lock();
        if number > head.format {
            head.format = number;
            put(meta, HEAD, &encode(&*head))?;
        }
        Ok(())
    }

    /// The index of the last log entry, even if that was purged.
    pub fn last_index(&self) -> Result<u64, FileError> {
        let end = self.read(end)?;
        Ok(end.unwrap_or_default())
    }

    /// The last entry.
    pub fn last(&self) -> Result<Option<Vec<u8>>, FileError> {
        self.read(|_, log| {
            let Some((index, value)) = log.last()? else {
                return Ok(None);
            };
            entry(index.value(), value.value()).map(Some)
        })
    }

    /// Entries in `range`, up to `limit` bytes in total, but at least one if there is any.
    pub fn entries(
        &self,
        range: impl RangeBounds<u64>,
        limit: usize,
    ) -> Result<Vec<Vec<u8>>, FileError> {
        self.read(|_, log| {
            let mut entries = Vec::new();
            let mut size = 0;
            for row in log.range((range.start_bound().cloned(), range.end_bound().cloned()))? {
                let (index, value) = row?;
                let body = entry(index.value(), value.value())?;
                size += body.len();
                if size > limit && !entries.is_empty() {
                    break;
                }
                entries.push(body);
            }
            Ok(entries)
        })
    }

    /// Returns once the entries are durable.
    pub fn append(&self, rows: &[Row]) -> Result<(), FileError> {
        self.write(Durability::Immediate, |meta, log| {
            let mut end = end(meta, log)?;
            for row in rows {
                if end.is_some_and(|end| row.index != end + 1) {
                    return Err(FileError::Gap(row.index));
                }
                end = Some(row.index);
                self.announce(meta, row.format)?;
                log.insert(row.index, seal(&place(row.index), &row.body).as_slice())?;
            }
            Ok(())
        })
    }

    /// Removes the entries from `first` on.
    pub fn truncate(&self, first: u64) -> Result<(), FileError> {
        self.write(Durability::Immediate, |_, log| {
            log.retain_in(first.., |_, _| false)?;
            Ok(())
        })
    }

    fn meta<T: for<'de> Deserialize<'de>>(&self, key: &str) -> Result<Option<T>, FileError> {
        self.read(|meta, _| value(meta, key))
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&Meta, &redb::ReadOnlyTable<u64, &'static [u8]>) -> Result<T, FileError>,
    ) -> Result<T, FileError> {
        let db = self.db.read();
        let txn = db.as_ref().ok_or(FileError::Closed)?.begin_read()?;
        read(&txn.open_table(META)?, &txn.open_table(LOG)?)
    }

    fn write(
        &self,
        durability: Durability,
        write: impl FnOnce(&mut MetaTable<'_>, &mut LogTable<'_>) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        let db = self.db.read();
        let mut txn = db.as_ref().ok_or(FileError::Closed)?.begin_write()?;
        txn.set_durability(durability)?;
        write(&mut txn.open_table(META)?, &mut txn.open_table(LOG)?)?;
        txn.commit()?;
        Ok(())
    }
}
