//! The log storage for openraft. Every write is durable before openraft hears that it is done,
//! except for the commit position.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    EntryPayload, LogState, OptionalSend, RaftLogReader, StorageHelper, StorageIOError,
};
use overlay_core::format::{EncodeError, pack, unpack};

use crate::file::{FileError, RaftFile, Row};
use crate::machine::Machine;
use crate::types::{Entry, LogId, StorageError, Types, Vote};
use crate::wire::MAX_BATCH;

/// Also serves as the log's reader, on the same file.
#[derive(Clone)]
pub(crate) struct Log {
    file: Arc<RaftFile>,
    /// This manager's id, if it must not resume its leadership.
    resigned: Option<u64>,
}

impl Log {
    pub fn new(file: Arc<RaftFile>) -> Log {
        Log {
            file,
            resigned: None,
        }
    }

    /// Makes a restarted leader stand for election again, unless it is the only voter. Its file may be an
    /// old copy, and in its former term it would then write other entries under the ids of committed ones.
    pub async fn resign(&mut self, me: u64, machine: &mut Machine) {
        let stored = StorageHelper::new(self, machine).get_membership().await;
        let is_alone = stored.is_ok_and(|stored| stored.effective().voter_ids().eq([me]));
        self.resigned = (!is_alone).then_some(me);
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, StorageError> {
        Ok(self.read(range, usize::MAX).map_err(unreadable)?)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        Ok(self.read(start..end, MAX_BATCH).map_err(unreadable)?)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let state = || {
            let purged = self.file.purged()?;
            let last = self.file.last()?.map(|body| decode(&body)).transpose()?;
            Ok((purged, last.map(|entry| entry.log_id)))
        };
        let (purged, last) = state().map_err(unreadable)?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let vote = *vote;
        let saved = blocking(&self.file, move |file| file.set_vote(&vote)).await;
        Ok(saved.map_err(|error| StorageIOError::write_vote(&error))?)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let vote = self.file.vote();
        let vote = vote.map_err(|error| StorageIOError::read_vote(&wrap(error)))?;
        Ok(vote.map(|vote| Vote {
            committed: vote.committed && self.resigned != Some(vote.leader_id.node_id),
            ..vote
        }))
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let saved = committed.map_or(Ok(()), |last| self.file.set_committed(&last));
        Ok(saved.map_err(|error| StorageIOError::write(&wrap(error)))?)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let committed = self.file.committed();
        Ok(committed.map_err(|error| StorageIOError::read(&wrap(error)))?)
    }

    async fn append<I>(&mut self, entries: I, done: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut rows = Vec::new();
        for entry in entries {
            rows.push(row(&entry).map_err(|error| StorageIOError::write_logs(&error))?);
            self.file.audit.keep(&entry);
            if let EntryPayload::Normal(proposal) = &entry.payload {
                // Set before the write, because a crash in between leaves the outcome open.
                proposal.logged.set();
            }
        }
        match blocking(&self.file, move |file| file.append(&rows)).await {
            Ok(()) => done.log_io_completed(Ok(())),
            Err(error) => {
                let returned = StorageIOError::write_logs(&error);
                done.log_io_completed(Err(error));
                return Err(returned.into());
            }
        }
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> Result<(), StorageError> {
        let done = blocking(&self.file, move |file| file.truncate(first.index)).await;
        Ok(done.map_err(|error| StorageIOError::write_logs(&error))?)
    }

    async fn purge(&mut self, last: LogId) -> Result<(), StorageError> {
        self.file.audit.purge(last.index);
        let done = blocking(&self.file, move |file| file.purge(&last)).await;
        Ok(done.map_err(|error| StorageIOError::write_logs(&error))?)
    }
}

impl Log {
    fn read<R: RangeBounds<u64>>(&self, range: R, limit: usize) -> Result<Vec<Entry>, FileError> {
        let bodies = self.file.entries(range, limit)?;
        let entries = bodies.iter().map(|body| decode(body));
        entries.map(|it| Ok(self.file.audit.attach(it?))).collect()
    }
}

/// An fsync may take long, so it can't run on the runtime's threads.
pub(crate) async fn blocking(
    file: &Arc<RaftFile>,
    write: impl FnOnce(&RaftFile) -> Result<(), FileError> + Send + 'static,
) -> Result<(), io::Error> {
    let file = file.clone();
    let done = tokio::task::spawn_blocking(move || write(&file)).await;
    done.map_err(io::Error::other)?.map_err(wrap)
}

fn unreadable(error: FileError) -> StorageIOError<u64> {
    StorageIOError::read_logs(&wrap(error))
}

pub(crate) fn wrap(error: FileError) -> io::Error {
    io::Error::other(error)
}

/// An entry as stored in the file. Release 0.1.0 has no field for a request's id, but ignores
/// trailing bytes: the id goes there.
pub(crate) fn row(entry: &Entry) -> Result<Row, EncodeError> {
    let (format, mut body) = pack(entry)?;
    if let EntryPayload::Normal(proposal) = &entry.payload
        && let Some(id) = proposal.id
    {
        body.extend_from_slice(&id.to_le_bytes());
    }
    Ok(Row {
        index: entry.log_id.index,
        format,
        body,
    })
}

pub(crate) fn decode(body: &[u8]) -> Result<Entry, FileError> {
    let (mut entry, rest): (Entry, _) =
        unpack(body).map_err(|_| FileError::Damaged("a log entry".to_owned()))?;
    if let EntryPayload::Normal(proposal) = &mut entry.payload {
        proposal.id = rest.try_into().ok().map(u64::from_le_bytes);
    }
    Ok(entry)
}
