//! redb's access to the file, with the [disk reserve](reserve) behind its writes.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use overlay_storage::reserve;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};

type Offset = Bound<u64>;

/// The open file.
#[derive(Debug)]
pub(super) struct Backend {
    file: FileBackend,
    path: PathBuf,
}

impl Backend {
    /// Opens an existing database.
    pub fn open(path: &Path) -> Result<Backend, DatabaseError> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        // redb would make a new database of it.
        if file.metadata()?.len() == 0 {
            return Err(io::Error::new(ErrorKind::InvalidData, "it is empty").into());
        }
        Ok(Backend {
            file: FileBackend::new(file),
            path: path.to_owned(),
        })
    }
}

impl StorageBackend for Backend {
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let write = || Ok(self.file.write(offset, data)?);
        Ok(reserve::write(&self.path, data.len(), write)?)
    }

    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.file.sync_data()
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Offset, end: Offset) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Offset, end: Offset) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Offset, end: Offset) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Offset, end: Offset) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Offset, end: Offset) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Offset, end: Offset) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
