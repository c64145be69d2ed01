//! Resets TCP connections whose container is gone. TCP takes an ICMP error for temporary.

use overlay_common::conntrack::tcp::{ACK, RST, SYN};
use overlay_common::wire::{ETH_LEN, IPV6_LEN, Mac, PROTO_TCP};

use super::Output;
use super::emit::{FOR_TASK, Sink};
use super::gateway;
use super::message::{self, HEAD_LEN, Head, IpPair, TCP_LEN};
use super::port::FromPort;

/// The offsets of the header's length and of its flags.
const DATA_OFFSET: usize = 12;
const FLAGS: usize = 13;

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
    let (head, body) = answer([s0, s1, d0, d1], RST | ACK, (0, next));
    let frame = &mut room[..ends.frame_len(&body)];
    message::write(frame, macs, ends, head, &body);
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
    let sequence = u32::from_be_bytes([a0, a1, a2, a3]);
    let (head, body) = answer([s0, s1, d0, d1], RST, (sequence, 0));
    sink.write_marked(
        FOR_TASK,
        from.ifindex,
        from.port.vni,
        ends.frame_len(&body),
        |frame| {
            message::write(frame, (from.port.mac, from.dst), ends, head, &body);
        },
    );
}

/// The header of a segment that answers one with these ports: its head, and the rest.
pub(super) fn answer(
    [s0, s1, d0, d1]: [u8; 4],
    flags: u8,
    (sequence, acknowledged): (u32, u32),
) -> (Head, [u8; TCP_LEN - HEAD_LEN]) {
    let [q0, q1, q2, q3] = sequence.to_be_bytes();
    let [a0, a1, a2, a3] = acknowledged.to_be_bytes();
    let head = Head {
        protocol: PROTO_TCP,
        tos: 0,
        bytes: [d0, d1, s0, s1, q0, q1, q2, q3],
    };
    let data_offset = (TCP_LEN as u8 / 4) << 4;
    (head, [a0, a1, a2, a3, data_offset, flags, 0, 0, 0, 0, 0, 0])
}
