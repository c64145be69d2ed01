//! A network's gateway. It doesn't route. It answers echo requests to its addresses, one per
//! address family, passes on TCP segments and DNS queries, answers other UDP datagrams with port
//! unreachable, and drops everything else.

use core::time::Duration;

use overlay_common::checksum::fold;
use overlay_common::counters::DropReason;
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_LEN, IPV6_LEN, Ip16, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP,
    be16, ip16,
};
use overlay_core::model::MacAddr;

use super::Output;
use super::emit::{Sink, sum};
use super::limit::Limiter;
use super::message::{HEAD_LEN, IpPair, PROTO_ICMP};
use super::port::FromPort;
use super::{icmp, query, reset};

/// A packet to the gateway's MAC, with source and destination swapped for the reply.
struct ToGateway<'a> {
    ends: IpPair,
    tos: u8,
    protocol: u8,
    message: &'a [u8],
}

/// Answers a frame to a MAC that is not in the FDB, if it is the gateway's or an ended task's.
pub(super) fn answer(
    from: &FromPort<'_>,
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let not_ours = DropReason::UnknownDestination;
    if from.dst != from.network.gateway_mac().0 {
        return answer_for_ended(from, limiter, now, sink).ok_or(not_ours);
    }
    let packet = from.inner.get(ETH_LEN..).unwrap_or_default();
    let to = parse(from.ethertype, packet)?;
    if !from.network.gateways().any(|ip| ip == to.ends.source()) {
        return Err(not_ours);
    }
    let is_dns = to.message.get(2..4) == Some(&query::PORT.to_be_bytes());
    match (to.protocol, to.ends) {
        (PROTO_ICMP | PROTO_ICMPV6, _) => ping(from, &to, sink),
        (PROTO_UDP, ends) if is_dns => {
            // Drop queries that can't be answered, such as those without a source address.
            may_be_told(ends, packet).ok_or(not_ours)?;
            query::ask(from, ends, to.message, limiter, now, sink)
        }
        (PROTO_TCP, ends) => {
            may_be_told(ends, packet).ok_or(not_ours)?;
            query::segment(from, ends, to.message, limiter, now, sink)
        }
        (PROTO_UDP, _) => port_unreachable(from, &to, packet, limiter, now, sink),
        _ => Err(not_ours),
    }
}

/// Answers a frame to a service's MAC that can't go to a backend: a ping gets a reply, an attempt to
/// connect gets port unreachable, and an open TCP connection gets a reset.
pub(super) fn answer_for_service(
    from: &FromPort<'_>,
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let packet = from.inner.get(ETH_LEN..).unwrap_or_default();
    if is_fragment(from.ethertype, packet) {
        sink.out.fragment_to_service();
        return Ok(());
    }
    let to = parse(from.ethertype, packet)?;
    let asked = ip16(to.ends.source());
    let mut vips = from.tables.vips(from.port.vni, MacAddr(from.dst));
    // The gateway stands for the published ports of services without a VIP.
    if !vips.any(|vip| *vip == asked) && from.dst != from.network.gateway_mac().0 {
        return Err(DropReason::UnknownDestination);
    }
    match to.protocol {
        PROTO_ICMP | PROTO_ICMPV6 => ping(from, &to, sink),
        PROTO_TCP if let Some(header) = reset::header_of_open(to.message) => {
            if !limiter.segment(from.ifindex, now) {
                return Err(DropReason::UnknownDestination);
            }
            reset::send(from, to.ends, header, sink);
            Ok(())
        }
        // The agent is still writing the slots. The client's retransmission will find them.
        PROTO_TCP | PROTO_UDP if from.tables.has_slots(from.port.vni, asked) => {
            Err(DropReason::UnknownDestination)
        }
        PROTO_TCP | PROTO_UDP => port_unreachable(from, &to, packet, limiter, now, sink),
        _ => Err(DropReason::UnknownDestination),
    }
}

/// Refuses a connection to the address of a task or VIP that is gone. An open one is only reset if the task was
/// lost with its host: an endpoint is also gone for a moment when it is renamed.
fn answer_for_ended(
    from: &FromPort<'_>,
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Option<()> {
    let (packet, vni) = (from.inner.get(ETH_LEN..)?, from.port.vni);
    let to = parse(from.ethertype, packet).ok()?;
    let former = from.tables.former_owner(vni, &ip16(to.ends.source()));
    let former = former.filter(|former| former.mac == from.dst)?;
    if to.protocol == PROTO_UDP {
        return port_unreachable(from, &to, packet, limiter, now, sink).ok();
    } else if to.protocol != PROTO_TCP || !limiter.segment(from.ifindex, now) {
        return None;
    }
    let mut room = [0; reset::FRAME_LEN];
    match reset::refusal(from.inner, (from.port.mac, from.dst), &mut room) {
        Some(refusal) => sink.send_to_port(from.ifindex, vni, refusal, None),
        None if former.is_lost => {
            reset::send(from, to.ends, reset::header_of_open(to.message)?, sink)
        }
        None => return None,
    }
    Some(())
}

fn is_fragment(ethertype: u16, packet: &[u8]) -> bool {
    const FRAGMENT_HEADER: u8 = 44;
    match (ethertype, packet) {
        (ETH_P_IP, [_, _, _, _, _, _, a, b, ..]) => be16(*a, *b) & 0x3fff != 0,
        (ETH_P_IPV6, [_, _, _, _, _, _, next, ..]) => *next == FRAGMENT_HEADER,
        _ => false,
    }
}

fn ping(
    from: &FromPort<'_>,
    to: &ToGateway<'_>,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    match (to.protocol, to.ends) {
        (PROTO_ICMP, IpPair::V4(..)) => echo(from, to, 8, 0, sink),
        (PROTO_ICMPV6, IpPair::V6(..)) => echo(from, to, 128, 129, sink),
        _ => Err(DropReason::UnknownDestination),
    }
}

fn port_unreachable(
    from: &FromPort<'_>,
    to: &ToGateway<'_>,
    packet: &[u8],
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let [kind, code] = may_be_told(to.ends, packet).ok_or(DropReason::UnknownDestination)?;
    if !limiter.error(from.ifindex, now) {
        return Err(DropReason::UnknownDestination);
    }
    icmp::send_error(from, to.ends, [kind, code, 0, 0, 0, 0, 0, 0], sink);
    Ok(())
}

/// Type and code of "port unreachable", if the packet's sender may get an error.
fn may_be_told(ends: IpPair, packet: &[u8]) -> Option<[u8; 2]> {
    match ends {
        IpPair::V4(..) => icmp::v4_error_to(packet).map(|_| [3, 3]),
        IpPair::V6(..) => icmp::v6_error_to(packet).map(|_| [1, 4]),
    }
}

fn echo(
    from: &FromPort<'_>,
    to: &ToGateway<'_>,
    request: u8,
    reply: u8,
    sink: &mut Sink<'_, impl Output>,
) -> Result<(), DropReason> {
    let split = to.message.split_first_chunk::<HEAD_LEN>();
    let (head, body) = split.ok_or(DropReason::Truncated)?;
    if to.ends.checksum(to.protocol, to.message) != 0 {
        return Err(DropReason::InnerHeader);
    }
    if head[0] != request || head[1] != 0 {
        return Err(DropReason::UnknownDestination);
    }
    let head = [reply, 0, 0, 0, head[4], head[5], head[6], head[7]];
    icmp::send(from, to.ends, to.tos, head, body, sink);
    Ok(())
}

/// The addresses for a reply to a frame, and its TCP segment, if it has a whole one.
pub(super) fn tcp_segment(frame: &[u8]) -> Option<(IpPair, &[u8])> {
    let (eth, packet) = frame.split_first_chunk::<ETH_LEN>()?;
    let to = parse(be16(eth[12], eth[13]), packet).ok()?;
    (to.protocol == PROTO_TCP).then_some((to.ends, to.message))
}

fn parse(ethertype: u16, packet: &[u8]) -> Result<ToGateway<'_>, DropReason> {
    match ethertype {
        ETH_P_IP => v4(packet),
        ETH_P_IPV6 => v6(packet),
        _ => Err(DropReason::UnknownDestination),
    }
}

fn v4(packet: &[u8]) -> Result<ToGateway<'_>, DropReason> {
    let (ip, _) = packet
        .split_first_chunk::<IPV4_LEN>()
        .ok_or(DropReason::Truncated)?;
    let header_len = usize::from(ip[0] & 0x0f) * 4;
    let total_len = usize::from(be16(ip[2], ip[3]));
    let header = packet.get(..header_len).ok_or(DropReason::Truncated)?;
    if header_len < IPV4_LEN || fold(sum(header)) != 0xffff || total_len < header_len {
        return Err(DropReason::InnerHeader);
    }
    let message = packet.get(header_len..total_len);
    // Fragments would have to be reassembled first.
    let fragment = be16(ip[6], ip[7]) & 0x3fff != 0;
    let [.., s0, s1, s2, s3, d0, d1, d2, d3] = *ip;
    if fragment {
        return Err(DropReason::UnknownDestination);
    }
    Ok(ToGateway {
        ends: IpPair::V4([d0, d1, d2, d3], [s0, s1, s2, s3]),
        tos: ip[1],
        protocol: ip[9],
        message: message.ok_or(DropReason::Truncated)?,
    })
}

fn v6(packet: &[u8]) -> Result<ToGateway<'_>, DropReason> {
    let split = packet.split_first_chunk::<IPV6_LEN>();
    let (ip, rest) = split.ok_or(DropReason::Truncated)?;
    let len = usize::from(be16(ip[4], ip[5]));
    let (src, dst) = ip[8..].split_at(16);
    let dst: Ip16 = *dst.first_chunk().ok_or(DropReason::Truncated)?;
    Ok(ToGateway {
        ends: IpPair::V6(dst, *src.first_chunk().ok_or(DropReason::Truncated)?),
        tos: (ip[0] << 4) | (ip[1] >> 4),
        protocol: ip[6],
        message: rest.get(..len).ok_or(DropReason::Truncated)?,
    })
}
