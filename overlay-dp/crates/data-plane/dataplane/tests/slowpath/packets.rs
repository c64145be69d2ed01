//! Inner frames between the rig's containers, and parsers for the replies.

use etherparse::{
    ArpOperation, Icmpv4Type, Icmpv6Type, IpFragOffset, IpNumber, Ipv4Header, LaxNetSlice,
    LaxSlicedPacket, NetSlice, SlicedPacket, TransportSlice,
};
use overlay_common::wire::Mac;
pub use overlay_frames::{BROADCAST, group_mac, icmp4, icmp6};
use overlay_frames::{
    ETH_ARP, ETH_IPV4, ETH_IPV6, Ends, eth, ipv4_with, ipv6, with_icmp6_checksum,
    with_igmp_checksum,
};

use super::rig::mac;

pub fn v4(last: u8) -> [u8; 4] {
    [10, 0, 0, last]
}

/// The link-local address of `mac(last)`.
pub fn v6(last: u8) -> [u8; 16] {
    [
        0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0x42, 0x0a, 0xff, 0xfe, 0, 0, last,
    ]
}

/// An Ethernet frame with any type and payload.
pub fn raw(src: Mac, dst: Mac, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    eth(dst, src, ethertype, payload)
}

/// An IPv4 packet from 10.0.0.`src`. `change` may modify its header.
pub fn ip4(
    (src, dst_mac, dst): (u8, Mac, [u8; 4]),
    protocol: IpNumber,
    payload: &[u8],
    change: impl FnOnce(&mut Ipv4Header),
) -> Vec<u8> {
    let packet = ipv4_with(v4(src), dst, protocol.0, payload, change);
    eth(dst_mac, mac(src), ETH_IPV4, &packet)
}

pub fn udp4(src: u8, dst_mac: Mac, dst: [u8; 4], len: usize) -> Vec<u8> {
    Ends::new((mac(src), v4(src)), (dst_mac, dst)).udp_frame((4000, 5000), &vec![7; len])
}

/// A UDP datagram to the gateway's port 53.
pub fn dns4(src: u8, payload: &[u8]) -> Vec<u8> {
    Ends::new((mac(src), v4(src)), (mac(1), v4(1))).udp_frame((4000, 53), payload)
}

/// A UDP datagram between link-local addresses.
pub fn udp6(src: u8, dst_mac: Mac, dst: [u8; 16], len: usize) -> Vec<u8> {
    Ends::new((mac(src), v6(src)), (dst_mac, dst)).udp_frame((4000, 5000), &vec![7; len])
}

/// An IPv6 packet from `src`, with any payload after the fixed header.
pub fn ip6(
    (src, dst_mac, dst): ([u8; 16], Mac, [u8; 16]),
    hops: u8,
    next: u8,
    payload: &[u8],
) -> Vec<u8> {
    eth(
        dst_mac,
        mac(11),
        ETH_IPV6,
        &ipv6(src, dst, 0, next, hops, payload),
    )
}

pub fn arp(operation: ArpOperation, src: u8, sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
    let packet = overlay_frames::arp(operation.0, mac(src), sender, [0; 6], target);
    eth(BROADCAST, mac(src), ETH_ARP, &packet)
}

pub fn solicited_node(target: [u8; 16]) -> ([u8; 16], Mac) {
    let [a, b, c] = [target[13], target[14], target[15]];
    let ip = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];
    (ip, [0x33, 0x33, 0xff, a, b, c])
}

/// A neighbour solicitation by the container with `mac(11)`.
pub fn solicitation(src: [u8; 16], hops: u8, target: [u8; 16], options: &[u8]) -> Vec<u8> {
    let (dst, dst_mac) = solicited_node(target);
    let payload = [&target[..], options].concat();
    let message = icmp6(src, dst, Icmpv6Type::NeighborSolicitation, &payload);
    ip6((src, dst_mac, dst), hops, 58, &message)
}

pub fn source_option(last: u8) -> Vec<u8> {
    [&[1, 1][..], &mac(last)].concat()
}

/// The contents of an ICMP message in a frame, whose checksums are correct.
pub struct Icmp<T, A> {
    pub eth: (Mac, Mac),
    pub src: A,
    pub dst: A,
    pub kind: T,
    pub payload: Vec<u8>,
}

#[track_caller]
pub fn parse_icmp4(frame: &[u8]) -> Icmp<Icmpv4Type, [u8; 4]> {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(NetSlice::Ipv4(ip)) = packet.net else {
        panic!("no IPv4")
    };
    let header = ip.header().to_header();
    assert_eq!(header.header_checksum, header.calc_header_checksum());
    assert_eq!(usize::from(header.total_len) + 14, frame.len());
    let Some(TransportSlice::Icmpv4(icmp)) = packet.transport else {
        panic!("no ICMP")
    };
    let kind = icmp.header().icmp_type;
    assert_eq!(icmp.header().checksum, kind.calc_checksum(icmp.payload()));
    Icmp {
        eth: macs(frame),
        src: header.source,
        dst: header.destination,
        kind,
        payload: icmp.payload().to_vec(),
    }
}

#[track_caller]
pub fn parse_icmp6(frame: &[u8]) -> Icmp<Icmpv6Type, [u8; 16]> {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(NetSlice::Ipv6(ip)) = packet.net else {
        panic!("no IPv6")
    };
    let header = ip.header().to_header();
    assert_eq!(usize::from(header.payload_length) + 54, frame.len());
    let Some(TransportSlice::Icmpv6(icmp)) = packet.transport else {
        panic!("no ICMPv6")
    };
    assert!(icmp.is_checksum_valid(header.source, header.destination));
    Icmp {
        eth: macs(frame),
        src: header.source,
        dst: header.destination,
        kind: icmp.icmp_type(),
        payload: icmp.payload().to_vec(),
    }
}

fn macs(frame: &[u8]) -> (Mac, Mac) {
    (
        *frame.first_chunk().unwrap(),
        *frame[6..].first_chunk().unwrap(),
    )
}

/// The first fragment of a datagram, or a later one.
pub fn fragment(src: u8, dst_mac: Mac, dst: [u8; 4], offset: u16, payload: &[u8]) -> Vec<u8> {
    ip4((src, dst_mac, dst), IpNumber::UDP, payload, |header| {
        header.dont_fragment = false;
        header.more_fragments = true;
        header.fragment_offset = IpFragOffset::try_new(offset).unwrap();
    })
}

/// The TOS of an IPv4 frame. Checks its header checksum.
#[track_caller]
pub fn tos4(frame: &[u8]) -> u8 {
    let packet = LaxSlicedPacket::from_ethernet(frame).unwrap();
    let Some(LaxNetSlice::Ipv4(ip)) = packet.net else {
        panic!("no IPv4")
    };
    let header = ip.header().to_header();
    assert_eq!(header.header_checksum, header.calc_header_checksum());
    frame[15]
}

/// An IGMP message with its checksum.
pub fn igmp(src: u8, dst: [u8; 4], message: &[u8]) -> Vec<u8> {
    let message = with_igmp_checksum(message);
    let to = (src, group_mac(dst.into()), dst);
    ip4(to, IpNumber::IGMP, &message, |header| {
        header.time_to_live = 1;
    })
}

/// A packet with an MLD message after a router alert, with its checksum.
pub fn mld(src: u8, from: [u8; 16], dst: [u8; 16], message: &[u8]) -> Vec<u8> {
    let message = with_icmp6_checksum(from, dst, message);
    let payload = [&[58, 0, 5, 2, 0, 0, 1, 0][..], &message].concat();
    let mut frame = ip6((from, group_mac(dst.into()), dst), 1, 0, &payload);
    frame[6..12].copy_from_slice(&mac(src));
    frame
}

pub const GROUP4: [u8; 4] = [239, 1, 2, 3];
pub const GROUP6: [u8; 16] = [0xff, 5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 3];

/// One message about groups of each kind, and packets to a group.
pub fn memberships(src: u8) -> Vec<Vec<u8>> {
    let v2 = |kind: u8| igmp(src, GROUP4, &[&[kind, 0, 0, 0][..], &GROUP4].concat());
    let v1 = |kind: u8| {
        let message = [&[kind, 0, 0, 0, 0, 0, 0, 0][..], &GROUP6].concat();
        mld(src, v6(src), GROUP6, &message)
    };
    vec![
        v2(0x11),
        v2(0x12),
        v2(0x16),
        v2(0x17),
        report3(src, &[(4, GROUP4, 0), (3, [239, 9, 9, 9], 2)]),
        v1(130),
        v1(131),
        v1(132),
        report_mld(src, &[(4, GROUP6, 0), (1, GROUP6, 3)]),
        udp4(src, group_mac(GROUP4.into()), GROUP4, 20),
        udp6(src, group_mac(GROUP6.into()), GROUP6, 20),
    ]
}

/// An IGMPv3 report. Each record has a type, a group and a number of sources.
pub fn report3(src: u8, records: &[(u8, [u8; 4], u16)]) -> Vec<u8> {
    let [n0, n1] = (records.len() as u16).to_be_bytes();
    let mut message = vec![0x22, 0, 0, 0, 0, 0, n0, n1];
    for (kind, group, sources) in records {
        let [s0, s1] = sources.to_be_bytes();
        message.extend([&[*kind, 0, s0, s1][..], group].concat());
        message.extend(vec![10; usize::from(*sources) * 4]);
    }
    igmp(src, [224, 0, 0, 22], &message)
}

/// An MLDv2 report.
pub fn report_mld(src: u8, records: &[(u8, [u8; 16], u16)]) -> Vec<u8> {
    let [n0, n1] = (records.len() as u16).to_be_bytes();
    let mut message = vec![143, 0, 0, 0, 0, 0, n0, n1];
    for (kind, group, sources) in records {
        let [s0, s1] = sources.to_be_bytes();
        message.extend([&[*kind, 0, s0, s1][..], group].concat());
        message.extend(vec![0x20; usize::from(*sources) * 16]);
    }
    let routers = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x16];
    mld(src, v6(src), routers, &message)
}
