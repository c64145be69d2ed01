//! ARP and neighbour discovery messages that the slow path builds itself, and the replies to its
//! probes.

use std::net::Ipv6Addr;
use std::ops::Deref;

use overlay_common::verdict::Frame as _;
use overlay_common::verdict::neighbour::{ND_FRAME, parse_arp, parse_nd};
use overlay_common::wire::{
    ARP_REPLY, ARP_REQUEST, ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, ICMPV6_NA, ICMPV6_NS,
    IPV6_LEN, Ip16, Mac, ND_LEN, PROTO_ICMPV6, UNSPECIFIED, map_v4,
};
use overlay_core::model::MacAddr;

use super::message::IpPair;
use super::view::Bytes;

const BROADCAST: Mac = [0xff; 6];
/// All nodes of the link, `ff02::1`, and the MAC for it (RFC 2464 section 7).
pub(super) const ALL_NODES: Ip16 = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
/// The prefix of solicited-node multicast addresses (RFC 4291 section 2.7.1).
const SOLICITED_NODE: [u8; 13] = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff];
/// Flags of a neighbour advertisement, and where they are (RFC 4861 section 4.4).
const ROUTER: u8 = 0x80;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
const FLAGS_AT: usize = ETH_LEN + IPV6_LEN + 4;
const CHECKSUM_AT: usize = ETH_LEN + IPV6_LEN + 2;
/// Types of the link-layer address options.
const SOURCE_OPTION: u8 = 1;
const TARGET_OPTION: u8 = 2;

/// An Ethernet frame with such a message.
pub(super) struct Message {
    bytes: [u8; ND_FRAME],
    len: usize,
}

impl Deref for Message {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl Message {
    /// Tells everybody that `ip` is at `mac`: an ARP announcement (RFC 5227 section 2.3), or an
    /// unsolicited advertisement (RFC 4861 section 7.2.6). Linux only updates entries that it has.
    pub fn announcement(ip: Ip16, mac: Mac, is_router: bool) -> Message {
        if let Some(ip) = ipv4(ip) {
            return Message::arp_request(mac, BROADCAST, ip, ip);
        }
        let flags = OVERRIDE | if is_router { ROUTER } else { 0 };
        let from = (mac, ip);
        Message::nd(from, (ALL_NODES_MAC, ALL_NODES), (ICMPV6_NA, flags), ip)
    }

    /// Tells the sender of a solicitation that `ip` is at `mac`. If that sender has no address yet,
    /// the advertisement is unsolicited, and goes to all nodes.
    pub fn advertisement(ip: Ip16, mac: Mac, sender: (Mac, Ip16)) -> Message {
        let (to, flags) = match sender {
            (_, UNSPECIFIED) => ((ALL_NODES_MAC, ALL_NODES), OVERRIDE),
            _ => (sender, SOLICITED | OVERRIDE),
        };
        Message::nd((mac, ip), to, (ICMPV6_NA, flags), ip)
    }

    /// Asks who has `ip`: an ARP probe, or a solicitation from the link-local address of `src`. One
    /// from the unspecified address would make a container give up an address that is tentative.
    pub fn probe(ip: Ip16, src: Mac, dst: Mac) -> Message {
        if let Some(ip) = ipv4(ip) {
            return Message::arp_request(src, dst, [0; 4], ip);
        }
        let mut group = ip;
        group[..SOLICITED_NODE.len()].copy_from_slice(&SOLICITED_NODE);
        let from = (src, MacAddr(src).link_local().octets());
        Message::nd(from, (dst, group), (ICMPV6_NS, 0), ip)
    }

    fn arp_request(src: Mac, dst: Mac, sender: [u8; 4], target: [u8; 4]) -> Message {
        const ETHERNET: [u8; 2] = [0, 1];
        const ADDRESS_LENGTHS: [u8; 2] = [6, 4];
        Message::of(&[
            &dst,
            &src,
            &ETH_P_ARP.to_be_bytes(),
            &ETHERNET,
            &ETH_P_IP.to_be_bytes(),
            &ADDRESS_LENGTHS,
            &ARP_REQUEST.to_be_bytes(),
            &src,
            &sender,
            &Mac::default(),
            &target,
        ])
    }

    fn nd(
        (src_mac, src): (Mac, Ip16),
        (dst_mac, dst): (Mac, Ip16),
        (icmp_type, flags): (u8, u8),
        target: Ip16,
    ) -> Message {
        let option = match icmp_type {
            ICMPV6_NS => SOURCE_OPTION,
            _ => TARGET_OPTION,
        };
        let mut message = Message::of(&[
            &dst_mac,
            &src_mac,
            &ETH_P_IPV6.to_be_bytes(),
            &[0x60, 0, 0, 0, 0, ND_LEN as u8, PROTO_ICMPV6, 255],
            &src,
            &dst,
            &[icmp_type, 0, 0, 0, flags, 0, 0, 0],
            &target,
            &[option, 1],
            &src_mac,
        ]);
        let sum = IpPair::V6(src, dst).checksum(PROTO_ICMPV6, &message[ETH_LEN + IPV6_LEN..]);
        message.bytes[CHECKSUM_AT..][..2].copy_from_slice(&sum.to_be_bytes());
        message
    }

    fn of(fields: &[&[u8]]) -> Message {
        let (mut bytes, mut len) = ([0; ND_FRAME], 0);
        for field in fields {
            bytes[len..][..field.len()].copy_from_slice(field);
            len += field.len();
        }
        Message { bytes, len }
    }
}

/// The reply to a [probe](Message::probe).
pub(super) struct Reply {
    /// The address that its sender has.
    pub ip: Ip16,
    /// Whether its sender is an IPv6 router.
    pub is_router: bool,
}

impl Reply {
    /// Returns `None` if the frame is no ARP reply or neighbour advertisement.
    pub fn parse(ethertype: u16, inner: &[u8]) -> Option<Reply> {
        let frame = Bytes::whole(inner);
        match ethertype {
            ETH_P_ARP => {
                let arp = parse_arp(&frame).ok().filter(|arp| arp.op == ARP_REPLY)?;
                let (ip, is_router) = (map_v4(arp.sender_ip), false);
                Some(Reply { ip, is_router })
            }
            ETH_P_IPV6 if frame.load(ETH_LEN + 6) == Some([PROTO_ICMPV6]) => {
                let nd = parse_nd(&frame).filter(|nd| nd.icmp_type == ICMPV6_NA)?;
                let [flags] = frame.load(FLAGS_AT)?;
                let (ip, is_router) = (nd.target, flags & ROUTER != 0);
                Some(Reply { ip, is_router })
            }
            _ => None,
        }
    }
}

fn ipv4(ip: Ip16) -> Option<[u8; 4]> {
    Ipv6Addr::from(ip).to_ipv4_mapped().map(|ip| ip.octets())
}
