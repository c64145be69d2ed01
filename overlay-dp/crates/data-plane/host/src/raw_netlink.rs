//! Blocking requests in the netlink protocols for which rtnetlink has no types.

use std::io;

use rtnetlink::packet_core::{
    DefaultMessage, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload, NlaBuffer, NlasIterator,
};
use rtnetlink::proto::BlockingConnection;
use rtnetlink::sys::{Socket, SocketAddr};

/// Sends a request in the calling thread's namespace, and calls `each` with the payload of every
/// reply. `flags` is `NLM_F_DUMP` or `NLM_F_ACK`, so that the kernel marks the end of its replies.
pub(crate) fn exchange(
    protocol: i32,
    message_type: u16,
    flags: u16,
    payload: &[u8],
    mut each: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut request = NetlinkMessage::from(DefaultMessage::new(message_type, payload.to_vec()));
    request.header.flags = NLM_F_REQUEST | flags;
    let mut connection: BlockingConnection<_> =
        BlockingConnection::from_socket(Socket::new(protocol)?);
    let replies = connection.request(request, SocketAddr::new(0, 0));
    for reply in replies.map_err(io::Error::other)? {
        let code = match reply.map_err(io::Error::other)?.payload {
            NetlinkPayload::InnerMessage(message) => each(message.payload()).map(|()| 0)?,
            NetlinkPayload::Error(error) => error.code,
            NetlinkPayload::Done(done) => done.code.unwrap_or_default(),
            _ => 0,
        };
        if code < 0 {
            return Err(io::Error::from_raw_os_error(-code));
        }
    }
    Ok(())
}

/// The attributes in some bytes; none if one of them is malformed.
pub(crate) fn attributes(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    NlasIterator::new(bytes).into_iter().flatten()
}

/// The value of the first attribute of a kind.
pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    let found = attributes(bytes).find(|attribute| attribute.kind_bare() == kind)?;
    Some(found.value())
}

/// The field of `N` bytes at an offset in one of the kernel's structures.
pub(crate) fn bytes<const N: usize>(all: &[u8], at: usize) -> Option<[u8; N]> {
    all.get(at..)?.first_chunk().copied()
}
