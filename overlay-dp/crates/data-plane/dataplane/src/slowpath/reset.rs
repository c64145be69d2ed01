//! Resets TCP connections whose container is gone. TCP takes an ICMP error for temporary.

use overlay_common::wire::{ETH_LEN, IPV6_LEN, Mac, PROTO_TCP};

use super::Output;
use super::emit::Sink;
use super::gateway;
use super::message::{self, HEAD_LEN, Head, IpPair, Link, TCP_LEN};
use super::port::FromPort;

/// The offsets of the header's length and of its flags.
const DATA_OFFSET: usize = 12;
const FLAGS: usize = 13;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// The length of the longest frame with a reset.
pub(super) const FRAME_LEN: usize = ETH_LEN + IPV6_LEN + TCP_LEN;

/// If `frame` has a SYN, writes the reset that refuses it (RFC 9293 section 3.10.7.1). `macs` are the
/// reset's destination and source.
pub(super) fn refusal<'r>(
    frame: &[u8],
    macs: (Mac, Mac),
    room: &'r mut [u8; FRAME_LEN],
) -> Option<&'r [u8]> {
    let (ends, segment) = gateway::tcp_segment(frame)?;
    let header: &[u8; TCP_LEN] = segment.first_chunk()?;
    if header[FLAGS] & (SYN | RST | ACK) != SYN {
        return None;
    }
    let data = segment.get(usize::from(header[DATA_OFFSET] >> 4) * 4..)?;
    let [s0, s1, d0, d1, q0, q1, q2, q3, ..] = *header;
    let next = u32::from_be_bytes([q0, q1, q2, q3]).wrapping_add(data.len() as u32 + 1);
    let head = Head {
        protocol: PROTO_TCP,
        tos: 0,
        bytes: [d0, d1, s0, s1, 0, 0, 0, 0],
    };
    let mut reset = [0; TCP_LEN];
    reset[HEAD_LEN..DATA_OFFSET].copy_from_slice(&next.to_be_bytes());
    (reset[DATA_OFFSET], reset[FLAGS]) = ((TCP_LEN as u8 / 4) << 4, RST | ACK);
    let body = &reset[HEAD_LEN..];
    let frame = &mut room[..ends.frame_len(body)];
    message::write(frame, macs, ends, head, body);
    Some(frame)
}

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
