//! The file's two tables, and their values, each with a checksum.

use redb::{ReadableTable, TableDefinition};
use serde::{Deserialize, Serialize};

use crate::seal::{seal, unseal};
use crate::types::LogId;

pub const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
pub const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");

pub const HEAD: &str = "head";
pub const VOTE: &str = "vote";
pub const COMMITTED: &str = "committed";
pub const PURGED: &str = "purged";
pub const SNAPSHOT: &str = "snapshot";

/// A failure while the file is in use.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error("{0}")]
    Db(#[from] redb::Error),
    #[error("{0} has changed on the disk")]
    Damaged(String),
    #[error("log entry {0} doesn't follow the last one")]
    Gap(u64),
    #[error("it is closed")]
    Closed,
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for FileError {
            fn from(error: redb::$error) -> FileError {
                FileError::Db(error.into())
            }
        }
    )*};
}
from_redb!(
    DatabaseError,
    TransactionError,
    TableError,
    StorageError,
    CommitError,
    SetDurabilityError
);

pub type Meta = redb::ReadOnlyTable<&'static str, &'static [u8]>;
pub type MetaTable<'a> = redb::Table<'a, &'static str, &'static [u8]>;
pub type LogTable<'a> = redb::Table<'a, u64, &'static [u8]>;

pub fn get(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> Result<Option<Vec<u8>>, FileError> {
    let Some(value) = meta.get(key)? else {
        return Ok(None);
    };
    let body = unseal(key, value.value()).ok_or_else(|| FileError::Damaged(key.to_owned()))?;
    Ok(Some(body.to_vec()))
}

pub fn value<T: for<'de> Deserialize<'de>>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    key: &str,
) -> Result<Option<T>, FileError> {
    let Some(body) = get(meta, key)? else {
        return Ok(None);
    };
    let value = postcard::from_bytes(&body);
    value
        .map(Some)
        .map_err(|_| FileError::Damaged(key.to_owned()))
}

pub fn put(meta: &mut MetaTable<'_>, key: &str, body: &[u8]) -> Result<(), FileError> {
    meta.insert(key, seal(key, body).as_slice())?;
    Ok(())
}

/// The index of the last log entry, even if that was purged.
pub fn end(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    log: &impl ReadableTable<u64, &'static [u8]>,
) -> Result<Option<u64>, FileError> {
    if let Some((index, _)) = log.last()? {
        return Ok(Some(index.value()));
    }
    Ok(value::<LogId>(meta, PURGED)?.map(|id| id.index))
}

pub fn remove_until(
    meta: &mut MetaTable<'_>,
    log: &mut LogTable<'_>,
    last: &LogId,
) -> Result<(), FileError> {
    put(meta, PURGED, &encode(last))?;
    log.retain_in(..=last.index, |_, _| false)?;
    Ok(())
}

pub fn entry(index: u64, sealed: &[u8]) -> Result<Vec<u8>, FileError> {
    let place = place(index);
    let body = unseal(&place, sealed).ok_or(FileError::Damaged(place))?;
    Ok(body.to_vec())
}

pub fn place(index: u64) -> String {
    format!("log entry {index}")
}

/// This crate's plain data can always be encoded. If not, reading the empty value back would fail.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).unwrap_or_default()
}
