//! What IP packets carry: UDP, TCP, ICMP, IGMP and VXLAN.

use std::net::IpAddr;

use etherparse::checksum::Sum16BitWords;
use etherparse::{Icmpv4Header, Icmpv4Type, Icmpv6Type, TcpHeader, UdpHeader};

use crate::{ICMP6, Ip6, Mac, ipv6};

/// The UDP port of VXLAN.
pub const VXLAN_PORT: u16 = 4789;

/// A UDP datagram without a checksum.
pub fn udp(src_port: u16, dst_port: u16, payload: &[u8]) -> Vec<u8> {
    let header = udp_header((src_port, dst_port), payload);
    [&header.to_bytes()[..], payload].concat()
}

/// A UDP datagram with the checksum for these addresses.
pub fn udp_with_checksum(src: IpAddr, dst: IpAddr, ports: (u16, u16), payload: &[u8]) -> Vec<u8> {
    let mut header = udp_header(ports, payload);
    header.checksum = match (src, dst) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            header.calc_checksum_ipv4_raw(src.octets(), dst.octets(), payload)
        }
        (IpAddr::V6(src), IpAddr::V6(dst)) => {
            header.calc_checksum_ipv6_raw(src.octets(), dst.octets(), payload)
        }
        _ => panic!("addresses of two families"),
    }
    .expect("64 KiB at most");
    [&header.to_bytes()[..], payload].concat()
}

/// A TCP segment without flags and without a checksum.
pub fn tcp(src_port: u16, dst_port: u16, payload: &[u8]) -> Vec<u8> {
    [&tcp_header((src_port, dst_port)).to_bytes()[..], payload].concat()
}

/// A TCP segment without flags, with the checksum for these addresses.
pub fn tcp_with_checksum(src: IpAddr, dst: IpAddr, ports: (u16, u16), payload: &[u8]) -> Vec<u8> {
    let mut header = tcp_header(ports);
    header.checksum = match (src, dst) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => {
            header.calc_checksum_ipv4_raw(src.octets(), dst.octets(), payload)
        }
        (IpAddr::V6(src), IpAddr::V6(dst)) => {
            header.calc_checksum_ipv6_raw(src.octets(), dst.octets(), payload)
        }
        _ => panic!("addresses of two families"),
    }
    .expect("64 KiB at most");
    [&header.to_bytes()[..], payload].concat()
}

/// An ICMP message with its checksum.
pub fn icmp4(kind: Icmpv4Type, payload: &[u8]) -> Vec<u8> {
    let header = Icmpv4Header::with_checksum(kind, payload);
    [&header.to_bytes()[..], payload].concat()
}

/// An ICMPv6 message with its checksum.
pub fn icmp6(src: Ip6, dst: Ip6, kind: Icmpv6Type, payload: &[u8]) -> Vec<u8> {
    let header = kind.to_header(src, dst, payload).expect("4 GiB at most");
    [&header.to_bytes()[..], payload].concat()
}

/// The correct checksum of an ICMPv6 message, whatever its checksum field contains.
pub fn icmp6_checksum(src: Ip6, dst: Ip6, message: &[u8]) -> u16 {
    let len = u32::try_from(message.len()).expect("4 GiB at most");
    let pseudo_header = Sum16BitWords::new()
        .add_16bytes(src)
        .add_16bytes(dst)
        .add_4bytes(len.to_be_bytes())
        .add_2bytes([0, ICMP6]);
    checksum(pseudo_header, message)
}

/// Returns an ICMPv6 message, such as one of MLD, with the correct checksum.
pub fn with_icmp6_checksum(src: Ip6, dst: Ip6, message: &[u8]) -> Vec<u8> {
    with_checksum(message, icmp6_checksum(src, dst, message))
}

/// Returns an IGMP message with the correct checksum.
pub fn with_igmp_checksum(message: &[u8]) -> Vec<u8> {
    with_checksum(message, checksum(Sum16BitWords::new(), message))
}

/// An IPv6 packet with a neighbour solicitation (135) or advertisement (136). The message has a
/// link-layer address option of the type `option`.
pub fn nd(kind: u8, src: Ip6, dst: Ip6, target: Ip6, option: u8, mac: Mac) -> Vec<u8> {
    let header = [kind, 0, 0, 0, 0, 0, 0, 0];
    let message = [&header[..], &target, &[option, 1], &mac].concat();
    let message = with_icmp6_checksum(src, dst, &message);
    ipv6(src, dst, 0, ICMP6, 255, &message)
}

/// The UDP payload of a VXLAN packet: the header (RFC 7348 section 5) and the inner frame.
pub fn vxlan_payload(vni: u32, inner: &[u8]) -> Vec<u8> {
    [&[8, 0, 0, 0], &(vni << 8).to_be_bytes(), inner].concat()
}

fn udp_header((src, dst): (u16, u16), payload: &[u8]) -> UdpHeader {
    UdpHeader::without_ipv4_checksum(src, dst, payload.len()).expect("64 KiB at most")
}

fn tcp_header((src, dst): (u16, u16)) -> TcpHeader {
    TcpHeader::new(src, dst, 1, 65_000)
}

/// ICMP and IGMP have their checksum in the third and fourth byte.
fn checksum(start: Sum16BitWords, message: &[u8]) -> u16 {
    let sum = start.add_slice(&message[..2]).add_slice(&message[4..]);
    sum.ones_complement().to_be()
}

fn with_checksum(message: &[u8], checksum: u16) -> Vec<u8> {
    [&message[..2], &checksum.to_be_bytes(), &message[4..]].concat()
}
