//! Makes the file, and opens it: it only appears under its name once it is complete, and is only
//! used if all of it is as it was written.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use overlay_core::format::Format;
use overlay_core::model::HostId;
use parking_lot::{Mutex, RwLock};
use redb::{Builder, Database, DatabaseError, Durability, ReadableDatabase, ReadableTable};

use super::backend::Backend;
use super::values::{
    FileError, HEAD, META, PURGED, SNAPSHOT, VOTE, encode, entry, get, place, put,
};
use super::{Head, RaftFile, Seed, path};
use crate::audit::Records;
use crate::error::OpenError;
use crate::format;
use crate::machine::split;
use crate::types::StoreId;

const NEW: &str = "raft.redb.new";
const CACHE: usize = 8 << 20;

impl RaftFile {
    /// Opens the file in `dir`, or creates an empty one if there is none.
    pub fn open(dir: &Path, me: HostId) -> Result<RaftFile, OpenError> {
        let path = path(dir);
        if !exists(&path)? {
            make(dir, me, None)?;
        }
        // redb can panic on a damaged page, which is damage too.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            if let Some(head) = peek(&path) {
                head.check(&path, me)?;
            }
            RaftFile::load(&path, me, |builder| {
                builder.create_with_backend(Backend::open(&path)?)
            })
        }));
        opened.unwrap_or_else(|_| Err(OpenError::damaged(&path, "its pages don't fit together")))
    }

    /// Creates the file in `dir`, either complete or not at all.
    pub fn create(dir: &Path, me: HostId, seed: &Seed) -> Result<(), OpenError> {
        let path = path(dir);
        if exists(&path)? {
            return Err(OpenError::Exists(path));
        }
        make(dir, me, Some(seed))
    }

    /// Same as [`RaftFile::create`], but replaces an existing file, which must be closed.
    pub fn replace(dir: &Path, me: HostId, seed: &Seed) -> Result<(), OpenError> {
        make(dir, me, Some(seed))
    }

    /// Writes a new file's contents.
    pub(crate) fn fill(db: Database, me: HostId, seed: Option<&Seed>) -> Result<(), FileError> {
        let head = Head {
            format: format::number(seed.map_or(Format::FIRST, |seed| seed.format)),
            host: me.0,
            store: seed.map_or_else(|| StoreId(rand::random()), |seed| seed.store),
        };
        RaftFile::new(Path::new(NEW), db).write(Durability::Immediate, |meta, _| {
            put(meta, HEAD, &encode(&head))?;
            if let Some(seed) = seed {
                put(meta, VOTE, &encode(&seed.vote))?;
                put(meta, PURGED, &encode(&seed.last))?;
                put(meta, SNAPSHOT, &seed.snapshot)?;
            }
            Ok(())
        })
    }

    /// Opens a file by `open`, verifies all of it, and repairs what an older version left. `path`
    /// is for errors.
    pub(crate) fn load(
        path: &Path,
        me: HostId,
        open: impl FnOnce(&mut Builder) -> Result<Database, DatabaseError>,
    ) -> Result<RaftFile, OpenError> {
        let mut builder = Database::builder();
        builder
            .set_cache_size(CACHE)
            .set_check_integrity_on_open(true);
        let db = open(&mut builder).map_err(|error| match error {
            DatabaseError::DatabaseAlreadyOpen => OpenError::InUse(path.to_owned()),
            error => unusable(path, error.into()),
        })?;
        let mut file = RaftFile::new(path, db);
        let damaged = |error| unusable(path, error);
        let head = file.meta::<Head>(HEAD).map_err(damaged)?;
        let head = head.ok_or_else(|| OpenError::damaged(path, "it has no beginning"))?;
        head.check(path, me)?;
        *file.head.get_mut() = head;
        file.verify().map_err(damaged)?;
        file.repair(me).map_err(damaged)?;
        Ok(file)
    }

    fn new(path: &Path, db: Database) -> RaftFile {
        RaftFile {
            path: path.to_owned(),
            db: RwLock::new(Some(db)),
            head: Mutex::default(),
            covered: Mutex::default(),
            lost: None,
            audit: Records::default(),
        }
    }

    /// Verifies every checksum, and that no entry is missing between the first and the last.
    fn verify(&mut self) -> Result<(), FileError> {
        self.vote()?;
        self.committed()?;
        if let Some(snapshot) = self.snapshot()? {
            let (meta, _) = split(&snapshot).ok_or(FileError::Damaged(SNAPSHOT.to_owned()))?;
            *self.covered.get_mut() = meta.last_log_id;
        }
        let purged = self.purged()?;
        self.read(|_, log| {
            let mut next = purged.map(|id| id.index + 1);
            for row in log.iter()? {
                let (index, value) = row?;
                let index = index.value();
                entry(index, value.value())?;
                if next.is_some_and(|next| next != index) {
                    return Err(FileError::Damaged(place(next.unwrap_or_default())));
                }
                next = Some(index + 1);
            }
            Ok(())
        })
    }
}

impl Head {
    /// Checks whether this version and host may use the file.
    fn check(&self, path: &Path, me: HostId) -> Result<(), OpenError> {
        if format::known(self.format).is_none() {
            return Err(OpenError::Format {
                path: path.to_owned(),
                format: self.format,
            });
        }
        if self.host != me.0 {
            return Err(OpenError::OtherHost {
                path: path.to_owned(),
                owner: HostId(self.host),
                me,
            });
        }
        Ok(())
    }
}

/// A disk that fails, or is full, has not damaged the file.
fn unusable(path: &Path, error: FileError) -> OpenError {
    use io::ErrorKind::{InvalidData, UnexpectedEof};
    match error {
        FileError::Db(redb::Error::Io(source))
            if !matches!(source.kind(), InvalidData | UnexpectedEof) =>
        {
            OpenError::io(path, source)
        }
        error => OpenError::damaged(path, error),
    }
}

fn make(dir: &Path, me: HostId, seed: Option<&Seed>) -> Result<(), OpenError> {
    let failed = |source| OpenError::io(dir, source);
    let mut builder = fs::DirBuilder::new();
    builder
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(failed)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(failed)?;
    let new = dir.join(NEW);
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        _ => {}
    }
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&new)
        .map_err(failed)?;
    let db = Database::builder().set_cache_size(CACHE).create(&new);
    db.map_err(FileError::from)
        .and_then(|db| RaftFile::fill(db, me, seed))
        .map_err(|error| failed(io::Error::other(error)))?;
    let sync = |path: &Path| File::open(path).and_then(|file| file.sync_all());
    sync(&new).map_err(failed)?;
    fs::rename(&new, path(dir)).map_err(failed)?;
    // The directory may be new, too.
    sync(dir)
        .and_then(|()| sync(&dir.join("..")))
        .map_err(failed)
}

/// Reads the head without writing, if that is possible: a file that isn't for us must stay as it
/// is.
fn peek(path: &Path) -> Option<Head> {
    let db = Database::builder().open_read_only(path).ok()?;
    let meta = db.begin_read().ok()?.open_table(META).ok()?;
    postcard::from_bytes(&get(&meta, HEAD).ok()??).ok()
}

fn exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists()
        .map_err(|source| OpenError::io(path, source))
}
