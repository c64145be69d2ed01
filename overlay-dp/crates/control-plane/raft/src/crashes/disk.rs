//! A disk in memory. From a given moment on it fails, because it is full or the power is cut.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use overlay_core::model::HostId;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::StdRng;
use redb::{BackendError, Database, StorageBackend};

use crate::error::OpenError;
use crate::file::{RaftFile, Seed};

/// Disks write whole sectors, usually.
const SECTOR: usize = 512;

#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<State>>);

#[derive(Clone, Default)]
struct State {
    /// What has certainly been written.
    synced: Vec<u8>,
    /// What is read.
    cached: Vec<u8>,
    /// What has changed since the last sync, in order.
    changes: Vec<Change>,
    /// Writes and syncs so far.
    done: u64,
    /// Only so many succeed.
    limit: Option<u64>,
    /// Bytes written so far.
    written: u64,
}

#[derive(Clone)]
enum Change {
    Length(usize),
    Write(usize, Vec<u8>),
}

impl Change {
    /// Applies each part of a change with some probability.
    fn apply(&self, bytes: &mut Vec<u8>, mut happens: impl FnMut(usize) -> usize) {
        match self {
            Change::Length(length) => {
                if happens(1) == 1 {
                    bytes.resize(*length, 0);
                }
            }
            Change::Write(at, data) => {
                for (n, sector) in data.chunks(SECTOR).enumerate() {
                    let (at, length) = (at + n * SECTOR, happens(sector.len()));
                    if length > 0 {
                        bytes.resize(bytes.len().max(at + length), 0);
                        bytes[at..at + length].copy_from_slice(&sector[..length]);
                    }
                }
            }
        }
    }
}

impl Disk {
    /// With a manager's new file on it.
    pub fn new(me: u64, seed: Option<&Seed>) -> Disk {
        let disk = Disk::default();
        let db = Database::builder().create_with_backend(disk.clone());
        RaftFile::fill(db.unwrap(), HostId(me), seed).unwrap();
        disk.copy()
    }

    pub fn open(&self, me: u64) -> Result<RaftFile, OpenError> {
        RaftFile::load(Path::new("disk"), HostId(me), |builder| {
            builder.create_with_backend(self.clone())
        })
    }

    /// A disk that works, with what can be read here.
    pub fn copy(&self) -> Disk {
        let bytes = self.0.lock().cached.clone();
        Disk::with(bytes)
    }

    fn with(bytes: Vec<u8>) -> Disk {
        Disk(Arc::new(Mutex::new(State {
            synced: bytes.clone(),
            cached: bytes,
            ..State::default()
        })))
    }

    /// Fails after so many more writes and syncs.
    pub fn fail_after(&self, count: u64) {
        let mut state = self.0.lock();
        state.limit = Some(state.done + count);
    }

    pub fn done(&self) -> u64 {
        self.0.lock().done
    }

    /// Bytes written so far.
    pub fn written(&self) -> u64 {
        self.0.lock().written
    }

    pub fn has_failed(&self) -> bool {
        let state = self.0.lock();
        state.limit.is_some_and(|limit| state.done > limit)
    }

    /// What a restarted manager finds: all if the disk was full. After a power cut, writes since
    /// the last sync may have happened or not, in any order, and in part.
    pub fn after_crash(&self, rng: &mut StdRng) -> Disk {
        if rng.random_bool(0.2) {
            return self.copy();
        }
        let state = self.0.lock();
        let mut bytes = state.synced.clone();
        let chance = [0.0, 0.1, 0.5, 0.9, 1.0][rng.random_range(0..5)];
        for change in &state.changes {
            change.apply(&mut bytes, |length| match rng.random_bool(chance) {
                true if length > 1 && rng.random_bool(0.02) => rng.random_range(0..length),
                true => length,
                false => 0,
            });
        }
        Disk::with(bytes)
    }

    /// Fails if it is time to.
    fn act(&self, change: Option<Change>) -> Result<MutexGuard<'_, State>, BackendError> {
        let mut state = self.0.lock();
        state.done += 1;
        let fails = state.limit.is_some_and(|limit| state.done > limit);
        if !fails && let Some(change) = &change {
            change.apply(&mut state.cached, |length| length);
        }
        // What fails may have happened in part.
        if state.limit.is_none_or(|limit| state.done <= limit + 1) {
            state.changes.extend(change);
        }
        if fails {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        Ok(state)
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Disk")
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let (state, start) = (self.0.lock(), offset as usize);
        let found = state.cached.get(start..start + out.len());
        out.copy_from_slice(found.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.act(Some(Change::Length(length as usize))).map(drop)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.act(None)?;
        for change in std::mem::take(&mut state.changes) {
            change.apply(&mut state.synced, |length| length);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let change = Change::Write(offset as usize, data.to_vec());
        self.act(Some(change))?.written += data.len() as u64;
        Ok(())
    }
}
