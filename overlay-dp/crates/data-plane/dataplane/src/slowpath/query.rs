//! DNS at a gateway: UDP datagrams to its port 53, and all TCP segments, are passed to the caller,
//! who sends the replies later.

use core::time::Duration;

use overlay_common::counters::DropReason;
use overlay_common::wire::{PROTO_TCP, PROTO_UDP, be16};

use super::Output;
use super::emit::Sink;
use super::limit::Limiter;
use super::message::{self, HEAD_LEN, Head, IpPair, Link, TCP_LEN};
use super::port::FromPort;
use crate::tables::Tables;

/// UDP port of DNS.
pub(super) const PORT: u16 = 53;

/// The sender of a DNS query and the gateway address it was sent to, for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DnsClient {
    link: Link,
    mtu: u32,
    /// From the gateway to the container.
    ends: IpPair,
    /// The UDP port. It is 0 for TCP, whose segments have their ports in them.
    port: u16,
}

impl DnsClient {
    /// The port that the query came in on.
    pub fn ifindex(&self) -> u32 {
        self.link.ifindex
    }

    /// The largest UDP payload that fits the container's MTU, in bytes.
    pub fn max_payload(&self) -> u16 {
        let headers = self.ends.header_len() + HEAD_LEN;
        u16::try_from((self.mtu as usize).saturating_sub(headers)).unwrap_or(u16::MAX)
    }

    /// Sends the reply. Drops it if the port is gone by now, or is another container's.
    pub fn answer(&self, tables: &Tables, payload: &[u8], out: &mut impl Output) {
        let Ok(len) = u16::try_from(HEAD_LEN + payload.len()) else {
            return out.drop(DropReason::PuntTooBig);
        };
        let ([s0, s1], [d0, d1], [l0, l1]) = (
            PORT.to_be_bytes(),
            self.port.to_be_bytes(),
            len.to_be_bytes(),
        );
        let head = [s0, s1, d0, d1, l0, l1, 0, 0];
        self.send(PROTO_UDP, head, payload, &mut Sink { tables, out });
    }

    /// Like [`DnsClient::answer`], but for a TCP segment. Its checksum is computed here.
    pub fn send_segment(&self, tables: &Tables, segment: &[u8], out: &mut impl Output) {
        match segment.split_first_chunk() {
            Some((head, rest)) if segment.len() >= TCP_LEN => {
                self.send(PROTO_TCP, *head, rest, &mut Sink { tables, out });
            }
            _ => out.drop(DropReason::Truncated),
        }
    }

    fn new(from: &FromPort<'_>, ends: IpPair) -> DnsClient {
        DnsClient {
            link: from.link(),
            mtu: from.port.mtu,
            ends,
            port: 0,
        }
    }

    fn send(
        &self,
        protocol: u8,
        bytes: [u8; HEAD_LEN],
        body: &[u8],
        sink: &mut Sink<'_, impl Output>,
    ) {
        let port = sink.tables.port_entry(self.link.ifindex);
        if port.is_none_or(|port| (port.vni, port.mac) != (self.link.vni, self.link.dst)) {
            return sink.out.drop(DropReason::UnknownPort);
        }
        let head = Head {
            protocol,
            tos: 0,
            bytes,
        };
        message::send(self.link, self.ends, head, body, sink);
    }
}

/// Passes a datagram for a gateway's port 53 to the caller. `ends` are those of the reply.
pub(super) fn ask(
    from: &FromPort<'_>,
    ends: IpPair,
    datagram: &[u8],
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let (head, _) = datagram
        .split_first_chunk::<HEAD_LEN>()
        .ok_or(DropReason::Truncated)?;
    let [s0, s1, _, _, l0, l1, c0, c1] = *head;
    let len = usize::from(be16(l0, l1));
    let datagram = datagram.get(..len).ok_or(DropReason::Truncated)?;
    let payload = datagram.get(HEAD_LEN..).ok_or(DropReason::InnerHeader)?;
    // The checksum is optional over IPv4 (RFC 768), but not over IPv6 (RFC 8200 section 8.1).
    let has_none = matches!(ends, IpPair::V4(..)) && [c0, c1] == [0, 0];
    if !(has_none || ends.checksum(PROTO_UDP, datagram) == 0) || [s0, s1] == [0, 0] {
        return Err(DropReason::InnerHeader);
    }
    let client = DnsClient {
        port: be16(s0, s1),
        ..DnsClient::new(from, ends)
    };
    match limiter.query(from.ifindex, now) {
        true => sink.out.query(client, payload),
        false => sink.out.query_refused(),
    }
    Ok(())
}

/// Passes a TCP segment for a gateway to the caller. `ends` are those of the reply.
pub(super) fn segment(
    from: &FromPort<'_>,
    ends: IpPair,
    segment: &[u8],
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    if segment.len() < TCP_LEN {
        return Err(DropReason::Truncated);
    }
    if ends.checksum(PROTO_TCP, segment) != 0 {
        return Err(DropReason::InnerHeader);
    }
    match limiter.segment(from.ifindex, now) {
        true => sink.out.segment(DnsClient::new(from, ends), segment),
        false => sink.out.query_refused(),
    }
    Ok(())
}
