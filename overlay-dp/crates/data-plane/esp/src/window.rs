//! The anti-replay window (RFC 4303 section 3.4.3): which of the latest sequence numbers have been
//! seen. It is a ring of words as in RFC 6479, which advances without shifting.

/// Words of 64 numbers each. One more than the window needs, because the newest word is only partly
/// used.
///
/// The flows of a subspace overtake each other in the queues of a NIC, and sparse ones overtake
/// the others in front of a worker.
const WORDS: usize = 257;
const BITS: u32 = 64;

/// Numbers this far behind the highest one seen, or further, are refused.
pub const SIZE: u32 = (WORDS as u32 - 1) * BITS;

/// A window. Numbers start at 1, and 0 is never accepted.
#[derive(Clone, Debug)]
pub struct Window {
    highest: u32,
    seen: [u64; WORDS],
}

impl Default for Window {
    fn default() -> Window {
        Window {
            highest: 0,
            seen: [0; WORDS],
        }
    }
}

impl Window {
    /// The highest number seen, or 0 if there is none.
    pub fn highest(&self) -> u32 {
        self.highest
    }

    /// Whether a packet with this number may be accepted, if it proves to be genuine.
    pub fn may_take(&self, number: u32) -> bool {
        if number > self.highest {
            return true;
        }
        if number == 0 || self.highest - number >= SIZE {
            return false;
        }
        let (word, bit) = place(number);
        self.seen[word] & bit == 0
    }

    /// Marks the number of a genuine packet as seen. Returns false if the packet must be refused,
    /// because its number was seen in the meantime or is too old by now.
    pub fn take(&mut self, number: u32) -> bool {
        if !self.may_take(number) {
            return false;
        }
        if number > self.highest {
            // Clears the words in between, or all of them after a long jump.
            let steps = (number / BITS - self.highest / BITS).min(WORDS as u32);
            for step in 0..steps {
                self.seen[word_of(number / BITS - step)] = 0;
            }
            self.highest = number;
        }
        let (word, bit) = place(number);
        self.seen[word] |= bit;
        true
    }
}

fn word_of(index: u32) -> usize {
    index as usize % WORDS
}

fn place(number: u32) -> (usize, u64) {
    (word_of(number / BITS), 1 << (number % BITS))
}

const _: () = assert!(SIZE == 16_384);
