//! Packet sockets that exchange super-packets with the kernel. Only this file contains unsafe code.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::batch::{Batch, FRAMES};
use crate::outbox::Outbox;

/// Size of the receive buffer and of the send buffer, in bytes. The kernel doubles it, because it
/// also counts its own overhead for each frame.
const BUFFER: libc::c_int = 2 << 20;

/// From linux/if_packet.h: sets the program of a fanout group.
const PACKET_FANOUT_DATA: libc::c_int = 22;
/// From linux/filter.h: a program returns its accumulator.
const BPF_A: u32 = 0x10;
/// Skips the next instruction unless the accumulator equals the constant.
const IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;

/// A packet socket (packet(7)) on an interface. It receives and sends super-packets as well as
/// single frames.
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens a socket for all frames that the interface receives.
    ///
    /// # Errors
    /// Returns the same errors as [`PacketSocket::open_group`].
    pub fn open(ifindex: u32) -> io::Result<PacketSocket> {
        let socket = PacketSocket::bind(ifindex, libc::ETH_P_ALL)?;
        socket.set(libc::SOL_SOCKET, libc::SO_DETACH_FILTER, &0)?;
        Ok(socket)
    }

    /// Opens a socket for the received frames that have `word` at the offset `at`, in network byte order.
    ///
    /// # Errors
    /// Returns the same errors as [`PacketSocket::open_group`].
    pub fn open_matching(ifindex: u32, at: u32, word: u32) -> io::Result<PacketSocket> {
        let socket = PacketSocket::bind(ifindex, libc::ETH_P_ALL)?;
        let filter = [
            (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, at),
            (IF_EQUAL, word),
            (libc::BPF_RET | libc::BPF_K, u32::MAX),
            (libc::BPF_RET | libc::BPF_K, 0),
        ];
        socket.set_program(libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, filter)?;
        Ok(socket)
    }

    /// Opens a socket that only sends.
    ///
    /// # Errors
    /// Returns the same errors as [`PacketSocket::open_group`].
    pub fn open_for_sending(ifindex: u32) -> io::Result<PacketSocket> {
        PacketSocket::bind(ifindex, 0)
    }

    /// Opens `count` sockets that share the frames which the interface receives. A frame's byte at
    /// the offset `at`, masked with `mask` and modulo `count`, is the index of its socket.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses a socket. `EAFNOSUPPORT` may also come from a
    /// sandbox.
    pub fn open_group(
        ifindex: u32,
        count: u32,
        (at, mask): (u8, u8),
    ) -> io::Result<Vec<PacketSocket>> {
        let mut sockets: Vec<PacketSocket> = Vec::new();
        for _ in 0..count {
            let socket = PacketSocket::bind(ifindex, libc::ETH_P_ALL)?;
            // The kernel chooses an unused fanout group for the first socket, and the others join
            // it.
            let group = match sockets.first() {
                Some(first) => first.get::<1>(libc::PACKET_FANOUT)?[0] & 0xffff,
                None => (libc::PACKET_FANOUT_FLAG_UNIQUEID as libc::c_int) << 16,
            };
            let mode = (libc::PACKET_FANOUT_CBPF as libc::c_int) << 16;
            socket.set(libc::SOL_PACKET, libc::PACKET_FANOUT, &(group | mode))?;
            sockets.push(socket);
        }
        let at = (libc::SKF_LL_OFF + i32::from(at)).cast_unsigned();
        let select = [
            (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, at),
            (libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, mask.into()),
            (libc::BPF_RET | BPF_A, 0),
        ];
        if let Some(first) = sockets.first() {
            first.set_program(libc::SOL_PACKET, PACKET_FANOUT_DATA, select)?;
        }
        for socket in &sockets {
            socket.set(libc::SOL_SOCKET, libc::SO_DETACH_FILTER, &0)?;
        }
        Ok(sockets)
    }

    /// Opens a socket with a filter that drops everything. Until it has joined its fanout group, it
    /// would also receive the frames of the other sockets.
    fn bind(ifindex: u32, protocol: libc::c_int) -> io::Result<PacketSocket> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let fd = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        let socket = PacketSocket(fd);

        let nothing = [(libc::BPF_RET | libc::BPF_K, 0)];
        socket.set_program(libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, nothing)?;
        socket.set(libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &BUFFER)?;
        socket.set(libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, &BUFFER)?;
        socket.set(libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &1)?;
        socket.set(libc::SOL_PACKET, libc::PACKET_VNET_HDR, &1)?;

        let address = libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            sll_protocol: (protocol as u16).to_be(),
            sll_ifindex: ifindex as libc::c_int,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let len = size_of_val(&address) as libc::socklen_t;
        // SAFETY: pointer and length are those of `address`, which outlives the call.
        done(unsafe { libc::bind(socket.0.as_raw_fd(), (&raw const address).cast(), len) })?;
        Ok(socket)
    }

    /// Replaces the frames in `batch` by some of those that are waiting, or by none.
    ///
    /// # Errors
    /// Returns an error if the interface went down or is gone, or if the kernel can't describe a
    /// frame. That frame is lost, and `batch` is empty.
    pub fn receive(&self, batch: &mut Batch) -> io::Result<()> {
        // SAFETY: both are made of numbers and raw pointers, for which zeros are valid.
        let (mut parts, mut messages): ([libc::iovec; FRAMES], [libc::mmsghdr; FRAMES]) =
            unsafe { std::mem::zeroed() };
        let mut wanted = 0;
        for ((room, part), message) in batch.rooms().iter_mut().zip(&mut parts).zip(&mut messages) {
            (part.iov_len, part.iov_base) = (room.len(), room.as_mut_ptr().cast());
            message.msg_hdr.msg_iov = part;
            message.msg_hdr.msg_iovlen = 1;
            wanted += 1;
        }
        let (fd, no_timeout) = (self.0.as_raw_fd(), std::ptr::null_mut());
        // SAFETY: each of the first `wanted` messages leads to a part, and that to a room of the
        // length that it says. All outlive the call, and nothing else uses them meanwhile.
        let count = unsafe { libc::recvmmsg(fd, messages.as_mut_ptr(), wanted, 0, no_timeout) };
        let result = done(count);
        let read = messages.iter().take(count.try_into().unwrap_or(0));
        batch.filled(read.map(|message| message.msg_len as usize));
        match result {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            other => other,
        }
    }

    /// Sends a frame, which must have its [`Offload`](crate::offload::Offload) in front.
    ///
    /// # Errors
    /// Returns an error if the kernel doesn't accept the frame: `WouldBlock` if the send buffer is
    /// full.
    pub fn send(&self, bytes: &[u8]) -> io::Result<()> {
        rustix::io::write(&self.0, bytes)?;
        Ok(())
    }

    /// Sends all frames of `outbox`, and empties it. Returns how many the kernel didn't accept.
    pub fn send_all(&self, outbox: &mut Outbox) -> u64 {
        // The simpler call takes less time.
        if outbox.frames().nth(1).is_none() {
            let refused = outbox.frames().any(|frame| self.send(frame).is_err());
            outbox.clear();
            return refused.into();
        }
        // SAFETY: both are made of numbers and raw pointers, for which zeros are valid.
        let (mut parts, mut messages): ([libc::iovec; FRAMES], [libc::mmsghdr; FRAMES]) =
            unsafe { std::mem::zeroed() };
        let mut count = 0;
        for ((frame, part), message) in outbox.frames().zip(&mut parts).zip(&mut messages) {
            (part.iov_len, part.iov_base) = (frame.len(), frame.as_ptr().cast_mut().cast());
            message.msg_hdr.msg_iov = part;
            message.msg_hdr.msg_iovlen = 1;
            count += 1;
        }
        let (mut next, mut refused) = (0, 0);
        while next < count {
            let (fd, rest) = (self.0.as_raw_fd(), &mut messages[next..count]);
            // SAFETY: each of these messages leads to a part, and that to a frame of the length that
            // it says, which the kernel only reads. All outlive the call.
            let sent = unsafe { libc::sendmmsg(fd, rest.as_mut_ptr(), rest.len() as u32, 0) };
            refused += u64::from(sent < 1);
            next += sent.max(1) as usize;
        }
        outbox.clear();
        refused
    }

    /// The number of frames that were dropped since the last call, because the receive buffer was full.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn take_drops(&self) -> io::Result<u32> {
        let [_packets, drops] = self.get(libc::PACKET_STATISTICS)?;
        Ok(drops.cast_unsigned())
    }

    /// Sets an option to a classic BPF program: opcodes and their constants. The only jump is [`IF_EQUAL`].
    fn set_program<const N: usize>(
        &self,
        level: libc::c_int,
        option: libc::c_int,
        program: [(u32, u32); N],
    ) -> io::Result<()> {
        let mut instructions = program.map(|(code, k)| libc::sock_filter {
            code: code as u16,
            jt: 0,
            jf: (code == IF_EQUAL).into(),
            k,
        });
        let program = libc::sock_fprog {
            len: N as u16,
            filter: instructions.as_mut_ptr(),
        };
        self.set(level, option, &program)
    }

    fn set<T>(&self, level: libc::c_int, option: libc::c_int, value: &T) -> io::Result<()> {
        let len = size_of::<T>() as libc::socklen_t;
        let value = std::ptr::from_ref(value).cast();
        // SAFETY: pointer and length are those of `value`, which outlives the call. Of the options
        // above, two take a `sock_fprog`, whose own pointer leads to as many instructions as it
        // says. The others take an int.
        done(unsafe { libc::setsockopt(self.0.as_raw_fd(), level, option, value, len) })
    }

    fn get<const N: usize>(&self, option: libc::c_int) -> io::Result<[libc::c_int; N]> {
        let mut value = [0; N];
        let mut len = size_of_val(&value) as libc::socklen_t;
        let (to, fd) = ((&raw mut value).cast(), self.0.as_raw_fd());
        // SAFETY: the kernel writes at most `len` bytes to `value`, for which any bytes are valid,
        // and the length to `len`.
        done(unsafe { libc::getsockopt(fd, libc::SOL_PACKET, option, to, &raw mut len) })?;
        Ok(value)
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn done(result: libc::c_int) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
