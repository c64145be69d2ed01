//! The BPF file system, where maps and links are pinned.

use std::io;
use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount};

use crate::{Error, Result};

/// `BPF_FS_MAGIC` of linux/magic.h.
const BPF_FS_MAGIC: u64 = 0xcafe_4a11;

/// Ensures that `path` is on a BPF file system: if not, creates the directory and mounts one there.
///
/// # Errors
/// Returns [`Error::Bpffs`] if it can't be mounted, usually for lack of privileges.
pub fn ensure_mounted(path: &Path) -> Result<()> {
    let cannot = |cause: io::Error| Error::Bpffs {
        path: path.to_owned(),
        cause,
    };
    if is_bpffs(path).map_err(cannot)? {
        return Ok(());
    }
    std::fs::create_dir_all(path).map_err(cannot)?;
    // The new directory may be on a BPF file system that was already mounted above it.
    if is_bpffs(path).map_err(cannot)? {
        return Ok(());
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount("bpf", path, "bpf", flags, c"mode=0700").map_err(|e| cannot(e.into()))
}

/// Checks that the mount of `pin_dir`, which need not exist yet, is writable. Otherwise old pins
/// can't be removed, and replacing one fails with a misleading EEXIST.
///
/// # Errors
/// Returns [`Error::BpffsReadOnly`] if it is read-only.
pub fn check_writable(pin_dir: &Path) -> Result<()> {
    let mount = pin_dir.ancestors().find_map(|dir| statvfs(dir).ok());
    if mount.is_some_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY)) {
        return Err(Error::BpffsReadOnly);
    }
    Ok(())
}

/// Whether `path` exists, and is on a BPF file system.
///
/// # Errors
/// Fails if the path can't be examined.
pub fn is_bpffs(path: &Path) -> io::Result<bool> {
    match rustix::fs::statfs(path) {
        // The type of `f_type` differs between architectures.
        Ok(found) => Ok((found.f_type as u64) & 0xffff_ffff == BPF_FS_MAGIC),
        Err(Errno::NOENT) => Ok(false),
        Err(e) => Err(e.into()),
    }
}
