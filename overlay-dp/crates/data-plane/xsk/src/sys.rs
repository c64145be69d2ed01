//! System calls and mappings. Every function here is safe to call with any argument.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::{self, NonNull};

use libc::{c_int, c_void, off_t, socklen_t};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::xdp::{SocketAddrXdp, SocketAddrXdpFlags};
use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType, socket_with};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) const PGOFF_RX: off_t = libc::XDP_PGOFF_RX_RING;
pub(crate) const PGOFF_TX: off_t = libc::XDP_PGOFF_TX_RING;
pub(crate) const PGOFF_FILL: off_t = libc::XDP_UMEM_PGOFF_FILL_RING as off_t;
pub(crate) const PGOFF_COMPLETION: off_t = libc::XDP_UMEM_PGOFF_COMPLETION_RING as off_t;
const _: () = assert!(size_of::<off_t>() == 8, "the offsets above need 64 bits");

/// Memory mapped readable and writable, unmapped when dropped.
#[derive(Debug)]
pub(crate) struct Mapping {
    base: NonNull<u8>,
    len: usize,
}

// SAFETY: a mapping belongs to the process, not to a thread, and the value owns it alone.
unsafe impl Send for Mapping {}
// SAFETY: through a shared reference one gets only its address and length.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Zeroed memory that forked children don't inherit: otherwise, copy-on-write after a fork
    /// could leave this process with other pages than those that the kernel has pinned.
    pub(crate) fn anonymous(len: usize) -> io::Result<Self> {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_POPULATE;
        let mapping = Self::new(len, flags, -1, 0)?;
        // SAFETY: the range is exactly the mapping just made, and the advice changes only what a
        // child of fork gets.
        check(unsafe { libc::madvise(mapping.base.as_ptr().cast(), len, libc::MADV_DONTFORK) })?;
        Ok(mapping)
    }

    /// A ring of a socket.
    pub(crate) fn ring(fd: BorrowedFd<'_>, len: usize, offset: off_t) -> io::Result<Self> {
        let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
        Self::new(len, flags, fd.as_raw_fd(), offset)
    }

    fn new(len: usize, flags: c_int, fd: c_int, offset: off_t) -> io::Result<Self> {
        let prot = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: without MAP_FIXED the kernel picks unused addresses, so no memory in use changes.
        let base = unsafe { libc::mmap(ptr::null_mut(), len, prot, flags, fd, offset) };
        if base == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let base = NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mmap gave null"))?;
        Ok(Self { base, len })
    }

    pub(crate) fn base(&self) -> NonNull<u8> {
        self.base
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Splits a mapping in two, which are unmapped separately.
    pub(crate) fn split_at(mut self, mid: usize) -> (Self, Self) {
        let in_range = mid < self.len && mid.is_multiple_of(page_size());
        assert!(in_range, "a mapping is split between two of its pages");
        // SAFETY: mid is less than len, so the pointer stays within the mapping.
        let base = unsafe { self.base.add(mid) };
        let upper = Self {
            base,
            len: self.len - mid,
        };
        self.len = mid;
        (self, upper)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range is whole pages of a mapping which this value owns alone; borrows of its
        // contents come from the value's owner and have ended. It can fail only for a bad range.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.len) };
    }
}

pub(crate) fn page_size() -> usize {
    // SAFETY: no preconditions.
    let size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(size).unwrap_or(4096)
}

pub(crate) fn socket() -> io::Result<OwnedFd> {
    let (family, flags) = (AddressFamily::XDP, SocketFlags::CLOEXEC);
    Ok(socket_with(family, SocketType::RAW, flags, None)?)
}

/// Registers memory with the kernel, which from now on writes to the frames in the fill ring. The
/// kernel pins the pages, so the mapping may go away first.
pub(crate) fn register_umem(
    fd: BorrowedFd<'_>,
    memory: &Mapping,
    frame_size: u32,
) -> io::Result<()> {
    let umem = libc::xdp_umem_reg {
        addr: memory.base.as_ptr().expose_provenance() as u64,
        len: memory.len as u64,
        chunk_size: frame_size,
        headroom: 0,
        flags: 0,
        tx_metadata_len: 0,
    };
    setsockopt(fd, libc::XDP_UMEM_REG, &umem)
}

/// Sets how many frames one call may take from the TX ring, from 32 to the size of the ring. Before
/// Linux 6.17 it is always 32.
pub(crate) fn set_tx_budget(fd: BorrowedFd<'_>, frames: u32) -> io::Result<()> {
    /// Not in libc yet.
    const XDP_MAX_TX_SKB_BUDGET: c_int = 9;
    setsockopt(fd, XDP_MAX_TX_SKB_BUDGET, &frames)
}

pub(crate) fn bind(fd: BorrowedFd<'_>, ifindex: u32, queue: u32) -> io::Result<()> {
    // Copy mode is the only one that a veth supports.
    let flags = SocketAddrXdpFlags::XDP_COPY | SocketAddrXdpFlags::XDP_USE_NEED_WAKEUP;
    let address = SocketAddrXdp::new(flags, ifindex, queue);
    Ok(rustix::net::bind(fd, &address)?)
}

/// Makes the kernel look at the TX ring.
pub(crate) fn kick_tx(fd: BorrowedFd<'_>) -> io::Result<()> {
    rustix::net::send(fd, &[], SendFlags::DONTWAIT)?;
    Ok(())
}

/// Makes the kernel look at the fill ring. poll does this on every kernel, recvfrom only since 5.11.
pub(crate) fn kick_rx(fd: BorrowedFd<'_>) {
    let no_wait = Timespec::default();
    // The result does not matter: the next receive looks at the flag again.
    let _ = poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&no_wait));
}

/// Raises RLIMIT_MEMLOCK as far as this process may. Returns whether it is unlimited now.
pub fn raise_memlock() -> bool {
    let raise_to = |maximum: Option<u64>| {
        let current = maximum;
        setrlimit(Resource::Memlock, Rlimit { current, maximum })
    };
    if raise_to(None).is_err() {
        // If this fails, the call that needs the memory reports it.
        let _ = raise_to(getrlimit(Resource::Memlock).maximum);
    }
    memlock_limit().is_none()
}

/// The limit for locked memory in bytes, if there is one.
pub(crate) fn memlock_limit() -> Option<u64> {
    getrlimit(Resource::Memlock).current
}

fn setsockopt<T>(fd: BorrowedFd<'_>, option: c_int, value: &T) -> io::Result<()> {
    let value = ptr::from_ref(value).cast::<c_void>();
    let len = size_of::<T>() as socklen_t;
    // SAFETY: the pointer and length describe `value`, a borrow which outlives the call.
    check(unsafe { libc::setsockopt(fd.as_raw_fd(), libc::SOL_XDP, option, value, len) })
}

fn check(result: c_int) -> io::Result<()> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}
