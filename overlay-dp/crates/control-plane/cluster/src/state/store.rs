//! Keeps the state on disk up to date while the host runs.

use std::borrow::Cow;
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use overlay_core::cluster_state::{Removals, Signature, StateId, StateUpdate};
use overlay_core::format::{self, Format, pack};
use overlay_core::model::HostId;
use overlay_storage::Journal;
use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard};

use super::changes::{self, SavedUpdate};
use super::{RELEASE, Stored, Written, path, remove};
use crate::error::Error;
use crate::identity::pki::Identity;

/// The journal may get as large as the state file, and at least this large, in bytes. Then it is
/// merged into the state file. So all that is written is a small multiple of the changes.
const MIN_JOURNAL: u64 = 64 << 10;

/// The state on disk. Its functions return once a change is there, and one that has begun is
/// completed even if the caller's future is dropped.
pub struct Store {
    dir: PathBuf,
    /// `None` after [`Store::delete`].
    saved: Arc<Mutex<Option<Saved>>>,
}

/// What the state on disk lacks.
pub struct Unsaved {
    pub update: StateUpdate,
    /// The managers' signature of the state after the update.
    pub signature: Option<Signature>,
    /// See [`Stored::removed`].
    pub removed: Vec<HostId>,
    /// See [`Stored::removals`].
    pub removals: Removals,
}

/// What is on disk.
struct Saved {
    id: HostId,
    incarnation: u64,
    identity: Identity,
    /// Of the cluster state.
    state: StateId,
    /// Size of the state file, in bytes.
    size: u64,
    /// The format of the cluster state in it.
    format: Format,
    /// `None` if nothing has changed since the state file was written.
    journal: Option<Journal<SavedUpdate>>,
}

type Guard = OwnedMappedMutexGuard<Option<Saved>, Saved>;

impl Store {
    /// Creates or replaces the state file.
    pub fn create(dir: &Path, stored: &Stored) -> Result<Store, Error> {
        let mut saved = Saved {
            id: stored.id,
            incarnation: stored.incarnation,
            identity: stored.identity.clone(),
            state: StateId::default(),
            size: 0,
            format: Format::FIRST,
            journal: None,
        };
        let whole = Unsaved {
            update: StateUpdate::Snapshot(stored.state.clone()),
            signature: stored.signature,
            removed: stored.removed.clone(),
            removals: stored.removals.clone(),
        };
        let written = saved.replace(dir, stored.identity.clone(), whole);
        written.map_err(|error| unwritten(dir, &error))?;
        Ok(Store {
            dir: dir.to_owned(),
            saved: Arc::new(Mutex::new(Some(saved))),
        })
    }

    /// Saves what has changed in the cluster state. `since` returns what a saved state lacks, and
    /// the whole state for [`StateId::default`].
    pub async fn keep(&self, since: impl Fn(StateId) -> Unsaved) -> Result<(), Error> {
        let saved = self.lock().await?;
        let Unsaved {
            update, signature, ..
        } = since(saved.state);
        match update {
            StateUpdate::Nothing => Ok(()),
            // Somebody may have deleted the directory.
            StateUpdate::Changes { version, .. }
                if saved.has_room_for(&update) && path(&self.dir).exists() =>
            {
                let state = StateId { version, signature };
                let append = move |saved: &mut Saved, dir: &Path| saved.append(dir, state, &update);
                self.write(saved, append).await
            }
            _ => self.merge(saved, None, since(StateId::default())).await,
        }
    }

    /// Same as [`Store::keep`], but leaves everything in the state file. A damaged journal is ignored,
    /// so what must not be lost belongs there.
    pub async fn keep_whole(&self, since: impl Fn(StateId) -> Unsaved) -> Result<(), Error> {
        let saved = self.lock().await?;
        if saved.journal.is_none() && since(saved.state).update == StateUpdate::Nothing {
            return Ok(());
        }
        self.merge(saved, None, since(StateId::default())).await
    }

    /// Saves another certificate. If that fails, the old one stays.
    pub async fn certify(
        &self,
        identity: Identity,
        since: impl Fn(StateId) -> Unsaved,
    ) -> Result<(), Error> {
        let saved = self.lock().await?;
        self.merge(saved, Some(identity), since(StateId::default()))
            .await
    }

    /// Removes the state file, because this host has left the cluster.
    pub async fn delete(&self) -> Result<(), Error> {
        let mut saved = self.saved.lock().await;
        *saved = None;
        remove(&self.dir)
    }

    async fn lock(&self) -> Result<Guard, Error> {
        let saved = self.saved.clone().lock_owned().await;
        OwnedMutexGuard::try_map(saved, Option::as_mut)
            .map_err(|_| Error::NoCluster(self.dir.clone()))
    }

    async fn merge(
        &self,
        saved: Guard,
        identity: Option<Identity>,
        whole: Unsaved,
    ) -> Result<(), Error> {
        let replace = move |saved: &mut Saved, dir: &Path| {
            let identity = identity.unwrap_or_else(|| saved.identity.clone());
            saved.replace(dir, identity, whole)
        };
        self.write(saved, replace).await
    }

    async fn write(
        &self,
        mut saved: Guard,
        write: impl FnOnce(&mut Saved, &Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Error> {
        let dir = self.dir.clone();
        let written = tokio::task::spawn_blocking(move || write(&mut saved, &dir)).await;
        let written = written.map_err(io::Error::other).flatten();
        written.map_err(|error| unwritten(&self.dir, &error))
    }
}

impl Saved {
    /// Whether an update can go to the journal. An older version of overlay-dp refuses a state file
    /// in a format that it doesn't know, so what needs such a format must be there.
    fn has_room_for(&self, update: &StateUpdate) -> bool {
        let size = self.journal.as_ref().map_or(0, Journal::size);
        size < self.size.max(MIN_JOURNAL) && format::needed(update) <= self.format
    }

    fn append(&mut self, dir: &Path, state: StateId, update: &StateUpdate) -> io::Result<()> {
        let update = SavedUpdate::new(self.id, update, state.signature);
        let update = update.map_err(io::Error::other)?;
        match &mut self.journal {
            Some(journal) => journal.append(&[update])?,
            // This replaces the journal of an earlier state file.
            None => self.journal = Some(Journal::create(&changes::path(dir), &[update])?),
        }
        self.state = state;
        Ok(())
    }

    /// Replaces the state file, after which the journal is obsolete.
    fn replace(&mut self, dir: &Path, identity: Identity, whole: Unsaved) -> io::Result<()> {
        let (StateUpdate::Snapshot(state), signature) = (whole.update, whole.signature) else {
            return Err(io::Error::other("this host has no cluster state"));
        };
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let (format, packed) = pack(&state).map_err(io::Error::other)?;
        let written = Written {
            format: format.number(),
            id: self.id,
            incarnation: self.incarnation,
            identity: Cow::Borrowed(&identity),
            state: packed,
            signature,
            removed: whole.removed,
            removals: whole.removals,
            release: Some(RELEASE.to_owned()),
        };
        let content = serde_json::to_vec_pretty(&written)?;
        overlay_storage::replace_file(&path(dir), &content)?;
        (self.size, self.format) = (content.len() as u64, format);
        let version = state.version();
        self.state = StateId { version, signature };
        (self.identity, self.journal) = (identity, None);
        Ok(())
    }
}

fn unwritten(dir: &Path, error: &io::Error) -> Error {
    let problem =
        format!("can't be written ({error}): make room, or choose another state directory");
    Error::state(path(dir), problem)
}
