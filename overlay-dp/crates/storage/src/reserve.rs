//! The disk reserve: a file without content in the state directory, whose blocks are given up one piece at
//! a time when another write there finds the disk full.
//!
//! The pieces are small, because the program that has filled the disk may take whatever is left over.

use std::fs::OpenOptions;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The file's name in the state directory.
pub const FILE: &str = "disk-reserve";
/// How many directories above a file the reserve may be.
const MAX_DEPTH: usize = 3;
/// The bytes that a write needs beyond its own, for a partial block and for the file system's records.
const OVERHEAD: u64 = 8 << 10;

/// Repeats a write of `len` bytes to the file at `path` while the disk is full and the reserve lasts.
///
/// # Errors
/// Returns the last error of `write`.
pub fn write<T>(
    path: &Path,
    len: usize,
    mut write: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut piece = len as u64 + OVERHEAD;
    // Room doesn't help if the disk lacks inodes, and the reserve must not be spent on that.
    for _ in 0..4 {
        match write() {
            Err(error) if error.kind() == ErrorKind::StorageFull && release(path, piece) => {}
            result => return result,
        }
        piece *= 2;
    }
    write()
}

/// Shortens the reserve above `path`. Returns false if nothing is left of it.
fn release(path: &Path, bytes: u64) -> bool {
    let shorten = |dir: &Path| {
        let file = OpenOptions::new().write(true).open(dir.join(FILE))?;
        let len = file.metadata()?.len();
        file.set_len(len.saturating_sub(bytes))?;
        // A journalling file system only reuses the blocks after a commit.
        file.sync_all()?;
        io::Result::Ok(len > 0)
    };
    let mut dirs = path.ancestors().skip(1).take(MAX_DEPTH);
    dirs.find_map(|dir| shorten(dir).ok()).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_a_full_disk_takes_from_the_reserve_and_only_what_it_needs() {
        let dir = tempfile::tempdir().unwrap();
        let (reserve, path) = (dir.path().join(FILE), dir.path().join("cluster/raft/log"));
        fs::write(&reserve, vec![0; 3 * OVERHEAD as usize]).unwrap();
        let left = || fs::metadata(&reserve).unwrap().len();
        let needs_room = |error: ErrorKind| {
            let before = left();
            write(&path, 0, || {
                (left() < before).then_some(()).ok_or(error.into())
            })
        };
        assert!(needs_room(ErrorKind::PermissionDenied).is_err());
        for pieces in [2, 1, 0] {
            needs_room(ErrorKind::StorageFull).unwrap();
            assert_eq!(left(), pieces * OVERHEAD);
        }
        let error = needs_room(ErrorKind::StorageFull).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
    }
}
