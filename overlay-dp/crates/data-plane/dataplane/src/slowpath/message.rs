//! ICMP messages, UDP datagrams and TCP segments, as a network's gateway sends them to a port.

use std::net::IpAddr;

use overlay_common::layout::PortEntry;
use overlay_common::wire::{
    ETH_LEN, ETH_P_IP, ETH_P_IPV6, IPV4_LEN, IPV6_LEN, Ip16, Mac, PROTO_ICMPV6, PROTO_TCP,
    PROTO_UDP,
};
use overlay_core::model::Network;

use super::Output;
use super::emit::{Sink, checksum, sum};

/// IP protocol number of ICMP for IPv4.
pub(super) const PROTO_ICMP: u8 = 1;
/// Length of an ICMP header, and of a UDP header.
pub(super) const HEAD_LEN: usize = 8;
/// Length of a TCP header without options.
pub(super) const TCP_LEN: usize = 20;
/// Offset of the checksum in a TCP header.
const TCP_CHECKSUM: usize = 16;

/// Source and destination of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum IpPair {
    V4([u8; 4], [u8; 4]),
    V6(Ip16, Ip16),
}

impl IpPair {
    pub fn source(&self) -> IpAddr {
        match *self {
            IpPair::V4(src, _) => src.into(),
            IpPair::V6(src, _) => src.into(),
        }
    }

    pub fn header_len(&self) -> usize {
        match self {
            IpPair::V4(..) => IPV4_LEN,
            IpPair::V6(..) => IPV6_LEN,
        }
    }

    /// The length of a frame whose message has this body after its [`Head`].
    pub fn frame_len(&self, body: &[u8]) -> usize {
        ETH_LEN + self.header_len() + HEAD_LEN + body.len()
    }

    /// The checksum of a message. If its checksum field is filled in correctly, the result is 0.
    pub fn checksum(&self, protocol: u8, message: &[u8]) -> u16 {
        match protocol {
            // No pseudo-header (RFC 792).
            PROTO_ICMP => checksum(message, 0),
            _ => checksum(message, self.pseudo_header(protocol, message.len())),
        }
    }

    /// The sum of the pseudo-header that upper-layer checksums cover (RFC 768, RFC 8200 section 8.1).
    fn pseudo_header(&self, protocol: u8, len: usize) -> u32 {
        let ends = match self {
            IpPair::V4(src, dst) => sum(src) + sum(dst),
            IpPair::V6(src, dst) => sum(src) + sum(dst),
        };
        ends + len as u32 + u32::from(protocol)
    }
}

/// A port, and the link-layer addresses for frames to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Link {
    pub ifindex: u32,
    pub vni: u32,
    pub dst: Mac,
    pub src: Mac,
}

impl Link {
    /// The link from a network's gateway to one of its ports.
    pub fn from_gateway(network: &Network, ifindex: u32, port: &PortEntry) -> Link {
        Link {
            ifindex,
            vni: port.vni,
            dst: port.mac,
            src: network.gateway_mac().0,
        }
    }
}

/// The ICMP or UDP header, or the beginning of a TCP header, and what the IP header needs to know.
#[derive(Clone, Copy)]
pub(super) struct Head {
    pub protocol: u8,
    pub tos: u8,
    /// With the checksum still 0.
    pub bytes: [u8; HEAD_LEN],
}

/// Sends a message to a port. A TCP segment must have a whole header.
pub(super) fn send(
    link: Link,
    ends: IpPair,
    head: Head,
    body: &[u8],
    sink: &mut Sink<'_, impl Output>,
) {
    sink.write_to_port(link.ifindex, link.vni, ends.frame_len(body), |frame| {
        write(frame, (link.dst, link.src), ends, head, body);
    });
}

/// Writes a message with this destination and source MAC. `frame` must have [its length](IpPair::frame_len).
pub(super) fn write(frame: &mut [u8], macs: (Mac, Mac), ends: IpPair, head: Head, body: &[u8]) {
    let (len, ip_len) = (HEAD_LEN + body.len(), ends.header_len());
    let Head { protocol, tos, .. } = head;
    let (eth, rest) = frame.split_at_mut(ETH_LEN);
    let (ip, message) = rest.split_at_mut(ip_len);
    eth[..6].copy_from_slice(&macs.0);
    eth[6..12].copy_from_slice(&macs.1);
    message[..HEAD_LEN].copy_from_slice(&head.bytes);
    message[HEAD_LEN..].copy_from_slice(body);
    match ends {
        IpPair::V4(src, dst) => {
            let [l0, l1] = ((ip_len + len) as u16).to_be_bytes();
            eth[12..].copy_from_slice(&ETH_P_IP.to_be_bytes());
            // DF is set, and packets that can't be fragmented need no identification (RFC 6864).
            ip[..12].copy_from_slice(&[0x45, tos, l0, l1, 0, 0, 0x40, 0, 64, protocol, 0, 0]);
            ip[12..16].copy_from_slice(&src);
            ip[16..].copy_from_slice(&dst);
            let checksum = checksum(ip, 0);
            ip[10..12].copy_from_slice(&checksum.to_be_bytes());
        }
        IpPair::V6(src, dst) => {
            let [l0, l1] = (len as u16).to_be_bytes();
            eth[12..].copy_from_slice(&ETH_P_IPV6.to_be_bytes());
            let class = [0x60 | (tos >> 4), tos << 4, 0, 0];
            ip[..4].copy_from_slice(&class);
            ip[4..8].copy_from_slice(&[l0, l1, protocol, 64]);
            ip[8..24].copy_from_slice(&src);
            ip[24..].copy_from_slice(&dst);
        }
    }
    let at = match protocol {
        PROTO_ICMP | PROTO_ICMPV6 => 2,
        PROTO_TCP => TCP_CHECKSUM,
        _ => {
            debug_assert_eq!(protocol, PROTO_UDP);
            6
        }
    };
    message[at..at + 2].fill(0);
    let checksum = match ends.checksum(protocol, message) {
        // 0 would mean that there is no checksum (RFC 768).
        0 if protocol == PROTO_UDP => 0xffff,
        checksum => checksum,
    };
    message[at..at + 2].copy_from_slice(&checksum.to_be_bytes());
}
