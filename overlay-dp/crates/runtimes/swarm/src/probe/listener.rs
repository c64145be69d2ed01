//! Answers the requests of a probe at one UDP port.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use etherparse::{Ipv4Header, UdpHeader};
use nix::libc::{BPF_JEQ, BPF_JMP, BPF_LD, BPF_LEN, BPF_RET};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::{REPLY, REQUEST};

/// A nonblocking socket that receives the requests.
pub enum Listener {
    /// It is bound to the port.
    Bound(UdpSocket),
    /// It is a raw socket, which gets copies of the datagrams that pass the firewall.
    Raw(UdpSocket, SocketAddr),
}

impl Listener {
    /// Listens at a local address whose port the agent may hold.
    pub fn raw(own: SocketAddr) -> io::Result<Listener> {
        let kind = Type::RAW.nonblocking();
        let socket = Socket::new(Domain::for_address(own), kind, Some(Protocol::UDP))?;
        // Other traffic, such as Docker's VXLAN, would fill the receive buffer.
        let len = (udp_offset(own) + UdpHeader::LEN + REQUEST.len()) as u32;
        socket.attach_filter(&[
            SockFilter::new((BPF_LD | BPF_LEN) as u16, 0, 0, 0),
            SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, 1, len),
            SockFilter::new(BPF_RET as u16, 0, 0, len),
            SockFilter::new(BPF_RET as u16, 0, 0, 0),
        ])?;
        socket.bind(&SocketAddr::new(own.ip(), 0).into())?;
        Ok(Listener::Raw(socket.into(), own))
    }

    /// Reads a datagram. If that is a request, answers it and returns its source.
    pub fn answer(&self) -> io::Result<Option<SocketAddr>> {
        let (Listener::Bound(socket) | Listener::Raw(socket, _)) = self;
        let mut buffer = [0; Ipv4Header::MIN_LEN + UdpHeader::LEN + REQUEST.len()];
        let (len, from) = socket.recv_from(&mut buffer)?;
        let answer = match self {
            Listener::Bound(_) => (buffer[..len] == *REQUEST).then(|| (from, REPLY.to_vec())),
            Listener::Raw(_, own) => raw_reply(&buffer[..len], from.ip(), *own),
        };
        Ok(answer.map(|(source, reply)| {
            // An error counts as a missing reply.
            let _ = socket.send_to(&reply, from);
            source
        }))
    }
}

/// A raw socket receives the header of IPv4, but not that of IPv6.
fn udp_offset(own: SocketAddr) -> usize {
    if own.is_ipv4() {
        Ipv4Header::MIN_LEN
    } else {
        0
    }
}

/// If the packet is a request to `own`, returns its source, and the reply with its UDP header.
fn raw_reply(packet: &[u8], from: IpAddr, own: SocketAddr) -> Option<(SocketAddr, Vec<u8>)> {
    let (request, payload) = UdpHeader::from_slice(packet.get(udp_offset(own)..)?).ok()?;
    if request.destination_port != own.port() || payload != REQUEST {
        return None;
    }
    let mut header =
        UdpHeader::without_ipv4_checksum(own.port(), request.source_port, REPLY.len()).ok()?;
    if let (IpAddr::V6(own), IpAddr::V6(from)) = (own.ip(), from) {
        header.checksum = header
            .calc_checksum_ipv6_raw(own.octets(), from.octets(), REPLY)
            .ok()?;
    }
    let source = SocketAddr::new(from, request.source_port);
    Some((source, [&header.to_bytes(), REPLY].concat()))
}
