//! Ethernet, VLAN tags and ARP.

use std::net::IpAddr;

use etherparse::{ArpEthIpv4Packet, ArpOperation, EtherType, Ethernet2Header};

use crate::Ip4;

/// A MAC address.
pub type Mac = [u8; 6];

/// The broadcast address.
pub const BROADCAST: Mac = [0xff; 6];
/// The EtherType of IPv4.
pub const ETH_IPV4: u16 = EtherType::IPV4.0;
/// The EtherType of IPv6.
pub const ETH_IPV6: u16 = EtherType::IPV6.0;
/// The EtherType of ARP.
pub const ETH_ARP: u16 = EtherType::ARP.0;

/// An Ethernet frame. The addresses are in wire order: the destination comes first.
pub fn eth(dst: Mac, src: Mac, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let header = Ethernet2Header {
        source: src,
        destination: dst,
        ether_type: EtherType(ethertype),
    };
    [&header.to_bytes()[..], payload].concat()
}

/// The EtherType of an address's family.
pub fn ethertype(ip: IpAddr) -> u16 {
    if ip.is_ipv4() { ETH_IPV4 } else { ETH_IPV6 }
}

/// Inserts a tag for VLAN 5 between the addresses and the EtherType.
pub fn tagged(frame: &[u8], tpid: u16) -> Vec<u8> {
    let (addresses, rest) = frame.split_at(12);
    [addresses, &tpid.to_be_bytes(), &[0, 5], rest].concat()
}

/// An ARP packet, without the Ethernet header.
pub fn arp(operation: u16, src_mac: Mac, src_ip: Ip4, dst_mac: Mac, dst_ip: Ip4) -> Vec<u8> {
    let packet = ArpEthIpv4Packet {
        operation: ArpOperation(operation),
        sender_mac: src_mac,
        sender_ipv4: src_ip,
        target_mac: dst_mac,
        target_ipv4: dst_ip,
    };
    packet.to_bytes().to_vec()
}

/// An ARP request for `dst_ip`, without the Ethernet header.
pub fn arp_request(src_mac: Mac, src_ip: Ip4, dst_ip: Ip4) -> Vec<u8> {
    arp(ArpOperation::REQUEST.0, src_mac, src_ip, [0; 6], dst_ip)
}

/// The MAC address of a multicast group (RFC 1112 section 6.4, RFC 2464 section 7).
pub fn group_mac(group: IpAddr) -> Mac {
    match group {
        IpAddr::V4(ip) => {
            let [_, b, c, d] = ip.octets();
            [1, 0, 0x5e, b & 0x7f, c, d]
        }
        IpAddr::V6(ip) => {
            let [.., a, b, c, d] = ip.octets();
            [0x33, 0x33, a, b, c, d]
        }
    }
}
