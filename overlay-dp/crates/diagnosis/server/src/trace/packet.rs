//! Builds the packets to trace.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, bail};
use etherparse::{
    ArpHardwareId, ArpOperation, ArpPacket, EtherType, Icmpv6Type, LaxNetSlice, LaxSlicedPacket,
    PacketBuilder, TransportSlice,
};
use overlay_api::trace::Protocol;
use overlay_common::redispatch::TRACED_SEQUENCE;
use overlay_core::model::MacAddr;

/// An ephemeral port, as a program in a container would use.
const SOURCE_PORT: u16 = 40_000;
/// Linux's default TTL.
const TTL: u8 = 64;

/// Source and destination of a packet, with their MACs.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    pub src_mac: MacAddr,
    pub dst_mac: MacAddr,
    pub src: IpAddr,
    pub dst: IpAddr,
}

/// Says what kind of packet is traced.
pub fn describe(protocol: Protocol, port: u16) -> String {
    match protocol {
        Protocol::Icmp => "ICMP echo request".to_owned(),
        Protocol::Tcp => format!("TCP SYN to port {port}"),
        Protocol::Udp => format!("UDP to port {port}"),
    }
}

/// Builds a frame whose IP packet has `size` bytes; by default a small one.
pub fn build(ends: &Ends, protocol: Protocol, port: u16, size: Option<u16>) -> Result<Vec<u8>> {
    let eth = PacketBuilder::ethernet2(ends.src_mac.0, ends.dst_mac.0);
    let (ip, headers) = match (ends.src, ends.dst) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => (eth.ipv4(src.octets(), dst.octets(), TTL), 20),
        (IpAddr::V6(src), IpAddr::V6(dst)) => (eth.ipv6(src.octets(), dst.octets(), TTL), 40),
        _ => bail!("{} and {} are of different families", ends.src, ends.dst),
    };
    let headers = headers + if protocol == Protocol::Tcp { 20 } else { 8 };
    let payload = match size {
        Some(size) if usize::from(size) < headers => {
            bail!("--size {size} is too small for the headers: use at least {headers}")
        }
        Some(size) => usize::from(size) - headers,
        None => 32,
    };
    let payload = vec![0x2a; payload];
    let mut frame = Vec::new();
    match protocol {
        Protocol::Tcp => {
            let tcp = ip.tcp(SOURCE_PORT, port, TRACED_SEQUENCE, 64_240).syn();
            tcp.write(&mut frame, &payload)?;
        }
        Protocol::Udp => ip.udp(SOURCE_PORT, port).write(&mut frame, &payload)?,
        Protocol::Icmp => match ends.src {
            IpAddr::V4(_) => ip.icmpv4_echo_request(1, 1).write(&mut frame, &payload)?,
            IpAddr::V6(_) => ip.icmpv6_echo_request(1, 1).write(&mut frame, &payload)?,
        },
    }
    Ok(frame)
}

/// The destination of a frame that a program sends and, if that is VXLAN, of the inner frame.
pub fn destinations(frame: &[u8]) -> Option<(IpAddr, Option<IpAddr>)> {
    let outer = LaxSlicedPacket::from_ethernet(frame).ok()?;
    let inside = match &outer.transport {
        Some(TransportSlice::Udp(udp)) => udp.payload().get(8..),
        _ => None,
    };
    let inner = inside.and_then(|frame| LaxSlicedPacket::from_ethernet(frame).ok());
    Some((destination(&outer)?, inner.as_ref().and_then(destination)))
}

fn destination(packet: &LaxSlicedPacket<'_>) -> Option<IpAddr> {
    match &packet.net {
        Some(LaxNetSlice::Ipv4(ip)) => Some(ip.header().destination_addr().into()),
        Some(LaxNetSlice::Ipv6(ip)) => Some(ip.header().destination_addr().into()),
        _ => None,
    }
}

/// Builds an ARP request or neighbour solicitation for the MAC of `dst`.
pub fn question(src_mac: MacAddr, src: IpAddr, dst: IpAddr) -> Result<Vec<u8>> {
    let mut frame = Vec::new();
    match (src, dst) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => arp(&mut frame, src_mac, src, dst)?,
        (IpAddr::V6(src), IpAddr::V6(dst)) => solicitation(&mut frame, src_mac, src, dst)?,
        _ => bail!("{src} and {dst} are of different families"),
    }
    Ok(frame)
}

fn arp(frame: &mut Vec<u8>, mac: MacAddr, src: Ipv4Addr, dst: Ipv4Addr) -> Result<()> {
    let packet = ArpPacket::new(
        ArpHardwareId::ETHERNET,
        EtherType::IPV4,
        ArpOperation::REQUEST,
        &mac.0,
        &src.octets(),
        &[0; 6],
        &dst.octets(),
    )?;
    PacketBuilder::ethernet2(mac.0, [0xff; 6])
        .arp(packet)
        .write(frame)?;
    Ok(())
}

fn solicitation(frame: &mut Vec<u8>, mac: MacAddr, src: Ipv6Addr, dst: Ipv6Addr) -> Result<()> {
    let [.., a, b, c] = dst.octets();
    let group = Ipv6Addr::new(
        0xff02,
        0,
        0,
        0,
        0,
        1,
        0xff00 | u16::from(a),
        u16::from_be_bytes([b, c]),
    );
    // The target, then the source link-layer address option (RFC 4861 section 4.3).
    let mut payload = dst.octets().to_vec();
    payload.extend([1, 1]);
    payload.extend(mac.0);
    PacketBuilder::ethernet2(mac.0, [0x33, 0x33, 0xff, a, b, c])
        .ipv6(src.octets(), group.octets(), 255)
        .icmpv6(Icmpv6Type::NeighborSolicitation)
        .write(frame, &payload)?;
    Ok(())
}
