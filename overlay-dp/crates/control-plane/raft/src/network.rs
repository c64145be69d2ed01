//! Raft's messages to the other managers, over a [`Transport`].

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteResponse,
};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use overlay_core::format::{EncodeError, Format};
use overlay_core::model::HostId;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;

use crate::error::Unreachable;
use crate::lag::Lag;
use crate::machine::Applied;
use crate::pre_vote::is_pre_vote;
use crate::timings::Timings;
use crate::types::{Snapshot, StoreId, Types, Vote};
use crate::wire::{
    AppendEntriesResponse, Envelope, Fault, PIECE, Request, Response, VoteRequest, decode_response,
    encode_request,
};

/// Carries requests to other managers. Only a receiver that has proved to be `to` may answer.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request of at most [`MAX_MESSAGE`](crate::MAX_MESSAGE) bytes, and returns what
    /// [`Raft::handle`](crate::Raft::handle) of `to` returned. `request` encodes it, in the latest
    /// format that `to` knows. Raft drops the future when it no longer waits. It does no harm if
    /// the request arrives twice or not at all.
    fn call(
        &self,
        to: HostId,
        request: impl Fn(Format) -> Result<Vec<u8>, EncodeError> + Send + Sync,
    ) -> impl Future<Output = Result<Vec<u8>, Unreachable>> + Send;

    /// How long a packet takes to another manager and back, as measured lately. Zero if that isn't
    /// known.
    fn round_trip(&self, to: HostId) -> Duration;
}

/// What all messages of this manager have in common.
pub(crate) struct Sender<T> {
    pub me: HostId,
    pub transport: Arc<T>,
    pub applied: Arc<RwLock<Applied>>,
    pub peers: Arc<Peers>,
    pub timings: Timings,
}

/// What messages say about this manager, and answers about others.
#[derive(Default)]
pub(crate) struct Peers {
    /// Whether this manager leads a majority.
    pub leads: AtomicBool,
    /// The stores that answered instead of those that were addressed, by manager.
    pub replaced: Mutex<BTreeMap<u64, StoreId>>,
    /// When each manager last gave an answer other than a refusal.
    pub answered: Mutex<BTreeMap<u64, Instant>>,
    /// How many calls in a row to each manager have timed out, with log entries and without. Heartbeats
    /// are sent alongside entries, and must not reset the backoff of a batch that needs more time.
    timeouts: Mutex<BTreeMap<(u64, bool), u32>>,
    pub lag: Lag,
}

/// [`Sender`] with any transport.
pub(crate) trait Call: Send + Sync {
    fn call(&self, to: u64, store: StoreId, request: Request) -> Answer<'_>;

    /// [`Transport::round_trip`], plus an allowance for the managers' [`Lag`].
    fn round_trip(&self, to: u64) -> Duration;
}

pub(crate) type Answer<'a> = Pin<Box<dyn Future<Output = Result<Response, CallError>> + Send + 'a>>;

impl<T: Transport> Call for Sender<T> {
    fn call(&self, to: u64, store: StoreId, request: Request) -> Answer<'_> {
        Box::pin(async move { self.send(to, store, &request, &[]).await })
    }

    fn round_trip(&self, to: u64) -> Duration {
        self.transport.round_trip(HostId(to)) + self.peers.lag.round_trip(Instant::now())
    }
}

/// Why a call got no usable answer.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    #[error("no answer in time")]
    Timeout,
    #[error("refused: {0}")]
    Refused(#[from] Fault),
    #[error("an answer to something else")]
    Mismatch,
}

impl<T: Transport> Sender<T> {
    pub async fn send(
        &self,
        to: u64,
        store: StoreId,
        request: &Request,
        tail: &[u8],
    ) -> Result<Response, CallError> {
        let envelope = Envelope {
            from: self.me,
            store,
            epoch: self.applied.read().epoch(),
            leads: self.peers.leads.load(Ordering::Relaxed),
        };
        let encode = |format| encode_request(format, &envelope, request, tail);
        let answer = self.transport.call(HostId(to), encode);
        let has_entries = matches!(request, Request::Append(append) if !append.entries.is_empty());
        let key = (to, has_entries);
        let timeouts = self.peers.timeouts.lock().get(&key).copied().unwrap_or(0);
        let limit = self.timings.answer(request, self.round_trip(to), timeouts);
        let sent = Instant::now();
        let Ok(answer) = tokio::time::timeout(limit, answer).await else {
            let timeouts = timeouts.saturating_add(1);
            self.peers.timeouts.lock().insert(key, timeouts);
            return Err(CallError::Timeout);
        };
        // A pre-vote often includes a handshake, which as lag would postpone the election that is due.
        // It keeps the backoff instead, so that a slow voter has as much time for the real vote.
        let adapts_timeouts = !is_pre_vote(request);
        if adapts_timeouts {
            self.peers.timeouts.lock().remove(&key);
        }
        let answer = answer?;
        // Other requests take longer by their nature.
        if adapts_timeouts && matches!(request, Request::Append(_) | Request::Vote(_)) {
            let late = sent
                .elapsed()
                .saturating_sub(self.transport.round_trip(HostId(to)));
            self.peers.lag.record(late, Instant::now());
        }
        match decode_response(&answer)? {
            Response::Refused(fault) => {
                if let Fault::Store(actual) = fault {
                    self.peers.replaced.lock().insert(to, actual);
                }
                Err(fault.into())
            }
            response => {
                self.peers.answered.lock().insert(to, Instant::now());
                Ok(response)
            }
        }
    }
}

impl<T: Transport> RaftNetworkFactory<Types> for Arc<Sender<T>> {
    type Network = Peer<T>;

    async fn new_client(&mut self, target: u64, node: &StoreId) -> Peer<T> {
        Peer {
            sender: Arc::clone(self),
            to: target,
            store: *node,
        }
    }
}

/// One other manager.
pub(crate) struct Peer<T> {
    sender: Arc<Sender<T>>,
    to: u64,
    store: StoreId,
}

type RpcError = RPCError<Types>;

fn unreachable(error: &CallError) -> RpcError {
    match error {
        // openraft may try again at once.
        CallError::Timeout => RPCError::Network(NetworkError::new(error)),
        _ => RPCError::Unreachable(openraft::errors::Unreachable::new(error)),
    }
}

impl<T: Transport> Peer<T> {
    async fn call(&self, request: &Request, tail: &[u8]) -> Result<Response, CallError> {
        self.sender.send(self.to, self.store, request, tail).await
    }

    /// Sends a snapshot in pieces. Ends early if the other manager has a later vote.
    async fn send_snapshot(&self, vote: Vote, snapshot: &Snapshot) -> Result<Vote, CallError> {
        let data = snapshot.snapshot.as_slice();
        let mut offset = 0;
        loop {
            let piece = &data[offset..data.len().min(offset + PIECE)];
            let request = Request::Snapshot {
                vote,
                meta: snapshot.meta.clone(),
                offset: offset as u64,
                total: data.len() as u64,
            };
            match self.call(&request, piece).await? {
                Response::Snapshot { vote: theirs, .. } if theirs > vote => return Ok(theirs),
                Response::Snapshot { received, .. }
                    if received == (offset + piece.len()) as u64 =>
                {
                    offset += piece.len();
                    if offset == data.len() {
                        return Ok(vote);
                    }
                }
                // The other manager has lost the earlier pieces. openraft starts over.
                _ => return Err(CallError::Mismatch),
            }
        }
    }
}

/// openraft's time limits suit a LAN, and are ignored: [`Sender`] knows how far away each manager is,
/// so it gives up instead.
impl<T: Transport> RaftNetworkV2<Types> for Peer<T> {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RpcError> {
        use AppendEntriesResponse::{Conflict, HigherVote, PartialSuccess, Success};
        let (vote, prev, last) = (rpc.vote, rpc.prev_log_id, rpc.last_log_id());
        let mismatch = || unreachable(&CallError::Mismatch);
        match self.call(&Request::Append(rpc), &[]).await {
            // openraft asserts that a higher vote is higher, and that a conflict names an entry.
            Ok(Response::Append(HigherVote(theirs))) if theirs <= vote => Err(mismatch()),
            Ok(Response::Append(Conflict)) => {
                let log_id = prev.ok_or_else(mismatch)?;
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            Ok(Response::Append(HigherVote(theirs))) => Ok(Err(AppendError::HigherVote(theirs))),
            // Our managers accept a message as a whole or not at all.
            Ok(Response::Append(PartialSuccess(_))) => Err(mismatch()),
            Ok(Response::Append(Success)) => Ok(Ok(last)),
            Ok(_) => Err(mismatch()),
            Err(error) => Err(unreachable(&error)),
        }
    }

    async fn vote(
        &mut self,
        rpc: openraft::raft::VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        let (vote, last_log_id) = (rpc.vote, rpc.last_log_id);
        let request = Request::Vote(VoteRequest { vote, last_log_id });
        match self.call(&request, &[]).await {
            Ok(Response::Vote(response)) => Ok(response),
            Ok(_) => Err(unreachable(&CallError::Mismatch)),
            Err(error) => Err(unreachable(&error)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let sent = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = self.send_snapshot(vote, &snapshot) => sent,
        };
        match sent {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            Err(error) => Err(StreamingError::Network(NetworkError::new(&error))),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let pause = self.sender.timings.heartbeat * 2;
        Some(Backoff::new(std::iter::repeat(pause)))
    }
}
