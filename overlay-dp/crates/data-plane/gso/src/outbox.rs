//! Room for the small frames that one system call sends.

use crate::batch::FRAMES;

/// The largest frame, for which a copy costs less than a system call.
const SMALL: usize = 2048;

/// Frames that wait for [`PacketSocket::send_all`](crate::socket::PacketSocket::send_all).
#[derive(Default)]
pub struct Outbox {
    bytes: Vec<u8>,
    lens: Vec<usize>,
}

impl Outbox {
    /// Adds a frame, which must have its [`Offload`](crate::offload::Offload) in front. Returns false if
    /// it is large, or the outbox is full.
    pub fn push(&mut self, frame: &[u8]) -> bool {
        let fits = frame.len() <= SMALL && self.lens.len() < FRAMES;
        if fits {
            self.bytes.extend_from_slice(frame);
            self.lens.push(frame.len());
        }
        fits
    }

    /// Whether no frame waits.
    pub fn is_empty(&self) -> bool {
        self.lens.is_empty()
    }

    /// At most [`FRAMES`] frames, in their order.
    pub(crate) fn frames(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        let lens = self.lens.iter();
        lens.filter_map(move |len| rest.split_off(..*len))
    }

    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.lens.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_frames_are_kept_in_order_until_it_is_full() {
        let mut outbox = Outbox::default();
        assert!(!outbox.push(&[0; SMALL + 1]) && outbox.is_empty());
        let frames: Vec<_> = (1..100).map(|len| vec![len; len.into()]).collect();
        let kept = frames.iter().take_while(|frame| outbox.push(frame));
        assert_eq!(kept.count(), FRAMES);
        assert!(outbox.frames().eq(&frames[..FRAMES]));
    }
}
