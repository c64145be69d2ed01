//! The state machine for openraft: [`StateMachine`] in memory, with its snapshots in the file.

use std::sync::Arc;

use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use overlay_core::cluster_state::{StateMachine, Version};
use overlay_core::format::{self, pack};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::file::{FileError, RaftFile, encode};
use crate::log::{blocking, wrap};
use crate::outcomes::Outcomes;
use crate::types::{
    Entry, LogId, Outcome, Snapshot, SnapshotMeta, StorageError, StoredMembership, Types,
};

/// What has been applied. Only openraft's worker writes to it, through [`Machine`].
#[derive(Default)]
pub(crate) struct Applied {
    pub last: Option<LogId>,
    pub membership: StoredMembership,
    /// `None` until a new manager gets its first snapshot.
    pub machine: Option<StateMachine>,
    pub outcomes: Outcomes,
}

/// The handle that openraft uses, also for building snapshots.
#[derive(Clone)]
pub(crate) struct Machine {
    file: Arc<RaftFile>,
    pub applied: Arc<RwLock<Applied>>,
    version: Arc<watch::Sender<Version>>,
}

impl Machine {
    /// Loads the file's snapshot; openraft applies the rest of the log.
    pub fn load(file: Arc<RaftFile>) -> Result<Machine, String> {
        let mut applied = Applied::default();
        if let Some(bytes) = file.snapshot().map_err(|error| error.to_string())? {
            let (meta, machine) = decode(&bytes).ok_or("its snapshot can't be read")?;
            applied = Applied::of_snapshot(&meta, machine);
        }
        let version = applied.version();
        Ok(Machine {
            file,
            applied: Arc::new(RwLock::new(applied)),
            version: Arc::new(watch::Sender::new(version.unwrap_or_default())),
        })
    }

    pub fn versions(&self) -> watch::Receiver<Version> {
        self.version.subscribe()
    }

    /// Writes to the file, for which the runtime's threads have no time.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error"
    )]
    async fn store(
        &self,
        write: impl FnOnce(&RaftFile) -> Result<(), FileError> + Send + 'static,
    ) -> Result<(), StorageError> {
        let stored = blocking(&self.file, write).await;
        Ok(stored.map_err(|error| StorageIOError::write_snapshot(None, &error))?)
    }

    fn announce(&self) {
        let Some(version) = self.applied.read().version() else {
            return;
        };
        self.version
            .send_if_modified(|current| std::mem::replace(current, version) != version);
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let applied = self.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcome>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut outcomes = Vec::new();
        {
            let mut applied = self.applied.write();
            for entry in entries {
                let id = entry.log_id;
                let outcome = applied.apply(entry).ok_or_else(|| {
                    let problem = AnyError::error("a command before the first state");
                    StorageIOError::apply(id, problem)
                })?;
                outcomes.push(outcome);
            }
        }
        self.announce();
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Vec<u8>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Vec<u8>>,
    ) -> Result<(), StorageError> {
        let machine = decode_machine(&snapshot).ok_or_else(|| {
            let problem = AnyError::error("a snapshot that can't be read");
            StorageIOError::read_snapshot(Some(meta.signature()), problem)
        })?;
        let (format, bytes) = (format::needed(&machine), join(meta, &snapshot));
        let last = meta.last_log_id.unwrap_or_default();
        self.store(move |file| file.install(last, format, &bytes))
            .await?;
        *self.applied.write() = Applied::of_snapshot(meta, machine);
        self.announce();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let bytes = self.file.snapshot();
        let bytes = bytes.map_err(|error| StorageIOError::read_snapshot(None, &wrap(error)))?;
        let Some(bytes) = bytes else {
            return Ok(None);
        };
        let (meta, data) = split(&bytes).ok_or_else(|| {
            let problem = AnyError::error("it can't be read");
            StorageIOError::read_snapshot(None, problem)
        })?;
        Ok(Some(Snapshot {
            meta,
            snapshot: Box::new(data.to_vec()),
        }))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let (meta, packed) = {
            let applied = self.applied.read();
            let Some(machine) = &applied.machine else {
                let problem = AnyError::error("there is no state yet");
                return Err(StorageIOError::read_state_machine(problem).into());
            };
            (
                meta(applied.last, applied.membership.clone()),
                pack(machine),
            )
        };
        let (format, data) =
            packed.map_err(|error| StorageIOError::write_snapshot(None, &error))?;
        let bytes = join(&meta, &data);
        let last = meta.last_log_id.unwrap_or_default();
        self.store(move |file| file.set_snapshot(last, format, &bytes))
            .await?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(data),
        })
    }
}

impl Applied {
    fn of_snapshot(meta: &SnapshotMeta, machine: StateMachine) -> Applied {
        Applied {
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
            outcomes: Outcomes::after(machine.state().version()),
            machine: Some(machine),
        }
    }

    fn version(&self) -> Option<Version> {
        Some(self.machine.as_ref()?.state().version())
    }

    /// The epoch of the cluster state, or 0 if there is none yet.
    pub fn epoch(&self) -> u64 {
        self.version().map_or(0, |version| version.epoch)
    }

    /// Returns `None` for a command without a state to apply it to. That is invalid, since a log
    /// begins after a snapshot.
    fn apply(&mut self, entry: Entry) -> Option<Outcome> {
        let id = entry.log_id;
        let outcome = match entry.payload {
            EntryPayload::Blank => Outcome::Internal,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(id), membership);
                Outcome::Internal
            }
            EntryPayload::Normal(proposal) => {
                let machine = self.machine.as_mut()?;
                let result = machine.apply(id.index, &proposal.command);
                let version = machine.state().version();
                if let (Some(record), Ok(_)) = (&proposal.audit, &result) {
                    record.log(version);
                }
                if let Some(request) = proposal.id {
                    self.outcomes.add(request, (version, result.clone()));
                }
                Outcome::Command(version, result)
            }
        };
        self.last = Some(id);
        Some(outcome)
    }
}

/// A snapshot's metadata. The id differs between snapshots of different log positions.
pub(crate) fn meta(last: Option<LogId>, membership: StoredMembership) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: last,
        last_membership: membership,
        snapshot_id: last.map_or_else(String::new, |id| id.to_string()),
    }
}

/// A snapshot as stored in the file.
pub(crate) fn join(meta: &SnapshotMeta, data: &[u8]) -> Vec<u8> {
    [encode(meta).as_slice(), data].concat()
}

/// What [`join`] was given.
pub(crate) fn split(bytes: &[u8]) -> Option<(SnapshotMeta, &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

pub(crate) fn decode(bytes: &[u8]) -> Option<(SnapshotMeta, StateMachine)> {
    let (meta, data) = split(bytes)?;
    Some((meta, decode_machine(data)?))
}

/// Decodes the state in a snapshot or backup.
pub(crate) fn decode_machine(data: &[u8]) -> Option<StateMachine> {
    let (machine, rest) = format::unpack(data).ok()?;
    rest.is_empty().then_some(machine)
}
