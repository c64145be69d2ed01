//! File systems that are mounted nowhere, and so leave nothing behind.

use std::os::fd::AsRawFd as _;
use std::path::Path;

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use crate::{Error, Result};

/// Calls `work` with the root of a new file system of this type. A `sysfs` shows the interfaces of the
/// calling thread's network namespace.
///
/// # Errors
/// Fails if the kernel refuses to create it.
pub fn with_temporary_mount<T>(kind: &str, work: impl FnOnce(&Path) -> T) -> Result<T> {
    let root = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC).and_then(|context| {
        fsconfig_create(&context)?;
        fsmount(
            &context,
            FsMountFlags::FSMOUNT_CLOEXEC,
            MountAttrFlags::empty(),
        )
    });
    let root = root.map_err(|e| Error::kernel(format!("create a {kind} file system"), e))?;
    Ok(work(Path::new(&format!(
        "/proc/self/fd/{}",
        root.as_raw_fd()
    ))))
}
