//! Raw frames on an interface (packet(7)), to send what no kernel would send, and to see every byte
//! that arrives. The unsafe code is for system calls.

use std::ffi::CString;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::ns::Ns;

/// Maximum frame size in these labs, GSO packets included.
const LARGEST: usize = 1 << 16;

/// Sends raw frames on an interface, and receives all frames that arrive there.
///
/// The kernel strips 802.1Q tags from received frames.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens a socket on the interface `name` of a namespace.
    ///
    /// # Errors
    /// Returns an error if there is no such interface, or if this process isn't root.
    pub fn open(ns: &Ns, name: &str) -> Result<PacketSocket> {
        ns.within(|| bind(name))
            .with_context(|| format!("{name} in {}", ns.label()))
    }

    /// Same as [`PacketSocket::open`], in the namespace of the calling thread.
    ///
    /// # Errors
    /// Same as [`PacketSocket::open`].
    pub fn open_here(name: &str) -> Result<PacketSocket> {
        bind(name)
    }

    /// Sends a frame, Ethernet header first.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses it, for example because it is too long for the interface.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        // Retry, so that a flood is as fast as the queue drains.
        while !self.try_send(frame)? {
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Same as [`PacketSocket::send`], but returns false if the interface drops the frame, as when its queue is full.
    ///
    /// # Errors
    /// Same as [`PacketSocket::send`].
    pub fn try_send(&self, frame: &[u8]) -> io::Result<bool> {
        // SAFETY: pointer and length are of `frame`, which outlives the call.
        let sent = unsafe { libc::send(self.0.as_raw_fd(), frame.as_ptr().cast(), frame.len(), 0) };
        match usize::try_from(sent).map_err(|_| io::Error::last_os_error()) {
            Ok(len) if len == frame.len() => Ok(true),
            Ok(_) => Err(io::ErrorKind::WriteZero.into()),
            Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes it a socket for [`PacketSocket::send_offloaded`] alone.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn with_offloads(self) -> Result<PacketSocket> {
        self.set(libc::SOL_PACKET, libc::PACKET_VNET_HDR, 1)?;
        Ok(self)
    }

    /// Sends a frame whose checksum the kernel is to compute from `start` on, and to store `offset`
    /// bytes further.
    ///
    /// # Errors
    /// Same as [`PacketSocket::send`].
    pub fn send_offloaded(&self, frame: &[u8], start: u16, offset: u16) -> io::Result<()> {
        // A `struct virtio_net_hdr` with `VIRTIO_NET_HDR_F_NEEDS_CSUM`.
        let flags = [1, 0, 0, 0, 0, 0];
        self.send(
            &[
                &flags[..],
                &start.to_ne_bytes(),
                &offset.to_ne_bytes(),
                frame,
            ]
            .concat(),
        )
    }

    /// Returns the next frame, or `None` if none arrives before `deadline`.
    ///
    /// # Errors
    /// Returns an error if the interface is gone.
    pub fn receive(&self, deadline: Instant) -> io::Result<Option<Vec<u8>>> {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let mut poll = libc::pollfd {
                fd: self.0.as_raw_fd(),
                events: libc::POLLIN,
                revents: 0,
            };
            let ms = i32::try_from(left.as_micros().div_ceil(1000)).unwrap_or(i32::MAX);
            // SAFETY: one pollfd, which outlives the call.
            if unsafe { libc::poll(&raw mut poll, 1, ms) } == 0 {
                return Ok(None);
            }
            let mut frame = vec![0; LARGEST];
            // SAFETY: pointer and length are of `frame`, which outlives the call.
            let len = unsafe {
                libc::recv(
                    self.0.as_raw_fd(),
                    frame.as_mut_ptr().cast(),
                    frame.len(),
                    libc::MSG_DONTWAIT,
                )
            };
            if let Ok(len) = usize::try_from(len) {
                frame.truncate(len);
                return Ok(Some(frame));
            }
            let error = io::Error::last_os_error();
            let again = [io::ErrorKind::WouldBlock, io::ErrorKind::Interrupted];
            if !again.contains(&error.kind()) {
                return Err(error);
            }
        }
    }

    /// Discards the frames that have arrived so far.
    ///
    /// # Errors
    /// Same as [`PacketSocket::receive`].
    pub fn drain(&self) -> io::Result<()> {
        while self.receive(Instant::now())?.is_some() {}
        Ok(())
    }

    /// Collects frames that `wanted` accepts, until there are `count` or the time is over.
    ///
    /// # Errors
    /// Same as [`PacketSocket::receive`].
    pub fn collect(
        &self,
        count: usize,
        within: Duration,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> io::Result<Vec<Vec<u8>>> {
        let deadline = Instant::now() + within;
        let mut found = Vec::new();
        while found.len() < count {
            match self.receive(deadline)? {
                Some(frame) if wanted(&frame) => found.push(frame),
                Some(_) => {}
                None => break,
            }
        }
        Ok(found)
    }
}

fn bind(name: &str) -> Result<PacketSocket> {
    let c_name = CString::new(name)?;
    // SAFETY: a C string that outlives the call.
    let ifindex = unsafe { libc::if_nametoindex(c_name.as_ptr()) };
    ensure!(ifindex != 0, "no such interface");
    // SAFETY: no pointers.
    let fd = unsafe { libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, 0) };
    check(fd).context("a packet socket")?;
    // SAFETY: a descriptor just opened, which nothing else owns.
    let socket = PacketSocket(unsafe { OwnedFd::from_raw_fd(fd) });
    // Don't receive the frames that this side sends.
    socket.set(libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, 1)?;
    socket.set(libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, 32 << 20)?;
    let addr = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: i32::try_from(ifindex)?,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let len = size_of_val(&addr) as u32;
    // SAFETY: pointer and length are of `addr`, which outlives the call.
    check(unsafe { libc::bind(fd, (&raw const addr).cast(), len) }).context("bind")?;
    Ok(socket)
}

impl PacketSocket {
    fn set(&self, level: libc::c_int, option: libc::c_int, value: libc::c_int) -> Result<()> {
        let len = size_of_val(&value) as u32;
        // SAFETY: an int, which all of our options take, and which outlives the call.
        check(unsafe {
            libc::setsockopt(
                self.0.as_raw_fd(),
                level,
                option,
                (&raw const value).cast(),
                len,
            )
        })
        .with_context(|| format!("socket option {option}"))
    }
}

fn check(result: libc::c_int) -> Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error().into()),
    }
}
