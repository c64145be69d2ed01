//! The test kit's frame builders, and shorthands for the addresses of [`super::world`].

use std::net::IpAddr;

use overlay_frames::{Ends, VXLAN_PORT, udp_with_checksum};
pub use overlay_frames::{
    ICMP, ICMP6, Ip4, TCP, UDP, arp, arp_request, eth, fix_ipv4_checksum, fragment, icmp6_checksum,
    ipv4, ipv6, nd, tcp, udp,
};

use super::world::vtep6;

/// A datagram between VXLAN ports, with a checksum.
pub fn summed_udp(src: Ip4, dst: Ip4, payload: &[u8]) -> Vec<u8> {
    udp_with_checksum(src.into(), dst.into(), (VXLAN_PORT, VXLAN_PORT), payload)
}

/// The same over IPv6.
pub fn summed_udp6(src: Ip4, dst: Ip4, payload: &[u8]) -> Vec<u8> {
    let (src, dst) = (vtep6(src).into(), vtep6(dst).into());
    udp_with_checksum(src, dst, (VXLAN_PORT, VXLAN_PORT), payload)
}

/// An ICMP echo request, without a checksum.
pub fn echo() -> Vec<u8> {
    [&[8, 0, 0, 0, 0, 1, 0, 1][..], &[0x55; 56]].concat()
}

/// A frame in VXLAN, with all outer headers.
pub fn vxlan(src: Ip4, dst: Ip4, tos: u8, vni: u32, inner: &[u8]) -> Vec<u8> {
    vteps(src.into(), dst.into()).vxlan_frame(tos, vni, inner)
}

/// The same over IPv6, between addresses from [`super::world::vtep6`].
pub fn vxlan6(src: Ip4, dst: Ip4, class: u8, vni: u32, inner: &[u8]) -> Vec<u8> {
    vteps(vtep6(src).into(), vtep6(dst).into()).vxlan_frame(class, vni, inner)
}

fn vteps(src: IpAddr, dst: IpAddr) -> Ends {
    Ends::new(([4; 6], src), ([2; 6], dst))
}
