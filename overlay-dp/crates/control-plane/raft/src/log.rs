//! The log storage for openraft. Every write is durable before openraft hears that it is done,
//! except for the commit position.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt, LogState, OptionalSend, RaftLogReader};
use overlay_core::format::{EncodeError, pack, unpack};

use crate::file::{FileError, RaftFile, Row};
use crate::types::{Entry, LogId, Types, Vote};
use crate::wire::MAX_BATCH;

/// Also serves as the log's reader, on the same file.
#[derive(Clone)]
pub(crate) struct Log {
    file: Arc<RaftFile>,
}

impl Log {
    pub fn new(file: Arc<RaftFile>) -> Log {
        Log { file }
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        self.read(range, usize::MAX).map_err(wrap)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, MAX_BATCH).map_err(wrap)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.file.vote().map_err(wrap)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = || {
            let purged = self.file.purged()?;
            let last = self.file.last()?.map(|body| decode(&body)).transpose()?;
            Ok((purged, last.map(|entry| entry.log_id)))
        };
        let (purged, last) = state().map_err(wrap)?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        blocking(&self.file, move |file| file.set_vote(&vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let saved = committed.map_or(Ok(()), |last| self.file.set_committed(&last));
        saved.map_err(wrap)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.file.committed().map_err(wrap)
    }

    async fn append<I>(&mut self, entries: I, done: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut rows = Vec::new();
        for entry in entries {
            rows.push(row(&entry).map_err(io::Error::other)?);
            self.file.audit.keep(&entry);
            if let EntryPayload::Normal(proposal) = &entry.payload {
                // Set before the write, because a crash in between leaves the outcome open.
                proposal.logged.set();
            }
        }
        // An error stops Raft, so the callback need not report it too.
        blocking(&self.file, move |file| file.append(&rows)).await?;
        done.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        blocking(&self.file, move |file| file.truncate(last.next_index())).await
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.file.audit.purge(last.index);
        blocking(&self.file, move |file| file.purge(&last)).await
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
