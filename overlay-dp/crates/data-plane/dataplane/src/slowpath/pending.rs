//! Frames that arrived before the table entries that they need.
//!
//! A new container can be asked for, and can answer, before gossip has told this host about it. If
//! such a frame were dropped, its sender would only repeat it after a second (RFC 4861 section 10,
//! `RETRANS_TIMER`; ARP does the same on Linux). So the frame is kept for that long, and handled
//! when the tables have what it needs.

use core::time::Duration;

use overlay_common::layout::{FdbKey, NeighbourKey};
use overlay_common::wire::Ip16;

use crate::tables::Tables;

/// By then the sender has repeated the frame.
const KEPT: Duration = Duration::from_secs(1);
const SLOTS: usize = 64;
/// Limit for one sender, so that it can't push out everyone else's frames.
const OF_ONE_SENDER: usize = 8;
/// In bytes: enough for a neighbour request, its reply, or the first segment of a connection, with
/// the outer headers.
const LARGEST: usize = 256;

/// What the tables lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MissingEntry {
    /// The neighbour that a container has asked for. The request has been flooded.
    Neighbour(NeighbourKey),
    /// The source MAC of a frame from another VTEP.
    Source(FdbKey),
}

impl MissingEntry {
    fn ended(&self, tables: &Tables) -> bool {
        match self {
            MissingEntry::Neighbour(key) => tables.neighbour_entry(key.vni(), key.ip()).is_some(),
            MissingEntry::Source(key) => tables.fdb_entry(key).is_some(),
        }
    }
}

/// Who sent a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrameSource {
    Port(u32),
    Vtep(Ip16),
}

/// A frame as it came over the punt link.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingFrame {
    pub lack: MissingEntry,
    pub sender: FrameSource,
    until: Duration,
    len: usize,
    bytes: [u8; LARGEST],
}

impl PendingFrame {
    /// `None` if the frame is too long.
    pub fn new(
        lack: MissingEntry,
        sender: FrameSource,
        frame: &[u8],
        now: Duration,
    ) -> Option<PendingFrame> {
        let mut bytes = [0; LARGEST];
        bytes.get_mut(..frame.len())?.copy_from_slice(frame);
        Some(PendingFrame {
            lack,
            sender,
            until: now.saturating_add(KEPT),
            len: frame.len(),
            bytes,
        })
    }

    pub fn frame(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// All waiting frames, oldest first.
#[derive(Debug)]
pub(super) struct PendingFrames(Vec<PendingFrame>);

impl Default for PendingFrames {
    fn default() -> Self {
        PendingFrames(Vec::with_capacity(SLOTS))
    }
}

impl PendingFrames {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps a frame. Returns the one that had to make room for it, if any.
    pub fn keep(&mut self, kept: PendingFrame) -> Option<PendingFrame> {
        let same = |other: &&PendingFrame| other.sender == kept.sender;
        let crowded = self.0.iter().filter(same).count() >= OF_ONE_SENDER;
        let out = if crowded {
            self.0.iter().position(|other| same(&other))
        } else {
            (self.0.len() >= SLOTS).then_some(0)
        };
        let out = out.map(|index| self.0.remove(index));
        self.0.push(kept);
        out
    }

    /// Removes and returns a frame that need not wait any longer: with true if the tables now have
    /// what it lacked, with false if its time is over.
    pub fn next(&mut self, tables: &Tables, now: Duration) -> Option<(PendingFrame, bool)> {
        let over = |kept: &PendingFrame| (kept.until <= now, kept.lack.ended(tables));
        let index = self
            .0
            .iter()
            .position(|kept| over(kept) != (false, false))?;
        let kept = self.0.remove(index);
        let (_, ended) = over(&kept);
        Some((kept, ended))
    }
}
