//! AF_XDP sockets: one socket, its UMEM and its four rings, for one queue of one interface.
//!
//! ```text
//!            UMEM: one mapping, cut in two halves which never exchange frames
//!         ┌──────────── RX half ────────────┬──────────── TX half ────────────┐
//!         └───▲─────────────────────────┬───┴───▲─────────────────────────┬───┘
//!   Rx: fill ring ──► kernel ──► RX ring│   Tx: │TX ring ──► kernel ──► completion ring
//! ```
//!
//! So a flood of received frames can't use up the frames needed for sending, or vice versa. The
//! fill ring has room for every RX frame and the completion ring for every TX frame, so neither
//! overflows.
//!
//! ```no_run
//! # fn main() -> Result<(), overlay_xsk::XskError> {
//! let mut xsk = overlay_xsk::Xsk::bind(&overlay_xsk::XskConfig::new(7, 0))?;
//! // … put it in an XSKMAP (it is AsRawFd), poll it for POLLIN, then echo what has arrived:
//! let (rx, tx) = xsk.split();
//! rx.receive(64, |frame| {
//!     if let Some(mut out) = tx.reserve() {
//!         out.buffer()[..frame.len()].copy_from_slice(frame);
//!         let _ = out.commit(frame.len());
//!     }
//! });
//! tx.flush()?;
//! # Ok(())
//! # }
//! ```
//!
//! Unsafe code is in three files and nowhere else: `sys.rs` (system calls and mappings), `ring.rs`
//! (indices and slots shared with the kernel) and `umem.rs` (slices of frames).
#![deny(unsafe_code)]

mod config;
mod error;
#[allow(unsafe_code)]
mod ring;
mod rx;
#[allow(unsafe_code)]
mod sys;
mod tx;
#[allow(unsafe_code)]
mod umem;

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::net::sockopt::{
    set_xdp_rx_ring_size, set_xdp_tx_ring_size, set_xdp_umem_completion_ring_size,
    set_xdp_umem_fill_ring_size, xdp_mmap_offsets, xdp_statistics,
};

use ring::{Consumer, Producer, Ring};
use sys::Mapping;
use umem::Frames;

pub use config::XskConfig;
pub use error::XskError;
pub use rx::Rx;
pub use sys::raise_memlock;
pub use tx::{Tx, TxFrame};

/// A kernel worker frees a queue some time after its last socket was closed, so a restarted agent
/// finds it busy for a moment. This must not be reported as another process's socket.
const BUSY_RETRY: Duration = Duration::from_millis(20);
const BUSY_RETRIES: u32 = 25;

/// An AF_XDP socket bound to one queue of one interface.
///
/// Dropping it frees the queue within a few milliseconds. An XSKMAP drops its entry by itself.
#[derive(Debug)]
pub struct Xsk {
    rx: Rx,
    tx: Tx,
    socket: Arc<OwnedFd>,
}

impl Xsk {
    /// Opens a socket and binds it, with all RX frames already given to the kernel.
    ///
    /// Blocks for up to half a second while the queue is busy. Raises this process's RLIMIT_MEMLOCK
    /// if the UMEM doesn't fit in it. An error leaves nothing behind except that limit.
    ///
    /// # Errors
    /// Returns any variant of [`XskError`] except `FrameLength`.
    pub fn bind(config: &XskConfig) -> Result<Self, XskError> {
        config.validate()?;
        let socket = Arc::new(sys::socket().map_err(XskError::from_socket)?);
        let fd = socket.as_fd();

        let umem =
            Mapping::anonymous(config.umem_len()).map_err(XskError::os("mmap of the UMEM"))?;
        register_umem(fd, &umem, config.frame_size)?;
        let (rx_half, tx_half) = umem.split_at(config.umem_len() / 2);
        let rx_frames = Frames::new(rx_half, 0, config.frame_size);
        let tx_frames = Frames::new(tx_half, config.umem_len() as u64 / 2, config.frame_size);

        let half_ring = config.half_ring();
        set_xdp_umem_fill_ring_size(fd, half_ring).map_err(XskError::os("XDP_UMEM_FILL_RING"))?;
        set_xdp_umem_completion_ring_size(fd, half_ring)
            .map_err(XskError::os("XDP_UMEM_COMPLETION_RING"))?;
        set_xdp_rx_ring_size(fd, config.rx_ring).map_err(XskError::os("XDP_RX_RING"))?;
        set_xdp_tx_ring_size(fd, config.tx_ring).map_err(XskError::os("XDP_TX_RING"))?;
        // Kernels without this option take fewer frames per call.
        let _ = sys::set_tx_budget(fd, config.tx_ring);
        let at = xdp_mmap_offsets(fd).map_err(XskError::os("XDP_MMAP_OFFSETS"))?;
        let map = XskError::os("mmap of a ring");
        let fill = Ring::map(fd, sys::PGOFF_FILL, &at.fr, half_ring).map_err(&map)?;
        let completion = Ring::map(fd, sys::PGOFF_COMPLETION, &at.cr, half_ring).map_err(&map)?;
        let rx_ring = Ring::map(fd, sys::PGOFF_RX, &at.rx, config.rx_ring).map_err(&map)?;
        let tx_ring = Ring::map(fd, sys::PGOFF_TX, &at.tx, config.tx_ring).map_err(&map)?;

        let (rx_ring, fill) = (Consumer::new(rx_ring), Producer::new(fill));
        let rx = Rx::new(Arc::clone(&socket), rx_ring, fill, rx_frames);
        let tx = Tx::new(
            Arc::clone(&socket),
            Producer::new(tx_ring),
            Consumer::new(completion),
            tx_frames,
            config.ifindex,
        );
        bind_when_free(fd, config).map_err(|err| XskError::from_bind(err, config))?;
        Ok(Self { rx, tx, socket })
    }

    /// The receiving half.
    pub fn rx(&mut self) -> &mut Rx {
        &mut self.rx
    }

    /// The sending half.
    pub fn tx(&mut self) -> &mut Tx {
        &mut self.tx
    }

    /// Both halves at once, to send from within [`Rx::receive`].
    pub fn split(&mut self) -> (&mut Rx, &mut Tx) {
        (&mut self.rx, &mut self.tx)
    }

    /// The kernel's counters for this socket, and the number of entries that this crate ignored.
    /// Counters that an older kernel doesn't have stay 0.
    ///
    /// # Errors
    /// Returns [`XskError::Os`] if the kernel refuses the query.
    pub fn statistics(&self) -> Result<Statistics, XskError> {
        let kernel = xdp_statistics(self.as_fd()).map_err(XskError::os("XDP_STATISTICS"))?;
        Ok(Statistics {
            rx_dropped: kernel.rx_dropped,
            rx_ring_full: kernel.rx_ring_full.unwrap_or(0),
            rx_fill_ring_empty: kernel.rx_fill_ring_empty_descs.unwrap_or(0),
            rx_invalid_descs: kernel.rx_invalid_descs,
            tx_invalid_descs: kernel.tx_invalid_descs,
            tx_ring_empty: kernel.tx_ring_empty_descs.unwrap_or(0),
            ignored_rx_descs: self.rx.ignored(),
            ignored_completions: self.tx.ignored(),
        })
    }
}

impl AsFd for Xsk {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for Xsk {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

/// Counters since the socket was bound. The first six are the kernel's (`struct xdp_statistics`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Received frames dropped for reasons other than a full ring, such as being too long.
    pub rx_dropped: u64,
    /// Received frames dropped because the RX ring was full: [`Rx::receive`] is called too rarely.
    pub rx_ring_full: u64,
    /// Received frames dropped because the fill ring was empty.
    pub rx_fill_ring_empty: u64,
    /// Fill ring entries that the kernel refused: a bug in this crate.
    pub rx_invalid_descs: u64,
    /// TX ring entries that the kernel refused: a bug in this crate.
    pub tx_invalid_descs: u64,
    /// Times the kernel found nothing to send.
    pub tx_ring_empty: u64,
    /// RX descriptors that did not describe one whole frame of the RX half: a kernel bug.
    pub ignored_rx_descs: u64,
    /// Completions for frames that were not being sent: a kernel bug.
    pub ignored_completions: u64,
}

/// Registers the UMEM. Raises the limit for locked memory only if registration fails because of it.
fn register_umem(fd: BorrowedFd<'_>, umem: &Mapping, frame_size: u32) -> Result<(), XskError> {
    let full = |err: &io::Error| err.raw_os_error() == Some(libc::ENOBUFS);
    let mut result = sys::register_umem(fd, umem, frame_size);
    if result.as_ref().is_err_and(full) {
        sys::raise_memlock();
        result = sys::register_umem(fd, umem, frame_size);
    }
    result.map_err(|err| match full(&err) {
        true => XskError::Memlock {
            needed: umem.len() as u64,
            limit: sys::memlock_limit().unwrap_or(u64::MAX),
        },
        false => XskError::os("XDP_UMEM_REG")(err),
    })
}

fn bind_when_free(fd: BorrowedFd<'_>, config: &XskConfig) -> io::Result<()> {
    let bind = || sys::bind(fd, config.ifindex, config.queue);
    for _ in 0..BUSY_RETRIES {
        match bind() {
            Err(err) if err.raw_os_error() == Some(libc::EBUSY) => thread::sleep(BUSY_RETRY),
            other => return other,
        }
    }
    bind()
}
