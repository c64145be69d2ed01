//! Room for the frames that one system call reads.

use crate::offload::{OFFLOAD_LEN, Offload};

/// The most frames in a batch.
pub(crate) const FRAMES: usize = 32;
/// Room for the largest super-packet, with its outer headers and its [`Offload`]. It is no power of two, or the beginnings
/// of all frames would compete for the same places in the CPU's cache. Only what is used takes memory.
const ROOM: usize = (1 << 17) + 1600;
/// How many bytes to read at once, so that they are still in the cache when it is their turn.
const CACHED: usize = 1 << 18;

/// Frames that were read together, by [`PacketSocket::receive`](crate::socket::PacketSocket::receive).
pub struct Batch {
    bytes: Box<[u8]>,
    /// Those of the frames, each with its [`Offload`].
    lens: Vec<usize>,
    /// How many frames to ask for: fewer while they are large.
    wanted: usize,
    is_full: bool,
}

impl Default for Batch {
    fn default() -> Batch {
        Batch {
            bytes: vec![0; FRAMES * ROOM].into(),
            lens: Vec::with_capacity(FRAMES),
            wanted: FRAMES,
            is_full: false,
        }
    }
}

impl Batch {
    /// Whether no frame was waiting.
    pub fn is_empty(&self) -> bool {
        self.lens.is_empty()
    }

    /// Whether more frames may be waiting.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Each frame, with the work that the kernel has left to do. `None` for one that no [`Offload`] can describe.
    pub fn frames(&mut self) -> impl Iterator<Item = Option<(Offload, &mut [u8])>> {
        let rooms = self.bytes.as_chunks_mut::<ROOM>().0.iter_mut();
        rooms.zip(&self.lens).map(|(room, len)| {
            let (about, frame) = room
                .get_mut(..*len)?
                .split_first_chunk_mut::<OFFLOAD_LEN>()?;
            Some((Offload::read(about)?, frame))
        })
    }

    /// Where the next frames are to be written.
    pub(crate) fn rooms(&mut self) -> &mut [[u8; ROOM]] {
        &mut self.bytes.as_chunks_mut().0[..self.wanted]
    }

    /// Notes how much was written to the first [`rooms`](Batch::rooms).
    pub(crate) fn filled(&mut self, lens: impl Iterator<Item = usize>) {
        self.lens.clear();
        self.lens.extend(lens);
        self.is_full = self.lens.len() == self.wanted;
        if let Some(largest) = self.lens.iter().max() {
            self.wanted = (CACHED / largest.max(&1)).clamp(2, FRAMES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_frames_are_read_while_they_are_large() {
        let mut batch = Batch::default();
        batch.filled([100, 65_000].into_iter());
        assert_eq!((batch.is_full(), batch.rooms().len()), (false, 4));
        batch.filled([1500; 4].into_iter());
        assert_eq!((batch.is_full(), batch.rooms().len()), (true, FRAMES));
    }

    #[test]
    fn a_frame_that_makes_no_sense_does_not_hide_the_next() {
        let mut batch = Batch::default();
        batch.rooms()[1][OFFLOAD_LEN] = 7;
        batch.filled([OFFLOAD_LEN - 1, OFFLOAD_LEN + 1].into_iter());
        let frames: Vec<_> = batch
            .frames()
            .map(|frame| Some(frame?.1.to_vec()))
            .collect();
        assert_eq!(frames, [None, Some(vec![7])]);
    }
}
