//! Blocking requests in the netlink protocols for which rtnetlink has no types.

use std::io;

use rtnetlink::packet_core::{
    NLA_HEADER_SIZE, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NlasIterator,
};
use rtnetlink::sys::{Socket, SocketAddr};

/// The size of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
/// The size of the receive buffer in bytes. The kernel's datagrams for a dump are no larger.
const BUFFER_LEN: usize = 1 << 15;

/// Sends a request in the calling thread's namespace, and calls `each` with the payload of every
/// reply. `flags` is `NLM_F_DUMP` or `NLM_F_ACK`, so that the kernel marks the end of its replies.
pub(crate) fn exchange(
    protocol: isize,
    message_type: u16,
    flags: u16,
    payload: &[u8],
    mut each: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut request = NetlinkBuffer::new([&[0; HEADER_LEN][..], payload].concat());
    request.set_length((HEADER_LEN + payload.len()) as u32);
    request.set_message_type(message_type);
    request.set_flags(NLM_F_REQUEST | flags);
    let socket = Socket::new(protocol)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&request.into_inner(), 0)?;
    let mut buffer: Vec<u8> = Vec::with_capacity(BUFFER_LEN);
    loop {
        buffer.clear();
        socket.recv(&mut buffer, 0)?;
        let mut rest = &buffer[..];
        while !rest.is_empty() {
            let reply = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            if matches!(reply.message_type(), NLMSG_DONE | NLMSG_ERROR) {
                // Both begin with an error number.
                let code = reply.payload().first_chunk().copied();
                return match code.map_or(0, i32::from_ne_bytes) {
                    error @ ..0 => Err(io::Error::from_raw_os_error(-error)),
                    _ => Ok(()),
                };
            }
            each(reply.payload())?;
            let len = (reply.length() as usize).next_multiple_of(4);
            rest = rest.get(len..).unwrap_or_default();
        }
    }
}

/// The value of the first attribute of a kind.
pub(crate) fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut all = NlasIterator::new(attributes).map_while(Result::ok);
    let found = all.find(|attribute| attribute.kind() == kind)?;
    let end = usize::from(found.length());
    found.into_inner().get(NLA_HEADER_SIZE..end)
}

/// The field of `N` bytes at an offset in one of the kernel's structures.
pub(crate) fn bytes<const N: usize>(all: &[u8], at: usize) -> Option<[u8; N]> {
    all.get(at..)?.first_chunk().copied()
}
