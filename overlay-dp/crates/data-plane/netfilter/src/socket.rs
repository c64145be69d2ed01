//! A blocking netfilter netlink socket.

use std::io::{self, ErrorKind};

use netlink_packet_core::{
    DefaultNla, Emitable as _, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE,
    NLMSG_ERROR, NetlinkBuffer, NetlinkHeader, NetlinkMessage, Nla, NlaBuffer, NlasIterator,
};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::SocketAddr;
use rustix::net::sockopt::set_socket_send_buffer_size_force;

use crate::attributes::Attributes;

/// Size of the receive buffer in bytes. The kernel's datagrams are smaller.
pub(crate) const BUFFER: usize = 1 << 16;
/// Length of `struct nfgenmsg`, which precedes the attributes.
pub(crate) const HEADER_LEN: usize = 4;

/// A received message.
pub(crate) type Message<'a> = NetlinkBuffer<&'a [u8]>;

pub(crate) struct Socket {
    socket: netlink_sys::Socket,
    /// The netlink port ID, which notifications name as the sender of a change.
    pub port: u32,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    pub fn open() -> io::Result<Socket> {
        let socket = netlink_sys::Socket::new(libc::NETLINK_NETFILTER)?;
        let port = socket.bind_auto()?.port_number();
        socket.connect(&SocketAddr::new(0, 0))?;
        socket.set_cap_ack(true)?;
        Ok(Socket {
            socket,
            port,
            sequence: 0,
            buffer: vec![0; BUFFER],
        })
    }

    /// Calls `each` for every object of a dump, without keeping the dump in memory.
    pub fn dump(
        &mut self,
        family: NetfilterProtoFamily,
        request: impl Into<NetfilterMessageInner>,
        each: impl FnMut(&Message<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.exchange(vec![(NLM_F_DUMP, message(family, request))], each)
    }

    /// Sends one request, and calls `each` for its reply, if there is one.
    pub fn request(
        &mut self,
        family: NetfilterProtoFamily,
        request: impl Into<NetfilterMessageInner>,
        each: impl FnMut(&Message<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.exchange(vec![(NLM_F_ACK, message(family, request))], each)
    }

    /// Sends messages with their flags in one datagram. Exactly one of them must be a dump or ask
    /// for an acknowledgement. Returns the first error.
    pub fn exchange(
        &mut self,
        messages: Vec<(u16, NetfilterMessage)>,
        mut each: impl FnMut(&Message<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        // What an exchange leaves unread has an earlier sequence number.
        self.sequence = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for (flags, message) in messages {
            let mut header = NetlinkHeader::default();
            header.flags = NLM_F_REQUEST | flags;
            header.sequence_number = self.sequence;
            let mut packet = NetlinkMessage::new(header, message.into());
            packet.finalize();
            let start = bytes.len();
            bytes.resize(start + packet.buffer_len(), 0);
            packet.serialize(&mut bytes[start..]);
        }
        if bytes.len() > BUFFER {
            // If this is refused and the buffer is too small, `send` fails.
            let _ = set_socket_send_buffer_size_force(&self.socket, 2 * bytes.len());
        }
        self.socket.send(&bytes, 0)?;
        // A dump is read to its end even after an error: the socket can't start another before.
        let mut result = Ok(());
        loop {
            // The kernel answers during `send` and `recv`, so there is never anything to wait for.
            let len = match self.socket.recv(&mut self.buffer, libc::MSG_DONTWAIT) {
                // Only a flood of errors overruns the socket, and the first of them is queued.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => continue,
                other => other?,
            };
            for message in messages_in(&self.buffer[..len]) {
                if message.sequence_number() != self.sequence {
                    continue;
                }
                if matches!(message.message_type(), NLMSG_DONE | NLMSG_ERROR) {
                    let code = message.payload().first_chunk().copied();
                    return match code.map_or(0, i32::from_ne_bytes) {
                        0 => result,
                        code => Err(io::Error::from_raw_os_error(-code)),
                    };
                }
                result = result.and_then(|()| each(&message));
            }
        }
    }
}

pub(crate) fn message(
    family: NetfilterProtoFamily,
    inner: impl Into<NetfilterMessageInner>,
) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), inner)
}

/// The messages of a datagram.
pub(crate) fn messages_in(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new_checked(bytes).ok()?;
        let len = (message.length() as usize).next_multiple_of(4);
        bytes = bytes.get(len..).unwrap_or_default();
        Some(message)
    })
}

/// Parses a message.
pub(crate) fn parse(message: &Message<'_>) -> io::Result<NetfilterMessage> {
    use netlink_packet_core::ParseableParametrized as _;
    NetfilterMessage::parse_with_param(message.payload(), message.message_type()).map_err(invalid)
}

/// The value of a message's attribute, which is cheaper than parsing all of them.
pub(crate) fn attribute<'a>(message: &Message<'a>, kind: u16) -> Option<&'a [u8]> {
    Attributes::of(message).get(kind).map(|value| value.0)
}

pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<&[u8]>> {
    NlasIterator::new(bytes).map_while(Result::ok)
}

pub(crate) fn invalid(error: impl ToString) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, error.to_string())
}

/// Turns `ENOENT` into `None`.
pub(crate) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// An attribute that contains another.
pub fn nested(kind: u16, inner: &impl Nla) -> DefaultNla {
    let mut bytes = vec![0; inner.buffer_len()];
    inner.emit(&mut bytes);
    DefaultNla::new(kind | NLA_F_NESTED, bytes)
}
