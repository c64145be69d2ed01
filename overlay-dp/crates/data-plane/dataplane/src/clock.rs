//! The clock that the agent shares with the programs.

use rustix::time::{ClockId, clock_gettime};

/// The time of conntrack entries and outages, in seconds.
pub fn now() -> u32 {
    clock_gettime(ClockId::Monotonic).tv_sec as u32
}

/// The time of [`Handshakes::now_ms`](overlay_common::redispatch::Handshakes::now_ms). It wraps around.
pub fn now_ms() -> u32 {
    let now = clock_gettime(ClockId::MonotonicCoarse);
    (now.tv_sec * 1000 + now.tv_nsec / 1_000_000) as u32
}
