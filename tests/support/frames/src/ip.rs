//! IPv4 and IPv6 packets.

use std::net::IpAddr;

use etherparse::{Ethernet2Header, IpNumber, Ipv4Header, Ipv6Header};

use crate::ETH_IPV6;

/// An IPv4 address.
pub type Ip4 = [u8; 4];
/// An IPv6 address.
pub type Ip6 = [u8; 16];

/// The protocol number of ICMP.
pub const ICMP: u8 = IpNumber::ICMP.0;
/// The protocol number of ICMPv6.
pub const ICMP6: u8 = IpNumber::IPV6_ICMP.0;
/// The protocol number of TCP.
pub const TCP: u8 = IpNumber::TCP.0;
/// The protocol number of UDP.
pub const UDP: u8 = IpNumber::UDP.0;

/// The fields of an IP header that tests change. IPv6 uses only `tos` and `ttl`.
#[derive(Clone, Copy, Debug)]
pub struct Ip {
    /// DSCP and ECN.
    pub tos: u8,
    /// Time to live, or hop limit.
    pub ttl: u8,
    /// Identification.
    pub id: u16,
    /// The flag "don't fragment".
    pub df: bool,
    /// Fragment offset, in units of eight bytes.
    pub offset: u16,
    /// The flag "more fragments".
    pub more: bool,
    /// Options, in whole words.
    pub options: &'static [u8],
}

impl Default for Ip {
    /// A packet that may be fragmented.
    fn default() -> Ip {
        Ip {
            id: 7,
            df: false,
            ..Ip::ATOMIC
        }
    }
}

impl Ip {
    /// A packet that must not be fragmented, and so needs no identification (RFC 6864 section 4).
    pub const ATOMIC: Ip = Ip {
        tos: 0,
        ttl: 64,
        id: 0,
        df: true,
        offset: 0,
        more: false,
        options: &[],
    };

    /// A packet of the addresses' family.
    pub fn packet(&self, src: IpAddr, dst: IpAddr, protocol: u8, payload: &[u8]) -> Vec<u8> {
        match (src, dst) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => {
                ipv4_with(src.octets(), dst.octets(), protocol, payload, |header| {
                    header.dscp = (self.tos >> 2).try_into().expect("6 bits");
                    header.ecn = (self.tos & 3).try_into().expect("2 bits");
                    header.time_to_live = self.ttl;
                    header.identification = self.id;
                    header.dont_fragment = self.df;
                    header.more_fragments = self.more;
                    header.fragment_offset = self.offset.try_into().expect("13 bits");
                    header.options = self.options.try_into().expect("whole words");
                })
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                let (src, dst) = (src.octets(), dst.octets());
                ipv6(src, dst, self.tos, protocol, self.ttl, payload)
            }
            _ => panic!("addresses of two families"),
        }
    }
}

/// An IPv4 packet that must not be fragmented.
pub fn ipv4(src: Ip4, dst: Ip4, tos: u8, protocol: u8, payload: &[u8]) -> Vec<u8> {
    Ip { tos, ..Ip::ATOMIC }.packet(src.into(), dst.into(), protocol, payload)
}

/// Same as [`ipv4`], but `change` modifies the header before its length and checksum are set.
pub fn ipv4_with(
    src: Ip4,
    dst: Ip4,
    protocol: u8,
    payload: &[u8],
    change: impl FnOnce(&mut Ipv4Header),
) -> Vec<u8> {
    let mut header = Ipv4Header::new(0, 64, IpNumber(protocol), src, dst).expect("no payload yet");
    header.dont_fragment = true;
    change(&mut header);
    header
        .set_payload_len(payload.len())
        .expect("64 KiB at most");
    header.header_checksum = header.calc_header_checksum();
    [&header.to_bytes()[..], payload].concat()
}

/// An IPv6 packet. Extension headers are part of `payload`.
pub fn ipv6(src: Ip6, dst: Ip6, class: u8, next: u8, hops: u8, payload: &[u8]) -> Vec<u8> {
    let header = Ipv6Header {
        traffic_class: class,
        payload_length: payload.len().try_into().expect("64 KiB at most"),
        next_header: IpNumber(next),
        hop_limit: hops,
        source: src,
        destination: dst,
        ..Ipv6Header::default()
    };
    [&header.to_bytes()[..], payload].concat()
}

/// Sets an IPv4 packet's flags and fragment offset to `field`, as they are on the wire.
pub fn fragment(mut packet: Vec<u8>, field: u16) -> Vec<u8> {
    packet[6..8].copy_from_slice(&field.to_be_bytes());
    fix_ipv4_checksum(&mut packet);
    packet
}

/// Corrects the header checksum of a changed IPv4 packet.
pub fn fix_ipv4_checksum(packet: &mut [u8]) {
    let (header, _) = Ipv4Header::from_slice(packet).expect("an IPv4 header");
    packet[10..12].copy_from_slice(&header.calc_header_checksum().to_be_bytes());
}

/// The ECN field of a frame's IP packet.
pub fn ecn(frame: &[u8]) -> u8 {
    frame[Ethernet2Header::LEN + 1] >> ecn_shift(frame) & 3
}

/// Returns the frame with this ECN field.
pub fn with_ecn(frame: &[u8], ecn: u8) -> Vec<u8> {
    let shift = ecn_shift(frame);
    let mut changed = frame.to_vec();
    let packet = &mut changed[Ethernet2Header::LEN..];
    packet[1] = packet[1] & !(3 << shift) | ecn << shift;
    if !is_ipv6(frame) {
        fix_ipv4_checksum(packet);
    }
    changed
}

/// The position of the ECN field in the second byte of the IP header.
fn ecn_shift(frame: &[u8]) -> u8 {
    if is_ipv6(frame) { 4 } else { 0 }
}

fn is_ipv6(frame: &[u8]) -> bool {
    frame[12..14] == ETH_IPV6.to_be_bytes()
}
