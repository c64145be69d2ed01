//! The numbers that formats of records have in this crate's files.

use overlay_core::format::Format;

/// Release 0.1.0 numbered these formats separately from the others.
const FIRST: u16 = 5;

pub(crate) fn number(format: Format) -> u16 {
    match format {
        Format::FIRST => FIRST,
        later => later.number(),
    }
}

/// `None` if this version doesn't know the format.
pub(crate) fn known(number: u16) -> Option<Format> {
    match number {
        FIRST => Some(Format::FIRST),
        later => Format::known(later).filter(|format| *format > Format::FIRST),
    }
}

#[cfg(test)]
mod tests;
