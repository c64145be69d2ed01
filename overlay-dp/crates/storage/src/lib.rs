//! Files that have their old or their new content after a crash or a power cut, and that can be written on a full disk.
//!
//! - [`replace_file`] and [`JsonFile`] replace a file as a whole.
//! - A [`Journal`] grows by one line with each change.
//! - Both draw on the disk [`reserve`], and so does the Raft log.
#![forbid(unsafe_code)]

mod file;
mod journal;
mod json_file;
pub mod reserve;

pub use file::replace_file;
pub use journal::Journal;
pub use json_file::JsonFile;
