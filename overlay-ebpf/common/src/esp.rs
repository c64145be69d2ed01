//! ESP in UDP around VXLAN: how frames of encrypted networks travel between hosts.
//!
//! ```text
//! Ethernet | IPv4/IPv6 | UDP, to the ESP port | SPI, sequence number | IV
//!                        RFC 3948               RFC 4303               RFC 4106
//!     | UDP, to the data port | VXLAN | inner frame | padding, its length, 17 | ICV
//!       \\____________ encrypted with AES-256-GCM ____________________________/
//! ```
//!
//! This is transport mode: ESP protects the UDP datagram of VXLAN, and the outer IP header stays
//! in the clear.

use crate::punt;
use crate::wire::{ETH_LEN, IPV6_LEN, UDP_LEN, VXLAN_LEN};

/// The UDP port of ESP (RFC 3948).
pub const PORT: u16 = 4500;
/// Length of the ESP header: SPI 4, sequence number 4 (RFC 4303 section 2).
pub const HEADER_LEN: usize = 8;
/// Length of the explicit IV of AES-GCM (RFC 4106 section 3.1).
pub const IV_LEN: usize = 8;
/// Length of the ESP trailer without padding: pad length 1, next header 1.
pub const TRAILER_LEN: usize = 2;
/// Length of the integrity check value, which is AES-GCM's full tag.
pub const ICV_LEN: usize = 16;
/// The length of the encrypted part, including the trailer, is a multiple of this (RFC 4303
/// section 2.4).
pub const ALIGN: usize = 4;

/// Length of everything between the outer IP header and the encrypted part.
pub const FRONT_LEN: usize = UDP_LEN + HEADER_LEN + IV_LEN;

/// The number of sequence number subspaces of a security association. Each has its own counter and
/// replay window, so that workers which wait for their CPU don't fall out of each other's window.
pub const SUBSPACES: u8 = 8;
/// The offset of the subspace in an IV.
pub const SUBSPACE_IN_IV: usize = 3;
/// The offset of the subspace from the UDP header.
pub const SUBSPACE_AT: usize = UDP_LEN + HEADER_LEN + SUBSPACE_IN_IV;

/// The subspace in which a frame with this outer source port is sealed.
#[inline(always)]
pub const fn subspace(source_port: u16) -> u8 {
    source_port as u8 % SUBSPACES
}

/// Length of the headers of the VXLAN datagram and of the inner frame.
const INSIDE: u32 = (UDP_LEN + VXLAN_LEN + ETH_LEN) as u32;
/// Length of everything between the outer IP header and the inner packet without ESP.
const CLEAR: u32 = INSIDE;

/// The largest inner packet of an encrypted network, in bytes, on a path that carries unencrypted
/// ones of up to `clear` bytes. It is never larger than what the crypt link carries.
#[inline(always)]
pub const fn inner_mtu(clear: u32) -> u32 {
    let mtu = behind_ip(clear.saturating_add(CLEAR));
    if mtu < LARGEST { mtu } else { LARGEST }
}

/// The largest inner packet whose datagram fits in `room` bytes after the outer IP header.
#[inline(always)]
const fn behind_ip(room: u32) -> u32 {
    let sealed = room.saturating_sub((FRONT_LEN + ICV_LEN) as u32) & !(ALIGN as u32 - 1);
    sealed.saturating_sub(TRAILER_LEN as u32 + INSIDE)
}

/// The largest inner packet that the crypt link carries, over IPv4 as well as IPv6.
const LARGEST: u32 = behind_ip(punt::MTU - IPV6_LEN as u32);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Family;

    /// The size of the outer IP packet for an inner packet of this size.
    fn on_the_wire(family: Family, inner: u32) -> u32 {
        let clear = INSIDE + inner + TRAILER_LEN as u32;
        let padded = clear.next_multiple_of(ALIGN as u32);
        family.overhead() - INSIDE + FRONT_LEN as u32 + padded + ICV_LEN as u32
    }

    #[test]
    fn the_largest_that_fits() {
        for family in [Family::V4, Family::V6] {
            for link in 1372..=3498 {
                let mtu = inner_mtu(link - family.overhead());
                assert!(on_the_wire(family, mtu) <= link, "{family:?} {link}");
                let next = on_the_wire(family, mtu + 1);
                assert!(next > link || mtu == LARGEST, "{family:?} {link}");
            }
        }
        assert_eq!((inner_mtu(1450), inner_mtu(1430)), (1408, 1388));
        assert_eq!(
            (inner_mtu(8950), inner_mtu(0), inner_mtu(u32::MAX)),
            (LARGEST, 0, LARGEST)
        );
        assert!(on_the_wire(Family::V6, LARGEST) <= punt::MTU);
    }
}
