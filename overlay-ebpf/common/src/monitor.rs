//! Reports of dropped frames, for `overlay-dp monitor`.

use crate::counters::DropReason;

/// How many bytes of a frame a report has: enough for outer and inner IPv6 headers, and ports.
pub const HEAD_LEN: usize = 160;
/// The size of the ring buffer with the reports, in bytes.
pub const RING_SIZE: u32 = 256 << 10;

/// A dropped frame.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// An index of [`DropReason`].
    pub reason: u32,
    /// The interface that the frame came in on, or 0 if it has outer headers wherever it came from.
    pub ifindex: u32,
    /// How many bytes of `head` are the frame's.
    pub len: u32,
    /// The start of the frame, as it was when it was dropped.
    pub head: [u8; HEAD_LEN],
}

impl Report {
    /// The report of a frame that the programs haven't dropped themselves.
    pub fn new(reason: DropReason, ifindex: u32, frame: &[u8]) -> Report {
        let (mut head, len) = ([0; HEAD_LEN], frame.len().min(HEAD_LEN));
        head[..len].copy_from_slice(&frame[..len]);
        Report {
            reason: reason as u32,
            ifindex,
            len: len as u32,
            head,
        }
    }

    /// Reads a report from the ring buffer.
    pub fn from_bytes(bytes: &[u8]) -> Option<Report> {
        let word = |at: usize| Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?));
        Some(Report {
            reason: word(0)?,
            ifindex: word(4)?,
            len: word(8)?,
            head: *bytes.get(12..)?.first_chunk()?,
        })
    }

    /// The bytes of the frame that the report has.
    pub fn frame(&self) -> &[u8] {
        self.head.get(..self.len as usize).unwrap_or(&self.head)
    }
}
