//! Copies of frames for `overlay-dp capture`: the setting that tells the programs what to copy, and
//! the header of each copy. Only the capturing process writes the setting and reads the copies. The
//! agent isn't involved.

use crate::layout::pod;
use crate::wire::word;

/// Where a frame is when it is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Place {
    /// A container has sent it on its port. The detail is a [`Decision`] about it.
    Sent = 1,
    /// It is given to a container, as the container will receive it.
    Delivered = 2,
    /// It has arrived on the uplink. The detail is a [`Decision`].
    Arrived = 4,
    /// It leaves on the uplink, with its outer headers.
    Left = 8,
}

/// The places inside the tunnel, where frames have no outer headers.
pub const INNER: u32 = Place::Sent as u32 | Place::Delivered as u32;
/// The places outside the tunnel, where frames have outer headers.
pub const OUTER: u32 = Place::Arrived as u32 | Place::Left as u32;

/// What was decided about a frame. It can be encoded as a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// It continues in the fast path.
    Goes,
    /// Dropped, for this reason: an index of [`DropReason`](crate::counters::DropReason).
    Dropped(u32),
    /// Handed to the agent, for this reason: a [`Reason`](crate::punt::Reason).
    ToAgent(u32),
}

impl Decision {
    const DROPPED: u32 = 1 << 16;
    const TO_AGENT: u32 = 2 << 16;

    /// Encodes it as [`Header::detail`].
    #[inline(always)]
    pub const fn encode(self) -> u32 {
        match self {
            Decision::Goes => 0,
            Decision::Dropped(reason) => Decision::DROPPED | reason,
            Decision::ToAgent(reason) => Decision::TO_AGENT | reason,
        }
    }

    /// Decodes it from [`Header::detail`].
    pub const fn decode(detail: u32) -> Decision {
        let number = detail & 0xffff;
        match detail & !0xffff {
            Decision::DROPPED => Decision::Dropped(number),
            Decision::TO_AGENT => Decision::ToAgent(number),
            _ => Decision::Goes,
        }
    }
}

/// What to copy.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Control {
    /// When to stop, in nanoseconds of the monotonic clock. The capturing process keeps postponing
    /// this. If it dies, capturing ends by itself.
    pub until_ns: u64,
    /// A mask of [`Place`]s, or 0 to copy nothing.
    pub places: u32,
    /// The maximum number of bytes to copy of each frame.
    pub snap: u32,
    /// Inside the tunnel, copy only frames on this interface, or all if this is 0.
    pub ifindex: u32,
    /// Zero.
    pub _zero: u32,
}
pod!(Control, 24);

/// The largest [`Control::snap`]. The kernel's records hold less than 64 KiB.
pub const MAX_SNAP: u32 = 16 << 10;

/// The header in front of a copied frame.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// When the frame was copied, in nanoseconds of the monotonic clock.
    pub time_ns: u64,
    /// A [`Place`].
    pub place: u32,
    /// The ifindex of the port or the uplink.
    pub ifindex: u32,
    /// More about the frame. The [`Place`] says what.
    pub detail: u32,
    /// The frame's length in bytes.
    pub len: u32,
    /// How many bytes of the frame follow.
    pub copied: u32,
    /// The payload bytes of each segment if the frame is a super-packet, else 0.
    pub gso_size: u32,
}
pod!(Header, 32);

impl Header {
    /// The header's length in bytes.
    pub const LEN: usize = 32;

    /// Reads a header.
    pub fn from_bytes(bytes: &[u8; Header::LEN]) -> Header {
        let [a, b, c, d, e, f, g, h, ..] = *bytes;
        Header {
            time_ns: u64::from_ne_bytes([a, b, c, d, e, f, g, h]),
            place: word(bytes, 8),
            ifindex: word(bytes, 12),
            detail: word(bytes, 16),
            len: word(bytes, 20),
            copied: word(bytes, 24),
            gso_size: word(bytes, 28),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decisions_come_back() {
        for decision in [
            Decision::Goes,
            Decision::Dropped(0),
            Decision::Dropped(25),
            Decision::ToAgent(7),
        ] {
            assert_eq!(Decision::decode(decision.encode()), decision);
        }
    }
}
