//! Reads a container's configuration as its own programs see it.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::AsRawFd as _;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use crate::{Netns, NetnsRef};

/// The most bytes that are read of a file.
const MAX_LEN: u64 = 1 << 20;

/// A container's root directory.
#[derive(Debug)]
pub struct ContainerRoot(File);

impl ContainerRoot {
    /// The root of the oldest process in a network namespace, if there is one. Blocks the thread.
    pub fn find(netns: &Netns) -> Option<ContainerRoot> {
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let (_, oldest) = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter(|pid| Netns::open(&NetnsRef::Pid(*pid)).is_ok_and(|other| other.is_same(netns)))
            .filter_map(|pid| Some((start_time(pid)?, pid)))
            .min()?;
        File::open(format!("/proc/{oldest}/root"))
            .ok()
            .map(ContainerRoot)
    }

    /// Reads a text file. The container controls its files, so links don't lead out of it, and only a regular
    /// file is opened.
    ///
    /// # Errors
    /// Fails if the file is missing, or of another kind.
    pub fn read(&self, path: &str) -> io::Result<String> {
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let found = File::from(openat2(
            &self.0,
            path,
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
            resolve,
        )?);
        let metadata = found.metadata()?;
        if !metadata.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let (file, mut bytes) = (
            File::open(format!("/proc/self/fd/{}", found.as_raw_fd()))?,
            Vec::new(),
        );
        // The files of /proc, which may block, have no length.
        file.take(metadata.len().min(MAX_LEN))
            .read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy_owned(bytes))
    }
}

/// Field 22 of proc_pid_stat(5). The second field may contain anything.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(19)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_regular_files_inside_the_root_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let root = ContainerRoot(File::open(dir.path()).unwrap());
        fs::write(dir.path().join("hosts"), "text").unwrap();
        symlink("/hosts", dir.path().join("inside")).unwrap();
        symlink("../../../../etc/passwd", dir.path().join("outside")).unwrap();
        rustix::fs::mkfifoat(&root.0, "pipe", Mode::RWXU).unwrap();
        assert_eq!(root.read("/inside").unwrap(), "text");
        assert!(root.read("/outside").is_err() && root.read("/pipe").is_err());
    }
}
