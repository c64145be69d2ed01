//! A file that grows by one line of JSON with each write, so that the cost of a change doesn't
//! depend on how much there already is.
//!
//! Whenever the process is killed or the power fails, the file contains every change for which
//! [`Journal::append`] has returned. The write after that is there completely or not at all:
//! whatever follows the last complete line was never acknowledged, and is cut off.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{replace_file, reserve};

const FORMAT: u32 = 1;

/// The first line.
#[derive(Serialize, Deserialize)]
struct Head {
    journal: u32,
}

/// The open file. Only one process may write to it.
pub struct Journal<C> {
    file: File,
    path: PathBuf,
    /// Length of the complete lines, in bytes.
    len: u64,
    changes: usize,
    content: PhantomData<fn(&C)>,
}

impl<C: Serialize + DeserializeOwned> Journal<C> {
    /// Reads the file. Returns its changes and the length of its complete lines in bytes, or `None`
    /// if there is no file.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidData`] if the content is not what was written, or another error
    /// if the file can't be read.
    pub fn read(path: &Path) -> io::Result<Option<(Vec<C>, u64)>> {
        match fs::read(path) {
            Ok(bytes) => Journal::parse(&bytes).map(Some),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Continues a file that was read.
    ///
    /// # Errors
    /// Returns an error if the file can't be opened for writing.
    pub fn resume(path: &Path, changes: usize, len: u64) -> io::Result<Journal<C>> {
        Ok(Journal {
            file: OpenOptions::new().write(true).open(path)?,
            path: path.to_owned(),
            len,
            changes,
            content: PhantomData,
        })
    }

    /// Replaces the file with a new one that has these changes. The old one stays until the new one
    /// is complete.
    ///
    /// # Errors
    /// Returns an error if the file can't be written.
    pub fn create(path: &Path, changes: &[C]) -> io::Result<Journal<C>> {
        let bytes = Journal::text(changes)?;
        Ok(Journal {
            file: replace_file(path, &bytes)?,
            path: path.to_owned(),
            len: bytes.len() as u64,
            changes: changes.len(),
            content: PhantomData,
        })
    }

    /// Number of changes in the file.
    pub fn changes(&self) -> usize {
        self.changes
    }

    /// Size of the file, in bytes.
    pub fn size(&self) -> u64 {
        self.len
    }

    /// Writes changes, and returns once they are on disk. After a crash, either all or none of them
    /// are there.
    ///
    /// # Errors
    /// Returns an error if they can't be written. The next write cuts off what this one has left.
    pub fn append(&mut self, changes: &[C]) -> io::Result<()> {
        let bytes = line(changes)?;
        let write = || -> io::Result<u64> {
            // Cut off what a failed write may have left.
            self.file.set_len(self.len)?;
            self.file.seek(SeekFrom::Start(self.len))?;
            self.file.write_all(&bytes)?;
            self.file.sync_data()?;
            Ok(bytes.len() as u64)
        };
        let written = reserve::write(&self.path, bytes.len(), write).inspect_err(|_| {
            // Not all of it may have failed: after a crash, a change that was refused must not be
            // there.
            let _ = self.file.set_len(self.len);
        });
        self.len += written?;
        self.changes += changes.len();
        Ok(())
    }

    /// The contents of a file with these changes, one per line.
    ///
    /// # Errors
    /// Returns an error if JSON can't express them.
    pub fn text(changes: &[C]) -> io::Result<Vec<u8>> {
        let mut bytes = line(&Head { journal: FORMAT })?;
        for change in changes {
            bytes.extend(Journal::line(change)?);
        }
        Ok(bytes)
    }

    /// What to append to a [`Journal::text`] for one more change.
    ///
    /// # Errors
    /// Returns an error if JSON can't express it.
    pub fn line(change: &C) -> io::Result<Vec<u8>> {
        line(&[change])
    }

    /// The changes in all complete lines, and where these end.
    ///
    /// # Errors
    /// Returns [`ErrorKind::InvalidData`] if a line in between is not what was written, or if a
    /// later version wrote the file.
    pub fn parse(bytes: &[u8]) -> io::Result<(Vec<C>, u64)> {
        let damaged = |problem: String| io::Error::new(ErrorKind::InvalidData, problem);
        let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let head = lines.next().unwrap_or_default();
        let Head { journal } = serde_json::from_slice(head)
            .map_err(|error| damaged(format!("its first line: {error}")))?;
        if journal != FORMAT {
            return Err(damaged(format!(
                "it has format {journal}, not {FORMAT}: run the version of overlay-dp that wrote it"
            )));
        }
        let mut changes = Vec::new();
        let mut len = head.len();
        while let Some(line) = lines.next() {
            match whole::<C>(line) {
                Some(of_line) => changes.extend(of_line),
                // The last write was interrupted.
                None if lines.all(|line| whole::<C>(line).is_none()) => break,
                None => return Err(damaged(format!("the line at byte {len} is invalid"))),
            }
            len += line.len();
        }
        Ok((changes, len as u64))
    }
}

fn line<T: Serialize + ?Sized>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(value)?;
    bytes.push(b'\n');
    Ok(bytes)
}

fn whole<C: DeserializeOwned>(line: &[u8]) -> Option<Vec<C>> {
    serde_json::from_slice(line.strip_suffix(b"\n")?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    type Numbers = Journal<u32>;

    fn read(path: &Path) -> Vec<u32> {
        Numbers::read(path).unwrap().unwrap().0
    }

    #[test]
    fn whatever_byte_it_ends_at_whole_writes_are_there_and_it_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("j");
        assert!(Numbers::read(&path).unwrap().is_none());
        let mut journal = Numbers::create(&path, &[100, 200]).unwrap();
        let writes: [&[u32]; 3] = [&[300], &[400, 500, 600], &[700]];
        let mut ends = vec![(journal.len, vec![100, 200])];
        for write in writes {
            journal.append(write).unwrap();
            let all = [&ends.last().unwrap().1[..], write].concat();
            ends.push((journal.len, all));
        }
        let bytes = fs::read(&path).unwrap();
        assert_eq!(bytes.len() as u64, journal.len);
        for end in ends[0].0..=journal.len {
            let (_, whole) = ends.iter().rfind(|(at, _)| *at <= end).unwrap();
            // Cut off, or, as after a power cut, of the full length but not written.
            for behind in [&b""[..], &[0; 9], b"[9\n\0\n"] {
                fs::write(&path, [&bytes[..end as usize], behind].concat()).unwrap();
                let (changes, len) = Numbers::read(&path).unwrap().unwrap();
                assert_eq!(changes, *whole, "{end} {behind:?}");
                let mut again = Numbers::resume(&path, changes.len(), len).unwrap();
                again.append(&[800]).unwrap();
                assert_eq!(read(&path), [whole, &[800][..]].concat());
            }
        }
    }

    #[test]
    fn what_was_acknowledged_and_is_damaged_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("j");
        Numbers::create(&path, &[100, 200, 300]).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        for damaged in [
            text.replace("200", "2x0"),
            text.replacen("1}", "2}", 1),
            String::new(),
        ] {
            fs::write(&path, damaged).unwrap();
            let error = Numbers::read(&path).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}");
        }
    }

    #[test]
    fn a_write_that_failed_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("j");
        let mut journal = Numbers::create(&path, &[1]).unwrap();
        // A full disk can leave half a line like this.
        journal.file.seek(SeekFrom::End(0)).unwrap();
        journal.file.write_all(b"[2").unwrap();
        journal.append(&[3]).unwrap();
        assert_eq!(read(&path), [1, 3]);
    }
}
