//! The disk of the state directory: fills its [reserve], and reports when it is full.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use overlay_api::findings::{Code, Finding};
use overlay_storage::reserve;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The size of a full reserve, unless that is more than an eighth of the disk.
const RESERVE: u64 = 16 << 20;
/// With less room than this, not even one container may start.
const LAST_BYTES: u64 = 64 << 10;
/// With fewer free inodes, a disk counts as nearly full.
const FEW_INODES: u64 = 100;

/// The disk.
pub struct Disk {
    state_dir: PathBuf,
}

/// Its room, in bytes.
#[derive(Clone, Copy)]
struct Room {
    size: u64,
    /// What any user may still write.
    available: u64,
    /// What root may still write.
    free: u64,
    reserved: u64,
    /// The number of free inodes, if the file system limits them.
    inodes: Option<u64>,
}

impl Disk {
    /// Fills the reserve in this directory, which must exist.
    pub fn new(state_dir: PathBuf) -> Disk {
        let disk = Disk { state_dir };
        disk.fill_reserve();
        disk
    }

    /// Restores the reserve, if that leaves the disk with room.
    pub fn fill_reserve(&self) {
        let fill = || {
            let room = self.room()?;
            if room.reserved < room.full_reserve() && room.available >= 2 * room.full_reserve() {
                let mut options = OpenOptions::new();
                options.write(true).create(true).truncate(false).mode(0o600);
                let file = options.open(self.state_dir.join(reserve::FILE))?;
                fallocate(file, FallocateFlags::empty(), 0, room.full_reserve())?;
            }
            io::Result::Ok(())
        };
        // Some file systems can't allocate in advance. The finding still says when they are full.
        if let Err(error) = fill() {
            tracing::debug!(%error, "can't fill the disk reserve");
        }
    }

    /// Reports a disk that is full, or nearly so.
    pub fn finding(&self) -> Option<Finding> {
        // A missing directory has a finding of its own.
        let (code, problem) = self.room().ok()?.problem()?;
        let subject = format!("the disk of {}", self.state_dir.display());
        Some(Finding::new(code, subject, problem))
    }

    fn room(&self) -> io::Result<Room> {
        let disk = statvfs(&self.state_dir)?;
        let reserve = fs::metadata(self.state_dir.join(reserve::FILE));
        Ok(Room {
            size: disk.f_blocks.saturating_mul(disk.f_frsize),
            available: disk.f_bavail.saturating_mul(disk.f_frsize),
            free: disk.f_bfree.saturating_mul(disk.f_frsize),
            reserved: reserve.map_or(0, |file| file.len()),
            inodes: (disk.f_files > 0).then_some(disk.f_ffree),
        })
    }
}

impl Room {
    fn full_reserve(self) -> u64 {
        RESERVE.min(self.size / 8)
    }

    fn problem(self) -> Option<(Code, String)> {
        const FAILS: &str = "so containers can't start here";
        let (free_kib, reserved_kib) = (self.available >> 10, self.reserved >> 10);
        Some(match self.inodes {
            // A file system without a limit reports no size.
            _ if self.size == 0 => return None,
            Some(0) => (
                Code::DiskFull,
                format!("it has no free inode, {FAILS}: delete files there"),
            ),
            _ if self.free + self.reserved < LAST_BYTES => (
                Code::DiskFull,
                format!("it is full, and the agent has no reserve left, {FAILS}: make room there"),
            ),
            Some(inodes @ ..FEW_INODES) => (
                Code::DiskNearlyFull,
                format!("it has only {inodes} free inodes: delete files there"),
            ),
            _ if self.available < 2 * self.full_reserve() => (
                Code::DiskNearlyFull,
                format!(
                    "it has only {free_kib} KiB free: make room there before the agent has used up its \
                     reserve of {reserved_kib} KiB"
                ),
            ),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_only_a_fault_when_writes_fail() {
        let (warning, fault) = (Some(Code::DiskNearlyFull), Some(Code::DiskFull));
        for (available, free, reserved, inodes, expected) in [
            (1 << 30, 1 << 30, 0, None, None),
            (1 << 20, 1 << 20, RESERVE, None, warning),
            (0, 0, RESERVE, Some(1000), warning),
            (0, 1 << 30, 0, None, warning),
            (0, 0, 4096, None, fault),
            (1 << 30, 1 << 30, RESERVE, Some(9), warning),
            (1 << 30, 1 << 30, RESERVE, Some(0), fault),
        ] {
            let room = Room {
                size: 1 << 34,
                available,
                free,
                reserved,
                inodes,
            };
            assert_eq!(room.problem().map(|(code, _)| code), expected);
        }
    }
}
