//! Chooses one of two ways into a container. The short one leads straight up the container's stack,
//! and takes the least time per packet. The long one leads through the receive queue of its
//! interface, where GRO merges the segments of a bulk transfer. It takes the least time for many
//! packets.

/// With this many full segments in a window of one [tick](crate::TICK_SHIFT), about 400 Mbit/s, they
/// take the long way. Requests and responses, which wait for each other, are fewer, however large
/// they are.
const BULK: u32 = 128;
/// Frames of at least this many bytes count as full segments, whatever the MTU. There is little
/// gain in merging smaller ones.
pub const FULL_SEGMENT: u32 = 1000;

/// The kinds of TCP segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segment {
    /// Shorter than [`FULL_SEGMENT`].
    Short,
    /// As long as that, or longer.
    Full,
    /// Several segments that have already been merged.
    Joined,
}

/// The number of full TCP segments that a port has received on one CPU.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bulk {
    window: u64,
    /// The counts in that window, and in the one before.
    now: u32,
    before: u32,
}

impl Bulk {
    /// Counts a TCP segment in `window`. Returns whether it takes the long way. During a bulk
    /// transfer, all segments to a port do, whatever their length, so that none overtakes another.
    /// If something else merges them already, none does.
    #[inline(always)]
    pub fn takes_long_way(&mut self, window: u64, segment: Segment) -> bool {
        if self.window != window {
            let follows = self.window.wrapping_add(1) == window;
            self.before = if follows { self.now } else { 0 };
            self.now = 0;
            self.window = window;
        }
        match segment {
            Segment::Short => {}
            Segment::Full => self.now = self.now.wrapping_add(1),
            Segment::Joined => (self.now, self.before) = (0, 0),
        }
        self.now >= BULK || self.before >= BULK
    }
}

#[cfg(test)]
mod tests {
    use super::Segment::{Full, Joined, Short};
    use super::*;

    #[test]
    fn a_bulk_transfer_goes_the_long_way_until_it_has_ended() {
        let mut bulk = Bulk::default();
        let mut long = |window, segment, count| {
            (0..count)
                .filter(|_| bulk.takes_long_way(window, segment))
                .count()
        };
        assert_eq!(long(10, Full, 127), 0);
        // Requests that wait for responses never reach the limit.
        assert_eq!(long(11, Full, 127), 0);
        assert_eq!(long(11, Short, 1000), 0);
        assert_eq!(long(11, Full, 10), 10);
        assert_eq!(long(11, Short, 10), 10);
        // The next window still counts as bulk, whatever comes, but not the one after that.
        assert_eq!(long(12, Short, 10), 10);
        assert_eq!(long(13, Short, 10), 0);
        assert_eq!(long(13, Full, 200), 73);
        // After a pause.
        assert_eq!(long(15, Full, 1), 0);
        // Segments that GRO has merged, and some in between that it couldn't merge.
        assert_eq!(long(16, Full, 130), 3);
        assert_eq!(long(16, Joined, 10), 0);
        assert_eq!(long(16, Full, 100), 0);
        assert_eq!(long(17, Joined, 1), 0);
        assert_eq!(long(17, Full, 100), 0);
    }
}
