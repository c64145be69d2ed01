//! The agent's socket on the punt link: AF_XDP, or a packet socket if the kernel lacks that.

use std::os::fd::{AsFd, BorrowedFd};

use anyhow::{Context as _, Result};
use overlay_common::counters::DropReason;
use overlay_common::punt;
use overlay_common::wire::ETH_LEN;
use overlay_gso::batch::Batch;
use overlay_gso::offload::OFFLOAD_LEN;
use overlay_gso::socket::PacketSocket;
use overlay_xsk::{Xsk, XskConfig, XskError};

/// Number of frames that are handled while the tables stay locked.
const BATCH: usize = 64;

/// The socket.
pub enum PuntSocket {
    /// The default.
    Xdp(Box<Xsk>),
    /// The fallback, with room for received frames.
    Packet(PacketSocket, Batch),
}

/// Its receiving half.
pub enum Rx<'a> {
    /// See [`PuntSocket::Xdp`].
    Xdp(&'a mut overlay_xsk::Rx),
    /// See [`PuntSocket::Packet`].
    Packet(&'a PacketSocket, &'a mut Batch),
}

/// Its sending half.
pub enum Tx<'a> {
    /// See [`PuntSocket::Xdp`].
    Xdp(&'a mut overlay_xsk::Tx),
    /// See [`PuntSocket::Packet`].
    Packet(&'a PacketSocket),
}

impl PuntSocket {
    /// Opens a socket on the punt link's far end.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn open(ifindex: u32) -> Result<PuntSocket> {
        match Xsk::bind(&XskConfig::new(ifindex, 0)) {
            Err(XskError::NoKernelSupport) => {
                tracing::info!("the kernel has no AF_XDP, so the slow path uses a packet socket");
                let socket = PacketSocket::open(ifindex)
                    .context("can't open a packet socket, which needs CONFIG_PACKET")?;
                Ok(PuntSocket::Packet(socket, Batch::default()))
            }
            xsk => Ok(PuntSocket::Xdp(Box::new(xsk?))),
        }
    }

    /// The socket, if it is one of AF_XDP.
    pub fn xdp(&self) -> Option<BorrowedFd<'_>> {
        matches!(self, PuntSocket::Xdp(_)).then(|| self.as_fd())
    }

    /// Both halves, so that frames can be sent while others are received.
    pub fn split(&mut self) -> (Rx<'_>, Tx<'_>) {
        match self {
            PuntSocket::Xdp(xsk) => {
                let (rx, tx) = xsk.split();
                (Rx::Xdp(rx), Tx::Xdp(tx))
            }
            PuntSocket::Packet(socket, batch) => (Rx::Packet(socket, batch), Tx::Packet(socket)),
        }
    }

    /// Sends the queued frames. Returns how many the kernel has yet to accept.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn flush(&mut self) -> Result<usize> {
        match self {
            PuntSocket::Xdp(xsk) => Ok(xsk.split().1.flush()?),
            PuntSocket::Packet(..) => Ok(0),
        }
    }

    /// Whether received frames may be waiting.
    pub fn has_more(&mut self) -> bool {
        match self {
            PuntSocket::Xdp(xsk) => !xsk.rx().is_empty(),
            PuntSocket::Packet(_, batch) => batch.is_full(),
        }
    }
}

impl AsFd for PuntSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            PuntSocket::Xdp(xsk) => xsk.as_fd(),
            PuntSocket::Packet(socket, _) => socket.as_fd(),
        }
    }
}

impl Rx<'_> {
    /// Calls `each` with a batch of received frames.
    pub fn receive(self, mut each: impl FnMut(&mut [u8])) {
        match self {
            Rx::Xdp(rx) => {
                rx.receive(BATCH, each);
            }
            Rx::Packet(socket, batch) => {
                // The kernel reports once that the link has been down.
                if let Err(error) = socket.receive(batch).or_else(|_| socket.receive(batch)) {
                    tracing::debug!(%error, "can't receive punted frames");
                }
                for (_, frame) in batch.frames().flatten() {
                    // The program has replaced the EtherType.
                    if let Some([high, low, first]) = frame.get_mut(ETH_LEN - 2..=ETH_LEN) {
                        [*high, *low] = punt::ip_ethertype(*first).to_be_bytes();
                    }
                    each(frame);
                }
            }
        }
    }
}

impl Tx<'_> {
    /// Sends or queues a frame of `len` bytes, which `write` fills in.
    ///
    /// # Errors
    /// Returns why the frame was dropped.
    pub fn send(&mut self, len: usize, write: impl FnOnce(&mut [u8])) -> Result<(), DropReason> {
        match self {
            Tx::Xdp(tx) => {
                let mut frame = tx.reserve().ok_or(DropReason::PuntQueueFull)?;
                write(
                    frame
                        .buffer()
                        .get_mut(..len)
                        .ok_or(DropReason::PuntTooBig)?,
                );
                frame.commit(len).map_err(|_| DropReason::PuntTooBig)
            }
            Tx::Packet(socket) => {
                let mut room = [0; OFFLOAD_LEN + ETH_LEN + punt::MTU as usize];
                let bytes = room
                    .get_mut(..OFFLOAD_LEN + len)
                    .ok_or(DropReason::PuntTooBig)?;
                write(&mut bytes[OFFLOAD_LEN..]);
                socket.send(bytes).map_err(|_| DropReason::PuntQueueFull)
            }
        }
    }
}
