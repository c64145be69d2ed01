//! Where a frame may have an offloaded checksum.
//!
//! The kernel or a NIC stores such a checksum after the programs have checked the frame, at a place
//! that the sender has chosen. With a packet socket, that can be an address or a port, and the
//! payload decides the value.

use crate::verdict::Frame;
use crate::wire::{
    ETH_LEN, ETH_P_ARP, ETH_P_IP, ETH_P_IPV6, IPV6_LEN, PROTO_ICMP, PROTO_ICMPV6, PROTO_SCTP,
    PROTO_TCP, PROTO_UDP,
};

/// The lowest offset in the frame at which a checksum can't change a verdict. `None` if there is no
/// such offset: Linux never offloads checksums of ARP, ICMP or fragments, whose contents are checked.
#[inline(always)]
pub fn first_checksum_offset<F: Frame>(frame: &F, ethertype: u16) -> Option<usize> {
    let (transport_at, protocol) = match ethertype {
        ETH_P_IP => {
            let [version_ihl, _] = frame.load(ETH_LEN)?;
            let [_, protocol] = frame.load(ETH_LEN + 8)?;
            (ETH_LEN + usize::from(version_ihl & 0x0f) * 4, protocol)
        }
        ETH_P_IPV6 => {
            let [next_header, _] = frame.load(ETH_LEN + 6)?;
            (ETH_LEN + IPV6_LEN, next_header)
        }
        ETH_P_ARP => return None,
        _ => return Some(ETH_LEN),
    };
    let checksum_at = match protocol {
        PROTO_TCP => 16,
        PROTO_UDP => 6,
        PROTO_SCTP => 8,
        PROTO_ICMP | PROTO_ICMPV6 | 44 => return None,
        // The shortest extension header, and UDP. This covers the type of a hidden ICMPv6 message.
        0 | 43 | 60 => 8 + 6,
        // A tunnel has the checksum of its inner packet, which is not checked.
        _ => 0,
    };
    Some(transport_at + checksum_at)
}
