//! What managers send each other, and the checks it must pass before it reaches Raft.
//!
//! A message is a byte for its format and a postcard record, followed by the bytes if it is a piece
//! of a snapshot. A response has the format of its request.

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use overlay_core::format::{EncodeError, Format, decode as decode_record, encode_behind};
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::machine::serialize_meta;
use crate::types::{Entry, LogId, Membership, SnapshotMeta, StoreId, Types, Vote};

/// Maximum size of a message, in bytes. A transport may refuse longer ones.
pub const MAX_MESSAGE: usize = 4 << 20;
/// Maximum size of a proposed command, in bytes.
pub const MAX_COMMAND: usize = 512 << 10;
/// Maximum size of the log entries in one message, in bytes, unless a single one is larger. A far
/// link that loses packets carries no more in the time that a message has.
pub(crate) const MAX_BATCH: usize = 64 << 10;
/// Bytes of a snapshot that one message carries.
pub(crate) const PIECE: usize = MAX_BATCH;
/// Maximum size of a snapshot, in bytes. 5000 hosts, each with addresses in 100 networks, need far
/// less.
pub(crate) const MAX_SNAPSHOT: u64 = 256 << 20;

/// Terms rise by one per election, so a jump like this doesn't come from elections.
const MAX_TERM_STEP: u64 = 1 << 32;
const MAX_INDEX: u64 = 1 << 56;
const MAX_MEMBERS: usize = 64;

/// Who sends a request, and to whom.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub from: HostId,
    /// The store that is to answer, see [`StoreId`].
    pub store: StoreId,
    /// The sender's epoch, or 0 if it has no cluster state. Managers from before and after a
    /// restore must not mix.
    pub epoch: u64,
    /// The sender leads, and a majority follows it.
    pub leads: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks for the receiver's store.
    Hello,
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest),
    /// Followed by the bytes of the snapshot from `offset` on.
    Snapshot {
        vote: Vote,
        #[serde(serialize_with = "serialize_meta")]
        meta: SnapshotMeta,
        offset: u64,
        total: u64,
    },
    /// Asks the leader which log index a reader must wait for to see everything committed by now.
    ReadIndex,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Hello(StoreId),
    Append(AppendEntriesResponse),
    Vote(VoteResponse<Types>),
    /// The receiver's vote, and how many bytes of the snapshot it has.
    Snapshot {
        vote: Vote,
        received: u64,
    },
    /// `None` if the receiver doesn't lead a majority.
    ReadIndex(Option<u64>),
    Refused(Fault),
}

/// openraft's own request has a further field, for which our formats have no room.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VoteRequest {
    pub vote: Vote,
    pub last_log_id: Option<LogId>,
}

/// A follower's response to entries or a heartbeat. openraft's own result has no encoding.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendEntriesResponse {
    Success,
    /// Never sent. It keeps the numbers of the later variants.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes the new ones.
    Conflict,
    HigherVote(Vote),
}

/// Why a message was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Fault {
    #[error("the message is malformed, or of another version")]
    Malformed,
    #[error("the message names another sender")]
    Sender,
    #[error("the store is another one: {:016x}", .0.0)]
    Store(StoreId),
    #[error("the cluster has been restored: this manager's state is of epoch {0}")]
    Epoch(u64),
    #[error("the sender is not a manager")]
    NoManager,
    #[error("that manager can't store changes")]
    Stopped,
    #[error("that manager has committed other entries")]
    History,
}

/// What the receiver checks a message against.
pub(crate) struct Receiver {
    pub store: StoreId,
    pub epoch: u64,
    pub term: u64,
}

/// Fails if the request can't be expressed in `format`, the latest that the receiver knows.
pub(crate) fn encode_request(
    format: Format,
    envelope: &Envelope,
    request: &Request,
    tail: &[u8],
) -> Result<Vec<u8>, EncodeError> {
    let mut bytes = encode_behind(head(format), format, &(envelope, request))?;
    bytes.extend_from_slice(tail);
    Ok(bytes)
}

/// Encodes a response, in the format of `request`.
pub(crate) fn encode_response(request: &[u8], response: &Response) -> Vec<u8> {
    let format = request.first().and_then(|byte| known(*byte));
    let format = format.unwrap_or(Format::OLDEST_SPOKEN);
    // This crate's plain data can always be encoded. If not, the other side refuses the lone head
    // as malformed.
    encode_behind(head(format), format, response).unwrap_or_else(|_| head(format))
}

fn head(format: Format) -> Vec<u8> {
    // There is only one byte for the number, which is enough for some 250 formats.
    vec![u8::try_from(format.number()).unwrap_or_default()]
}

fn known(head: u8) -> Option<Format> {
    Format::known(head.into()).filter(|format| format.is_spoken())
}

/// Decodes and checks a request. `from` is the sender by its certificate. Also returns the bytes
/// that follow the request.
pub(crate) fn decode_request<'a>(
    from: HostId,
    bytes: &'a [u8],
    me: &Receiver,
) -> Result<(Envelope, Request, &'a [u8]), Fault> {
    let ((envelope, request), tail) = decode::<(Envelope, Request)>(bytes)?;
    if envelope.from != from {
        return Err(Fault::Sender);
    }
    if envelope.epoch != 0 && me.epoch != 0 && envelope.epoch != me.epoch {
        return Err(Fault::Epoch(me.epoch));
    }
    if matches!(request, Request::Hello) {
        return Ok((envelope, request, &[]));
    }
    if envelope.store != me.store {
        return Err(Fault::Store(me.store));
    }
    check(from, &request, tail, me.term)?;
    Ok((envelope, request, tail))
}

pub(crate) fn decode_response(bytes: &[u8]) -> Result<Response, Fault> {
    let (response, tail) = decode(bytes)?;
    if tail.is_empty() {
        Ok(response)
    } else {
        Err(Fault::Malformed)
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Fault> {
    if bytes.len() > MAX_MESSAGE {
        return Err(Fault::Malformed);
    }
    let (head, body) = bytes.split_first().ok_or(Fault::Malformed)?;
    let format = known(*head).ok_or(Fault::Malformed)?;
    decode_record(format, body).map_err(|_| Fault::Malformed)
}

/// openraft trusts its peers more than it should. What breaks its rules is stopped here.
fn check(from: HostId, request: &Request, tail: &[u8], term: u64) -> Result<(), Fault> {
    let well_formed = match request {
        Request::Append(append) => {
            own(&append.vote, from, true)?;
            term_ok(&append.vote, term) && tail.is_empty() && entries_ok(append)
        }
        Request::Vote(ask) => {
            own(&ask.vote, from, false)?;
            let last = ask.last_log_id;
            let behind = last.is_none_or(|id| id.leader_id.term < ask.vote.leader_id.term);
            term_ok(&ask.vote, term) && tail.is_empty() && behind && last.is_none_or(index_ok)
        }
        Request::Snapshot {
            vote,
            meta,
            offset,
            total,
        } => {
            own(vote, from, true)?;
            let end = offset.checked_add(tail.len() as u64);
            term_ok(vote, term)
                && *total <= MAX_SNAPSHOT
                && end.is_some_and(|end| end <= *total)
                && !tail.is_empty()
                && meta
                    .last_log_id
                    .is_some_and(|id| index_ok(id) && id.leader_id <= vote.leader_id)
                && members_ok(meta.last_membership.membership())
        }
        Request::Hello | Request::ReadIndex => tail.is_empty(),
    };
    if well_formed {
        Ok(())
    } else {
        Err(Fault::Malformed)
    }
}

/// A manager may only speak for itself: as a leader (`committed`), or as a candidate.
fn own(vote: &Vote, from: HostId, committed: bool) -> Result<(), Fault> {
    if vote.leader_id.node_id == from.0 && vote.committed == committed {
        Ok(())
    } else {
        Err(Fault::Sender)
    }
}

fn term_ok(vote: &Vote, term: u64) -> bool {
    vote.leader_id.term <= term.saturating_add(MAX_TERM_STEP)
}

fn index_ok(id: LogId) -> bool {
    id.index < MAX_INDEX
}

/// Entries must be consecutive, and none may be from a later leader.
fn entries_ok(append: &AppendEntriesRequest<Types>) -> bool {
    let mut previous = append.prev_log_id;
    let follows = append.entries.iter().all(|entry: &Entry| {
        let id = entry.log_id;
        let next = previous.map_or(0, |previous| previous.index.saturating_add(1));
        let ok = id.index == next
            && previous.is_none_or(|previous| previous.leader_id <= id.leader_id)
            && match &entry.payload {
                EntryPayload::Membership(membership) => members_ok(membership),
                EntryPayload::Blank | EntryPayload::Normal(_) => true,
            };
        previous = Some(id);
        ok
    });
    let latest = previous.into_iter().chain(append.leader_commit);
    follows
        && latest
            .chain(append.prev_log_id)
            .all(|id| index_ok(id) && id.leader_id <= append.vote.leader_id)
}

/// There must be voters in each half of a change, and all of them must be members.
fn members_ok(membership: &Membership) -> bool {
    let configs = membership.get_joint_config();
    membership.nodes().count() <= MAX_MEMBERS
        && (1..=2).contains(&configs.len())
        && configs.iter().all(|voters| {
            !voters.is_empty() && voters.iter().all(|id| membership.get_node(id).is_some())
        })
}
