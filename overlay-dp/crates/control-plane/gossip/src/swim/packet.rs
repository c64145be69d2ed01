//! The wire format, which is that of foca 2.0 with its postcard codec: a [`Header`], then optionally a
//! big-endian `u16` and that many [`Member`]s. The order of fields and variants must not change.

use bytes::Bytes;
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use super::config::MAX_PACKET;

/// A host in one of its lives, which begin at each start and rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Id {
    pub(super) host: u64,
    pub(super) life: u64,
}

impl Id {
    /// `life` must be higher than at any earlier start of the host.
    pub fn new(host: HostId, life: u64) -> Id {
        Id { host: host.0, life }
    }

    /// The host, whichever life it is in.
    pub fn host(self) -> HostId {
        HostId(self.host)
    }

    /// The number of its life, which a later start must exceed.
    pub fn life(self) -> u64 {
        self.life
    }
}

/// Whether another host is alive, suspected or down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Liveness {
    /// It answers.
    Alive,
    /// It has failed a probe, and can still refute that.
    Suspect,
    /// It has not refuted a suspicion. Only a new life ends this.
    Down,
}

/// Counts the suspicions that a host has refuted in its present life.
pub(super) type Incarnation = u16;

/// What is known or gossiped about a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub id: Id,
    pub incarnation: Incarnation,
    pub state: Liveness,
}

impl Member {
    pub fn alive(id: Id, incarnation: Incarnation) -> Member {
        Member {
            id,
            incarnation,
            state: Liveness::Alive,
        }
    }

    pub fn with(self, state: Liveness) -> Member {
        Member { state, ..self }
    }

    pub fn is_active(self) -> bool {
        self.state != Liveness::Down
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub src: Id,
    pub src_incarnation: Incarnation,
    pub dst: Id,
    pub message: Message,
}

/// Part of the wire format, but without a meaning: hosts take any packet as a sign of life, and send 0.
type ProbeNumber = u8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Message {
    Ping(ProbeNumber),
    Ack(ProbeNumber),
    /// From the origin of an indirect probe to a relay. It names the target.
    PingReq(Id, ProbeNumber),
    /// From the relay to the target. It names the origin.
    IndirectPing(Id, ProbeNumber),
    /// From the target to the relay. It names the origin.
    IndirectAck(Id, ProbeNumber),
    /// From the relay to the origin. It names the target.
    ForwardedAck(Id, ProbeNumber),
    /// Asks for a `Feed`, whichever life the receiver is in.
    Announce,
    /// Its header tells the sender's present life.
    Feed,
    /// Only carries updates.
    Gossip,
    /// No release sends this.
    Broadcast,
    /// The sender considers the receiver down.
    TurnUndead,
}

impl Message {
    /// The host that a message of an indirect probe names beside its sender and receiver.
    pub fn third_party(self) -> Option<Id> {
        match self {
            Self::PingReq(id, _) | Self::IndirectPing(id, _) => Some(id),
            Self::IndirectAck(id, _) | Self::ForwardedAck(id, _) => Some(id),
            _ => None,
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Packet {
    pub header: Header,
    pub updates: Vec<Member>,
}

impl Packet {
    /// Returns `None` if the packet is malformed or has bytes left over.
    pub fn decode(bytes: &[u8]) -> Option<Packet> {
        let (header, mut rest) = postcard::take_from_bytes::<Header>(bytes).ok()?;
        let mut updates = Vec::new();
        if !rest.is_empty() && header.message != Message::Announce {
            let (count, members) = rest.split_first_chunk()?;
            rest = members;
            for _ in 0..u16::from_be_bytes(*count) {
                let (update, after) = postcard::take_from_bytes(rest).ok()?;
                updates.push(update);
                rest = after;
            }
        }
        rest.is_empty().then_some(Packet { header, updates })
    }

    /// Encodes as many of `updates` as the message can carry, and returns how many these are.
    pub fn encode(header: &Header, updates: impl IntoIterator<Item = Member>) -> (Bytes, usize) {
        let mut buffer = [0; MAX_PACKET];
        let header_len = put(header, &mut buffer).expect("a header has at most 65 bytes");
        let (mut len, mut count) = (header_len, 0u16);
        if !matches!(header.message, Message::Announce | Message::TurnUndead) {
            len += size_of::<u16>();
            for update in updates {
                let Some(added) = put(&update, &mut buffer[len..]) else {
                    break;
                };
                len += added;
                count += 1;
            }
            buffer[header_len..][..size_of::<u16>()].copy_from_slice(&count.to_be_bytes());
        }
        (Bytes::copy_from_slice(&buffer[..len]), count.into())
    }
}

/// Returns the length of the encoded value, or `None` if it doesn't fit.
fn put(value: &impl Serialize, buffer: &mut [u8]) -> Option<usize> {
    Some(postcard::to_slice(value, buffer).ok()?.len())
}
