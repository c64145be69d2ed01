//! The sockets that a service manager has kept for this process, and their network namespaces.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use libc::socklen_t;

/// Takes the descriptors of `sd_listen_fds`, with their names. Later calls return none.
pub fn take_descriptors() -> Vec<(OwnedFd, String)> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    if IS_TAKEN.swap(true, Ordering::Relaxed) {
        return Vec::new();
    }
    let passed = sd_notify::listen_fds_with_names().into_iter().flatten();
    // SAFETY: the library has checked that they were passed to this process, and are open. Nothing
    // else knows them, and this runs once.
    let own = |(fd, name)| (unsafe { OwnedFd::from_raw_fd(fd) }, name);
    passed.map(own).collect()
}

/// The cookie of a socket's network namespace. Unlike an inode number, it is never reused.
///
/// # Errors
/// Returns the kernel's error.
pub fn netns_cookie(socket: impl AsFd) -> io::Result<u64> {
    let (mut cookie, mut len) = (0_u64, size_of::<u64>() as socklen_t);
    // SAFETY: the descriptor is open as long as `socket` lives; the pointers are those of the locals
    // above, and `len` is the size of `cookie`.
    let done = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut len,
        )
    };
    match done {
        0 => Ok(cookie),
        _ => Err(io::Error::last_os_error()),
    }
}
