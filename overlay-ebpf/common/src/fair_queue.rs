//! Fair queuing in front of the crypt workers, after fq_codel (RFC 8290).
//!
//! Each worker has two FIFO queues, for sparse flows and for bulk ones, with a thread for each. The
//! programs track the backlog of every flow, and decide when they enqueue a frame:
//!
//! - A flow that sends little and has no bulk backlog uses the sparse queue.
//! - A flow whose backlog stays long loses frames, at shrinking intervals. So all bulk flows hold
//!   about the same short part of their queue, and get the same share of the worker.
//!
//! The decision travels as a [`Ticket`] in the frame's [marker](crate::punt). When a worker has
//! finished with the frame, it copies the ticket's position to the flow's entry.

use crate::esp::SUBSPACES;
use crate::layout::pod;
use crate::punt::Kind;
use crate::wire::ETH_LEN;

/// The number of [`Flow`] entries, half for each direction. Flows that share one count as one flow.
pub const FLOWS: u32 = 1 << 13;

/// Backlogs are counted in units of this many bytes.
const UNIT: u32 = 128;
/// The units that each frame costs in addition to its bytes.
const PER_FRAME: u32 = 4;
/// The backlog that a flow may keep for any time.
const TARGET: i16 = ((128 << 10) / UNIT) as i16;
/// The longest backlog, which absorbs a burst or a worker's wait for its CPU.
const LIMIT: i16 = ((2 << 20) / UNIT) as i16;
/// The longest backlog in the sparse queue.
const SPARSE_LIMIT: i16 = ((16 << 10) / UNIT) as i16;
/// The ticks for which a backlog may exceed [`TARGET`] before the first drop. Each drop halves this.
const INTERVAL: u32 = 16;
/// After this many drops the interval is zero.
const MAX_DROPS: u8 = INTERVAL.ilog2() as u8 + 1;
/// A frame is admitted if none was for this many ticks, because the backlog may consist of frames
/// that no worker will ever report.
const PROBE: u32 = 4;
/// After this many ticks without progress, a worker counts as waiting for its CPU. That time is no
/// sign of a flow that sends too much.
const STALLED: u16 = 4;
/// The bytes that a sparse flow may send in a tick.
const SPARSE_BYTES: u32 = 32 << 10;
/// [`Flow::recent`] is counted in units of this many bytes.
const RECENT_UNIT: u32 = 16;
/// A bulk flow is sparse again after at most this many idle ticks.
const MEMORY: u32 = 4;

/// The queue of a worker that a frame takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The sparse queue.
    Sparse,
    /// The bulk queue.
    Bulk,
    /// The bulk queue, but earlier frames of the flow may still be in the sparse one.
    BulkAfterSparse,
}

/// The state of a flow, in the map [`CRYPT_FLOWS`](crate::layout::names::CRYPT_FLOWS).
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The [`Ticket::position`] of the last frame that a worker has finished. Only workers write it.
    pub served: u16,
    /// The rest, which only programs write.
    pub flow: Flow,
}
pod!(Entry, 16);

/// What the programs remember of a flow. Positions and ticks wrap around.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flow {
    /// The [`Ticket::position`] of the last frame that was admitted.
    pub position: u16,
    /// The tick of that frame.
    last: u16,
    /// The tick at which the backlog was last short, or a frame was dropped for its length.
    since: u16,
    /// [`Entry::served`] at the last frame, and the tick at which it was seen to change.
    served: u16,
    progress: u16,
    /// A leaky bucket of the bytes that were admitted.
    recent: u16,
    /// The number of drops since the backlog was short.
    drops: u8,
    /// 1 if the last frame took the sparse queue.
    sparse: u8,
}

impl Flow {
    /// Chooses the queue for a frame of `len` bytes at the tick `now`, and advances
    /// [`Flow::position`]. Returns `None` if the frame must be dropped.
    #[inline(always)]
    pub fn admit(&mut self, served: u16, now: u16, len: u32) -> Option<Class> {
        // This is negative if two CPUs have raced, until a worker has finished the next frame.
        let backlog = self.position.wrapping_sub(served) as i16;
        let idle = u32::from(now.wrapping_sub(self.last));
        if served != self.served {
            (self.served, self.progress) = (served, now);
        } else if now.wrapping_sub(self.progress) >= STALLED {
            self.since = now;
        }
        if backlog <= TARGET / 2 || idle >= PROBE {
            (self.since, self.drops) = (now, 0);
        } else if backlog >= LIMIT {
            return None;
        } else if backlog > TARGET
            && u32::from(now.wrapping_sub(self.since)) >= INTERVAL >> (self.drops & 7)
        {
            (self.since, self.drops) = (now, MAX_DROPS.min(self.drops.wrapping_add(1)));
            return None;
        }

        const ALLOWED: u32 = SPARSE_BYTES / RECENT_UNIT;
        let recent = u32::from(self.recent).saturating_sub(idle * ALLOWED) + len / RECENT_UNIT;
        let may_overtake = backlog == 0;
        let waits_as_sparse = self.sparse != 0 && !may_overtake;
        let class =
            if recent <= ALLOWED && (may_overtake || (waits_as_sparse && backlog < SPARSE_LIMIT)) {
                Class::Sparse
            } else if waits_as_sparse {
                Class::BulkAfterSparse
            } else {
                Class::Bulk
            };
        self.position = self.position.wrapping_add(cost(len));
        self.last = now;
        self.recent = recent.min(MEMORY * ALLOWED) as u16;
        self.sparse = u8::from(matches!(class, Class::Sparse));
        Some(class)
    }
}

/// By how much a frame of this [length](segmented_len) advances its flow's position.
#[inline(always)]
pub const fn cost(len: u32) -> u16 {
    (len / UNIT + PER_FRAME) as u16
}

/// The length that a frame counts with: a GSO packet's includes headers for each segment. `gso_size`
/// is 0 for other frames.
#[inline(always)]
pub fn segmented_len(len: u32, gso_size: u32) -> u32 {
    const HEADERS: u32 = 128;
    /// Keeps a backlog within the range of positions.
    const LONGEST: u32 = 1 << 20;
    let segments = len.checked_div(gso_size).unwrap_or(0);
    LONGEST.min(len + segments * HEADERS)
}

/// The index of the [`Entry`] for a frame with this outer source port, which the sender has derived
/// from the inner flow. The low bits of `lane` choose the worker.
#[inline(always)]
pub const fn flow_index(kind: Kind, port: u16, lane: u8) -> u16 {
    const HALF: u16 = FLOWS as u16 / 2;
    const LOW: u16 = SUBSPACES as u16 - 1;
    let direction = if matches!(kind, Kind::ToOpen) {
        HALF
    } else {
        0
    };
    direction | (port & (HALF - 1) & !LOW) | (lane as u16 & LOW)
}

/// The last six bytes of the marker on a frame for a crypt worker.
///
/// ```text
///  bit 15    14              13 .. 1   0          bytes 8, 9   10, 11
/// +--------+---------------+---------+--------+  +------------+--------+
/// | 1      | after sparse  | flow    | sparse |  | position   | CPU    |
/// +--------+---------------+---------+--------+  +------------+--------+
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// See [`flow_index`].
    pub flow: u16,
    /// The queue.
    pub class: Class,
    /// The cost of the flow's frames so far, including this one.
    pub position: u16,
    /// The CPU on which a program has enqueued the frame.
    pub cpu: u16,
}

impl Ticket {
    /// The offset of a ticket in its frame.
    pub const AT: usize = 6;
    /// The offset of the byte that selects the queue, and its bits that do. Modulo twice the number
    /// of workers, they are twice the worker's index, plus 1 for its sparse queue.
    pub const QUEUE: (u8, u8) = (Ticket::AT as u8 + 1, 2 * SUBSPACES - 1);

    const PRESENT: u16 = 1 << 15;
    const AFTER_SPARSE: u16 = 1 << 14;
    const SPARSE: u16 = 1;

    /// The bytes to write at [`Ticket::AT`].
    #[inline(always)]
    pub const fn to_bytes(self) -> [u8; 6] {
        let class = match self.class {
            Class::Sparse => Ticket::SPARSE,
            Class::Bulk => 0,
            Class::BulkAfterSparse => Ticket::AFTER_SPARSE,
        };
        let [a, b] = (Ticket::PRESENT | self.flow << 1 | class).to_be_bytes();
        let ([c, d], [e, f]) = (self.position.to_be_bytes(), self.cpu.to_be_bytes());
        [a, b, c, d, e, f]
    }

    /// Reads the ticket in a marker. Returns `None` if it has none.
    pub fn read(marker: &[u8; ETH_LEN]) -> Option<Ticket> {
        let word = |at: usize| u16::from_be_bytes([marker[at], marker[at + 1]]);
        let first = word(Ticket::AT);
        (first & Ticket::PRESENT != 0).then_some(Ticket {
            flow: (first >> 1) % FLOWS as u16,
            class: match first {
                _ if first & Ticket::SPARSE != 0 => Class::Sparse,
                _ if first & Ticket::AFTER_SPARSE != 0 => Class::BulkAfterSparse,
                _ => Class::Bulk,
            },
            position: word(Ticket::AT + 2),
            cpu: word(Ticket::AT + 4),
        })
    }
}

#[cfg(test)]
mod tests;
