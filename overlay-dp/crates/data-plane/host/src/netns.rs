//! Containers' network namespaces: found by name, PID or path, and entered on a separate thread.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::{Error, Result};

/// Where `ip netns` keeps its names. The second path is the older one.
const NAME_DIRS: [&str; 2] = ["/run/netns", "/var/run/netns"];

/// A user's reference to a network namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetnsRef {
    /// A name that `ip netns` knows.
    Name(String),
    /// The ID of a process in the namespace.
    Pid(u32),
    /// A file: `/run/netns/NAME`, `/proc/PID/ns/net`, or a bind mount of one.
    Path(PathBuf),
}

impl fmt::Display for NetnsRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NetnsRef::Name(name) => f.write_str(name),
            NetnsRef::Pid(pid) => write!(f, "PID {pid}"),
            NetnsRef::Path(path) => path.display().fmt(f),
        }
    }
}

/// A network namespace that existed when this value was created.
///
/// Stores the path and identity, not a file descriptor: an open descriptor would keep a dead
/// container's namespace alive, and with it our veth.
#[derive(Clone, Debug)]
pub struct Netns {
    reference: NetnsRef,
    path: PathBuf,
    dev: u64,
    ino: u64,
}

impl Netns {
    /// Finds a namespace and checks that it can be entered.
    ///
    /// # Errors
    /// Returns an error if there is none, if it is not a network namespace, or if we may not enter it.
    pub fn open(reference: &NetnsRef) -> Result<Netns> {
        let (path, fd) = match reference {
            NetnsRef::Name(name) => open_name(name)?,
            NetnsRef::Pid(pid) => open_path(reference, format!("/proc/{pid}/ns/net").into())?,
            NetnsRef::Path(path) => open_path(reference, path.clone())?,
        };
        let (dev, ino) = identity(&fd).map_err(|e| enter_error(reference, e))?;
        let netns = Netns {
            reference: reference.clone(),
            path,
            dev,
            ino,
        };
        // Only setns can tell a network namespace from one of another kind.
        netns.run_in(fd, || ()).map_err(|error| match error {
            Error::Enter { cause, .. } if cause.raw_os_error() == Some(libc::EINVAL) => {
                Error::NotANamespace(netns.path.clone())
            }
            other => other,
        })?;
        Ok(netns)
    }

    /// Opens the namespace at `path`. Returns `None` if it is gone, or doesn't exist yet.
    ///
    /// # Errors
    /// Returns an error if the path can't be opened for another reason, or if we may not enter the namespace.
    pub fn open_if_present(path: &Path) -> Result<Option<Netns>> {
        match Netns::open(&NetnsRef::Path(path.to_owned())) {
            // Runtimes mount a namespace on an empty file, which exists before and after the mount.
            Err(Error::NoNamespacePath(_) | Error::NotANamespace(_)) => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// The calling thread's namespace. Only threads of this process that are in the same namespace
    /// can enter it later, because its path is `/proc/thread-self/ns/net`.
    ///
    /// # Errors
    /// Returns an error if `/proc` is not mounted.
    pub fn current() -> Result<Netns> {
        Netns::open(&NetnsRef::Path("/proc/thread-self/ns/net".into()))
    }

    /// The reference that it was opened with.
    pub fn reference(&self) -> &NetnsRef {
        &self.reference
    }

    /// Whether both are the same namespace, even if their references differ.
    pub fn is_same(&self, other: &Netns) -> bool {
        (self.dev, self.ino) == (other.dev, other.ino)
    }

    /// Runs `work` on a new thread in the namespace, and waits for it. Sockets opened there keep
    /// the namespace alive until they are closed.
    ///
    /// # Errors
    /// Returns [`Error::NamespaceGone`] if the namespace no longer exists, or [`Error::Enter`] if
    /// we may not enter it.
    ///
    /// # Panics
    /// Panics if `work` does.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        self.run_in(self.reopen()?, work)
    }

    /// Runs `work` on a new thread in a new, empty network namespace, which ends with it.
    ///
    /// # Errors
    /// Fails without CAP_SYS_ADMIN, or at the limit for threads or namespaces.
    ///
    /// # Panics
    /// Panics if `work` does.
    pub fn run_in_empty<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let enter = || {
            // SAFETY: only `FILES` can invalidate other threads' descriptors, and it isn't set.
            #[allow(unsafe_code, reason = "rustix has no safe unshare")]
            let unshared = unsafe { unshare_unsafe(UnshareFlags::NEWNET) };
            Ok(unshared?)
        };
        on_thread(enter, work)
    }

    fn run_in<T: Send>(&self, fd: OwnedFd, work: impl FnOnce() -> T + Send) -> Result<T> {
        let enter = move || {
            let kind = Some(LinkNameSpaceType::Network);
            Ok(move_into_link_name_space(fd.as_fd(), kind)?)
        };
        on_thread(enter, work).map_err(|cause| enter_error(&self.reference, cause))
    }

    /// Opens the namespace for one call, and checks that it is still the same one: its PID or name
    /// may have been reused.
    pub(crate) fn reopen(&self) -> Result<OwnedFd> {
        let gone = || Error::NamespaceGone(self.reference.to_string());
        let fd = open_file(&self.path).map_err(|_| gone())?;
        match identity(&fd) {
            Ok(found) if found == (self.dev, self.ino) => Ok(fd),
            _ => Err(gone()),
        }
    }
}

/// Creates a socket in the namespace behind a descriptor. Unlike [`Netns::run`], this needs no other thread, and never
/// waits. Don't call it on the main thread, whose namespace is that of `/proc/self`.
///
/// # Errors
/// Fails without CAP_SYS_ADMIN, or at the limit for open files.
pub fn socket_in(netns: impl AsFd, family: AddressFamily, kind: SocketType) -> io::Result<OwnedFd> {
    let own = open_file("/proc/thread-self/ns/net".as_ref())?;
    let enter = |netns| move_into_link_name_space(netns, Some(LinkNameSpaceType::Network));
    enter(netns.as_fd())?;
    let socket = socket_with(
        family,
        kind,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    );
    if let Err(error) = enter(own.as_fd()) {
        // Only a lack of kernel memory causes this. The thread's later sockets would belong to the container.
        eprintln!("error: can't return to the host's network namespace: {error}");
        std::process::abort();
    }
    Ok(socket?)
}

/// Runs `work` on a new thread, after `enter` has moved that thread to another namespace.
fn on_thread<T: Send>(
    enter: impl FnOnce() -> io::Result<()> + Send,
    work: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("netns".to_owned())
            .spawn_scoped(scope, move || enter().map(|()| work()))?;
        let done = thread.join();
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn open_name(name: &str) -> Result<(PathBuf, OwnedFd)> {
    for dir in NAME_DIRS {
        let path = Path::new(dir).join(name);
        // `ip netns` mounts a namespace on a file that has no permissions.
        if path
            .metadata()
            .is_ok_and(|file| file.mode() == libc::S_IFREG)
        {
            return Err(Error::NamespaceNotMounted(name.to_owned()));
        }
        match open_file(&path) {
            Ok(fd) => return Ok((path, fd)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(enter_error(&NetnsRef::Name(name.to_owned()), e)),
        }
    }
    Err(Error::NoNamespace(name.to_owned()))
}

fn open_path(reference: &NetnsRef, path: PathBuf) -> Result<(PathBuf, OwnedFd)> {
    match open_file(&path) {
        Ok(fd) => Ok((path, fd)),
        Err(e) => Err(match (reference, e.raw_os_error()) {
            // A zombie has no namespaces; the kernel returns ENOENT or ESRCH.
            (NetnsRef::Pid(pid), Some(libc::ENOENT | libc::ESRCH)) => Error::NoProcess(*pid),
            (_, Some(libc::ENOENT | libc::ENOTDIR)) => Error::NoNamespacePath(path),
            _ => enter_error(reference, e),
        }),
    }
}

fn open_file(path: &Path) -> io::Result<OwnedFd> {
    // A user's path may be a FIFO, which must not block us.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    Ok(rustix::fs::open(path, flags, Mode::empty())?)
}

fn identity(fd: &OwnedFd) -> io::Result<(u64, u64)> {
    let meta = File::from(fd.try_clone()?).metadata()?;
    Ok((meta.dev(), meta.ino()))
}

fn enter_error(reference: &NetnsRef, cause: io::Error) -> Error {
    Error::Enter {
        name: reference.to_string(),
        cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_ones_are_named() {
        let error = |reference| Netns::open(&reference).unwrap_err().to_string();
        assert_eq!(
            error(NetnsRef::Name("ohp-nowhere".into())),
            "no network namespace 'ohp-nowhere': make it with 'ip netns add ohp-nowhere', \
             or give --pid or a path"
        );
        let by_path = error(NetnsRef::Path("/ohp-nowhere/x".into()));
        assert!(by_path.starts_with("no network namespace at /ohp-nowhere/x"));
        let dead = Netns::open(&NetnsRef::Pid(u32::MAX)).unwrap_err();
        assert!(matches!(dead, Error::NoProcess(u32::MAX)), "{dead}");
    }
}
