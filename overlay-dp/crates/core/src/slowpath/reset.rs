//! Resets TCP connections through a VIP whose task is gone. TCP takes an ICMP error for temporary.

use overlay_common::wire::PROTO_TCP;

use super::Output;
use super::emit::Sink;
use super::message::{self, HEAD_LEN, Head, IpPair, Link, TCP_LEN};
use super::port::FromPort;

/// The offsets of the header's length and of its flags.
const DATA_OFFSET: usize = 12;
const FLAGS: usize = 13;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// The header of a segment, if that belongs to an open connection.
pub(super) fn header_of_open(segment: &[u8]) -> Option<&[u8; TCP_LEN]> {
    segment
        .first_chunk()
        .filter(|header| header[FLAGS] & (SYN | RST | ACK) == ACK)
}

/// Answers such a segment with a reset, whose sequence number is the one that the segment acknowledges
/// (RFC 9293 section 3.10.7.1).
pub(super) fn send(
    from: &FromPort<'_>,
    ends: IpPair,
    header: &[u8; TCP_LEN],
    sink: &mut Sink<'_, impl Output>,
) {
    let [s0, s1, d0, d1, _, _, _, _, a0, a1, a2, a3, ..] = *header;
    let head = Head {
        protocol: PROTO_TCP,
        tos: 0,
        bytes: [d0, d1, s0, s1, a0, a1, a2, a3],
    };
    let mut reset = [0; TCP_LEN];
    (reset[DATA_OFFSET], reset[FLAGS]) = ((TCP_LEN as u8 / 4) << 4, RST);
    // The client's policies admit a reset from the VIP's MAC.
    let link = Link {
        src: from.dst,
        ..from.link()
    };
    message::send(link, ends, head, &reset[HEAD_LEN..], sink);
}
