//! The packet mark by which the host's table says at which published port a packet has arrived.
//!
//! The packet's destination can't say that. A service may have no VIP, and during an update two of its
//! ports may have the same target but different tasks.

use crate::layout::{MARK_ADMITTED, MARK_BALANCED, MARK_FROM_HOST};

/// The bit of a [`Mark`] that stands for [`MARK_FROM_HOST`].
const FROM_HOST: u32 = 1 << 16;

/// What the host's table says about a packet to a published port of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The published port, or the first one of its range.
    pub host_port: u16,
    /// Whether the host itself is the client.
    pub is_from_host: bool,
}

impl Mark {
    /// Reads a packet mark. Returns `None` if it is of another kind.
    #[inline(always)]
    pub const fn parse(mark: u32) -> Option<Mark> {
        if mark & !(FROM_HOST | u16::MAX as u32) != MARK_BALANCED {
            return None;
        }
        Some(Mark {
            host_port: mark as u16,
            is_from_host: mark & FROM_HOST != 0,
        })
    }

    /// Whether a packet mark is one of these, and the host's own.
    #[inline(always)]
    pub const fn is_from_host(mark: u32) -> bool {
        mark & !(u16::MAX as u32) == MARK_BALANCED | FROM_HOST
    }

    /// The packet mark.
    pub const fn encode(self) -> u32 {
        MARK_BALANCED | self.host_port as u32 | if self.is_from_host { FROM_HOST } else { 0 }
    }

    /// The mark that the packet would have at any other port.
    pub const fn admission(self) -> u32 {
        match self.is_from_host {
            true => MARK_FROM_HOST,
            false => MARK_ADMITTED,
        }
    }
}
