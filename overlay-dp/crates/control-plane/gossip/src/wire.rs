//! The messages on a gossip stream: frames in postcard, no larger than [`MAX_FRAME`]. Delimiting
//! them is up to the transport.

use std::sync::Arc;

use overlay_core::cluster_state::StateId;
use overlay_core::format::{self, Format, Hint, Only};
use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::swim;

/// Maximum size of a frame, in bytes.
pub const MAX_FRAME: usize = 256 << 10;
/// A frame gets no more endpoints, changes or cluster state once it has this many bytes of them.
/// The last one added still stays below [`MAX_FRAME`].
pub(crate) const FULL: usize = 128 << 10;

/// A position in a log, or how much of it is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// Rises with every start of the owner.
    pub incarnation: u64,
    /// Rises with every change.
    pub seq: u64,
}

/// One change in a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEntry {
    /// A new endpoint, or a new version of the one with this name.
    Up(Arc<Endpoint>),
    /// The endpoint with this name is gone.
    Down(String),
    /// All endpoints that outlived a restart have been published again. The others are gone.
    Settled,
    /// Exactly these multicast groups have members.
    Groups(Arc<[Group]>),
}

/// What the follower sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FollowerMessage {
    /// The first message: who follows, and which cluster state it has.
    Hello {
        swim: swim::Id,
        state: StateId,
        /// The follower's overlay-dp release.
        #[serde(default, with = "Hint::<7>")]
        release: String,
    },
    /// The follower wants these networks, and knows this much of each.
    Subscribe(Vec<(Vni, Position)>),
    /// The follower no longer wants these networks.
    Unsubscribe(Vec<Vni>),
    /// The follower has this state, and the last update didn't apply to it.
    ClusterState(StateId),
    /// To a manager: the follower wants to hear of all hosts in a large network, and knows this
    /// much of these hosts' logs. The positions of the largest cluster fit in a frame.
    Reflect(Vni, Vec<(HostId, Position)>, Only<7>),
    /// The follower no longer wants that.
    StopReflecting(Vni, Only<7>),
}

/// What the leader, who owns the logs, sends until the stream ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderMessage {
    /// The first message.
    Hello(swim::Id),
    /// Part of a whole log as of `at`.
    Snapshot {
        vni: Vni,
        at: Position,
        first: bool,
        settled: bool,
        endpoints: Vec<Arc<Endpoint>>,
        /// Only in the first part. `None` if the owner hasn't said since it started: then what it
        /// said before still counts.
        groups: Option<Arc<[Group]>>,
        last: bool,
    },
    /// Changes number `first`, `first` + 1 … of an incarnation.
    Changes {
        vni: Vni,
        incarnation: u64,
        first: u64,
        changes: Vec<LogEntry>,
    },
    /// Sent every few seconds: the [`digest`] of where the receiver should be by now.
    Digest(u64),
    /// Only from managers: part of an encoded `SignedUpdate`.
    ClusterState { part: Vec<u8>, last: bool },
    /// Only from managers: part of an encoded list of [`Reflected`].
    Reflected {
        part: Vec<u8>,
        last: bool,
        since: Only<7>,
    },
}

/// What a manager says of the other hosts in a large network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reflected {
    /// A host is up, and this is its whole log, as in [`LeaderMessage::Snapshot`].
    Log {
        host: HostId,
        vni: Vni,
        at: Position,
        settled: bool,
        endpoints: Vec<Arc<Endpoint>>,
        groups: Option<Arc<[Group]>>,
    },
    /// The change that has brought a host's log to `at`.
    Change {
        host: HostId,
        vni: Vni,
        at: Position,
        change: LogEntry,
    },
    /// The manager has lost contact with a host.
    Lost(HostId),
    /// The manager doesn't know what the follower has missed, which must say again what it has.
    StartOver,
}

/// Hashes positions, regardless of their order.
pub(crate) fn digest(positions: impl Iterator<Item = (Vni, Position)>) -> u64 {
    positions.fold(0, |sum, (vni, at)| {
        sum.wrapping_add(mix(mix(vni.get().into(), at.incarnation), at.seq))
    })
}

/// Hashes two numbers with the finalizer of SplitMix64. Both ends are trusted, so no key is needed.
pub(crate) fn mix(state: u64, word: u64) -> u64 {
    let mut z = (state ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// `None` if the frame can't be expressed in `format`, which is what the other side knows.
pub(crate) fn encode<T: Serialize>(format: Format, frame: &T) -> Option<Vec<u8>> {
    format::encode(format, frame).ok()
}

/// `None` if the frame is malformed, too large or has bytes left over.
pub(crate) fn decode<T: DeserializeOwned>(format: Format, frame: &[u8]) -> Option<T> {
    if frame.len() > MAX_FRAME {
        return None;
    }
    let (frame, rest) = format::decode(format, frame).ok()?;
    rest.is_empty().then_some(frame)
}
