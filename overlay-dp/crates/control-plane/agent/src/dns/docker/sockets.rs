//! The sockets in a container's network namespace.
//!
//! Containers send their queries to the port of Docker's resolver, so answers must come from there.
//! Docker occupies that port, so UDP answers are sent through a raw socket. TCP connections have
//! the right port anyway.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};

use etherparse::PacketBuilder;
use nix::cmsg_space;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, setsockopt, sockopt};
use overlay_common::resolver::AGENT;
use overlay_dns::AGENT_MARK;
use overlay_host::netns::socket_in;
use rustix::fs::{Mode, OFlags};
use rustix::net::{
    AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with,
};
use tokio::io::Interest;

use crate::dns::listener::listen;

/// Maximum size of a datagram, in bytes.
pub const LONGEST: usize = u16::MAX as usize;
/// Room for a burst of queries, in bytes. The default holds about 250.
const RECEIVE_BUFFER: usize = 1 << 20;
const TTL: u8 = 64;

/// What a container needs from the start.
pub struct Sockets {
    pub questions: UdpSocket,
    /// A raw socket, which takes packets with their IP header.
    pub answers: OwnedFd,
    pub connections: TcpListener,
    /// The namespace's descriptor.
    pub netns: OwnedFd,
}

/// A query's length and addresses.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    pub len: usize,
    pub from: SocketAddrV4,
    /// The address of Docker's resolver.
    pub to: SocketAddrV4,
    /// How many queries the socket had dropped before this one, if any.
    pub drops: Option<u32>,
}

impl Sockets {
    /// Opens all of them in the calling thread's network namespace.
    pub fn open() -> io::Result<Sockets> {
        let questions = UdpSocket::bind(us())?;
        questions.set_nonblocking(true)?;
        setsockopt(&questions, sockopt::Ipv4OrigDstAddr, &true)?;
        setsockopt(&questions, sockopt::RcvBufForce, &RECEIVE_BUFFER)?;
        let connections = listen(us().into())?;
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let raw = Some(ipproto::RAW);
        Ok(Sockets {
            questions,
            answers: socket_with(AddressFamily::INET, SocketType::RAW, flags, raw)?,
            connections,
            netns: rustix::fs::open(
                "/proc/thread-self/ns/net",
                OFlags::RDONLY | OFlags::CLOEXEC,
                Mode::empty(),
            )?,
        })
    }
}

/// A socket in a container's namespace whose queries the BPF program doesn't redirect.
pub fn to_docker(netns: &OwnedFd, kind: SocketType) -> io::Result<OwnedFd> {
    let socket = socket_in(netns, AddressFamily::INET, kind)?;
    setsockopt(&socket, sockopt::Mark, &AGENT_MARK)?;
    rustix::net::bind(&socket, &us())?;
    Ok(socket)
}

/// Makes queries come with [`Asked::drops`].
pub fn report_drops(socket: &impl AsFd) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::RxqOvfl, &1)?)
}

/// Lets the container's nftables table distinguish a socket from those of Docker's resolver.
pub fn set_transparent(socket: &impl AsFd) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::IpTransparent, &true)?)
}

fn us() -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::from(AGENT), 0)
}

/// Waits for a query.
pub async fn receive(socket: &tokio::net::UdpSocket, buffer: &mut [u8]) -> io::Result<Asked> {
    socket
        .async_io(Interest::READABLE, || {
            let mut control = cmsg_space!(nix::libc::sockaddr_in, u32);
            let mut parts = [IoSliceMut::new(buffer)];
            let (socket, flags) = (socket.as_raw_fd(), MsgFlags::empty());
            let message = recvmsg::<SockaddrIn>(socket, &mut parts, Some(&mut control), flags)?;
            let (mut to, mut drops) = (None, None);
            for control in message.cmsgs()? {
                match control {
                    ControlMessageOwned::Ipv4OrigDstAddr(address) => {
                        to = Some(SockaddrIn::from(address))
                    }
                    ControlMessageOwned::RxqOvfl(total) => drops = Some(total),
                    _ => {}
                }
            }
            let (Some(from), Some(to)) = (message.address, to) else {
                return Err(io::Error::other("a datagram without addresses"));
            };
            Ok(Asked {
                len: message.bytes,
                from: from.into(),
                to: to.into(),
                drops,
            })
        })
        .await
}

/// Sends an answer with the address of Docker's resolver as its source.
pub fn reply(socket: &OwnedFd, asked: &Asked, answer: &[u8]) -> io::Result<()> {
    let packet = PacketBuilder::ipv4(asked.to.ip().octets(), asked.from.ip().octets(), TTL)
        .udp(asked.to.port(), asked.from.port());
    let mut bytes = Vec::with_capacity(packet.size(answer.len()));
    packet.write(&mut bytes, answer).map_err(io::Error::other)?;
    sendto(socket, &bytes, SendFlags::empty(), &asked.from)?;
    Ok(())
}
