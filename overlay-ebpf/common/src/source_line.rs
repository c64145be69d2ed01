//! The place in the programs' source at which an [internal error](crate::counters::DropReason::Internal) arose.

use core::fmt;

/// The files that have such places.
const FILES: [&str; 7] = [
    "src/packet.rs",
    "src/redispatch.rs",
    "src/stages/decapsulate.rs",
    "src/stages/encapsulate.rs",
    "src/stages/encrypt.rs",
    "src/stages/forward.rs",
    "src/stages/punt.rs",
];

/// A file and a line, in one word that is never 0.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourceLine(u32);

impl SourceLine {
    /// Takes the values of `file!()` and `line!()`.
    ///
    /// # Panics
    /// Panics if the file is not in this module's list. In a constant, that fails the build.
    pub const fn new(file: &str, line: u32) -> SourceLine {
        let mut index = 0;
        while !FILES[index].eq_ignore_ascii_case(file) {
            index += 1;
        }
        SourceLine(line << 8 | index as u32)
    }

    /// Reads the entry of [`LAST_ERROR`](crate::layout::names::LAST_ERROR). Returns `None` before the first error.
    pub fn from_word(word: u32) -> Option<SourceLine> {
        (word != 0).then_some(SourceLine(word))
    }
}

impl fmt::Display for SourceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = FILES.get(self.0 as usize & 0xff).unwrap_or(&"?");
        write!(f, "overlay-ebpf/{file}:{}", self.0 >> 8)
    }
}
