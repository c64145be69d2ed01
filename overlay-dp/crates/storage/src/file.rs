//! Files that are replaced as a whole, so that even after a power cut either the old or the new one
//! is there.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::reserve;

/// Replaces a file, which only its owner can read, and returns the new one.
///
/// # Errors
/// Returns an error if the new file can't be written. The old one stays then.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<File> {
    let mut new = OsString::from(path);
    new.push(".new");
    // A part of it would take up the last room on a full disk.
    let write = || write(path, &new, content).inspect_err(|_| drop(fs::remove_file(&new)));
    let file = reserve::write(path, content.len(), write)?;
    if let Some(dir) = path.parent() {
        File::open(dir)?.sync_all()?;
    }
    Ok(file)
}

fn write(path: &Path, new: &OsStr, content: &[u8]) -> io::Result<File> {
    // The file may contain keys, so it must have this mode from the start.
    match fs::remove_file(new) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(new)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(new, path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        // A directory can't be replaced by a file.
        let path = dir.path().join("state");
        fs::create_dir(&path).unwrap();
        assert!(replace_file(&path, b"new").is_err());
        let left = fs::read_dir(dir.path()).unwrap();
        assert_eq!(left.count(), 1);
    }
}
