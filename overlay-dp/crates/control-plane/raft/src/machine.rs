//! The state machine for openraft: [`StateMachine`] in memory, with its snapshots in the file.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use overlay_core::cluster_state::{StateMachine, Version};
use overlay_core::format::{self, pack};
use parking_lot::RwLock;
use serde::{Serialize, Serializer};
use tokio::sync::watch;

use crate::file::{RaftFile, encode};
use crate::log::{blocking, wrap};
use crate::outcomes::Outcomes;
use crate::types::{
    Entry, LogId, Outcome, Snapshot, SnapshotMeta, StoredMembership, Types, log_id,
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

    fn announce(&self) {
        let Some(version) = self.applied.read().version() else {
            return;
        };
        self.version
            .send_if_modified(|current| std::mem::replace(current, version) != version);
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let mut responses = Vec::new();
        {
            let mut applied = self.applied.write();
            for (entry, responder) in entries {
                let outcome = applied
                    .apply(entry)
                    .ok_or_else(|| io::Error::other("a command before the first state"))?;
                responses.extend(responder.map(|responder| (responder, outcome)));
            }
        }
        // A proposer must find its version announced when it gets the response.
        self.announce();
        for (responder, outcome) in responses {
            responder.send(outcome);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let machine = decode_machine(&snapshot)
            .ok_or_else(|| io::Error::other("a snapshot that can't be read"))?;
        let (format, bytes) = (format::needed(&machine), join(meta, &snapshot));
        let last = meta.last_log_id.unwrap_or(log_id(0, 0, 0));
        blocking(&self.file, move |file| file.install(last, format, &bytes)).await?;
        *self.applied.write() = Applied::of_snapshot(meta, machine);
        self.announce();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let Some(bytes) = self.file.snapshot().map_err(wrap)? else {
            return Ok(None);
        };
        let (meta, data) = split(&bytes).ok_or_else(|| io::Error::other("it can't be read"))?;
        Ok(Some(Snapshot {
            meta,
            snapshot: data.to_vec(),
        }))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (meta, packed) = {
            let applied = self.applied.read();
            let Some(machine) = &applied.machine else {
                return Err(io::Error::other("there is no state yet"));
            };
            (
                meta(applied.last, applied.membership.clone()),
                pack(machine),
            )
        };
        let (format, data) = packed.map_err(io::Error::other)?;
        let bytes = join(&meta, &data);
        let last = meta.last_log_id.unwrap_or(log_id(0, 0, 0));
        blocking(&self.file, move |file| {
            file.set_snapshot(last, format, &bytes)
        })
        .await?;
        Ok(Snapshot {
            meta,
            snapshot: data,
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

/// A snapshot's metadata.
pub(crate) fn meta(last: Option<LogId>, membership: StoredMembership) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: last,
        last_membership: membership,
    }
}

/// Encodes a snapshot's metadata with the id that is part of our formats. openraft would leave the id
/// empty, and ignores it when it decodes.
pub(crate) fn serialize_meta<S: Serializer>(
    meta: &SnapshotMeta,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let id = meta.last_log_id.map_or_else(String::new, |id| {
        format!(
            "T{}-N{}-{}",
            id.leader_id.term, id.leader_id.node_id, id.index
        )
    });
    (meta.last_log_id, &meta.last_membership, id).serialize(serializer)
}

/// A snapshot as stored in the file.
pub(crate) fn join(meta: &SnapshotMeta, data: &[u8]) -> Vec<u8> {
    #[derive(Serialize)]
    struct Meta<'a>(#[serde(serialize_with = "serialize_meta")] &'a SnapshotMeta);

    [encode(&Meta(meta)).as_slice(), data].concat()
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
