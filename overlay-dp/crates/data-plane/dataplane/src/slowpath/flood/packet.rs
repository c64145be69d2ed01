//! What replication reads from a frame: who needs it, and what its outer headers carry.

use std::net::IpAddr;

use overlay_common::checksum;
use overlay_common::counters::DropReason;
use overlay_common::outer::{Meta, decap_ecn, mix};
use overlay_common::verdict::EcnRewrite;
use overlay_common::wire::{
    ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, IPV6_LEN, PROTO_ICMPV6, be16,
};
use overlay_core::multicast::Group;

/// ICMPv6 types of neighbour discovery, from the first to the last one.
pub const ROUTER_SOLICITATION: u8 = 133;
pub const ROUTER_ADVERTISEMENT: u8 = 134;
const REDIRECT: u8 = 137;

/// Whether everyone needs the packet on any network: ARP, and neighbour discovery (RFC 4861).
pub fn is_essential(ethertype: u16, packet: &[u8]) -> bool {
    ethertype == ETH_P_ARP
        || matches!(
            icmpv6_type(ethertype, packet),
            Some(ROUTER_SOLICITATION..=REDIRECT)
        )
}

pub fn icmpv6_type(ethertype: u16, packet: &[u8]) -> Option<u8> {
    let is_icmp = ethertype == ETH_P_IPV6 && packet.get(6) == Some(&PROTO_ICMPV6);
    packet.get(IPV6_LEN).copied().filter(|_| is_icmp)
}

/// The group whose members need a packet; `None` if everyone does.
pub fn group(ethertype: u16, packet: &[u8]) -> Option<Group> {
    let dst = match ethertype {
        ETH_P_IP => IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?),
        ETH_P_IPV6 => IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?),
        _ => return None,
    };
    Group::new(dst)
}

/// TOS, and a hash of the addresses. Hashing the ports too would separate the fragments of a datagram.
pub fn meta(ethertype: u16, inner: &[u8]) -> Meta {
    let packet = inner.get(ETH_LEN..).unwrap_or_default();
    let (tos, addresses) = match (ethertype, packet) {
        (ETH_P_IP, [_, tos, ..]) => (*tos, packet.get(12..20)),
        (ETH_P_IPV6, [a, b, ..]) => ((a << 4) | (b >> 4), packet.get(8..40)),
        _ => (0, None),
    };
    let (words, _) = addresses.unwrap_or_default().as_chunks::<4>();
    let add = |hash, word: &[u8; 4]| mix(hash, u32::from_ne_bytes(*word));
    Meta {
        tos,
        hash: words.iter().fold(0, add),
    }
}

/// The change to the inner header that RFC 6040 requires; `None` if it stays as it is.
pub fn ecn(inner: &[u8], outer_tos: u8) -> Result<Option<EcnRewrite>, DropReason> {
    let Some((eth, packet)) = inner.split_first_chunk::<ETH_LEN>() else {
        return Ok(None);
    };
    let combine = |tos| decap_ecn(tos, outer_tos).ok_or(DropReason::EcnIllegal);
    let (old, new, checksum) = match (be16(eth[12], eth[13]), packet) {
        (ETH_P_IP, [b0, b1, _, _, _, _, _, _, _, _, c0, c1, ..]) => {
            let new = (b1 & !3) | combine(*b1)?;
            let sum = checksum::update(be16(*c0, *c1), be16(*b0, *b1), be16(*b0, new));
            (*b1, new, Some(sum.to_be_bytes()))
        }
        (ETH_P_IPV6, [_, b1, ..]) => (*b1, (b1 & !0x30) | (combine(b1 >> 4)? << 4), None),
        _ => return Ok(None),
    };
    Ok((new != old).then_some(EcnRewrite {
        byte1: new,
        checksum,
    }))
}
