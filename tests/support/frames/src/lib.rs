//! Builds frames for tests and benches, with etherparse. It shares no code with the product, so that
//! a mistake in a wire format can't cancel itself out.
//!
//! [`Ends`] builds whole, valid frames. For any other frame there is one function for each layer,
//! which takes the next layer's bytes: `eth(dst, src, ETH_IPV4, &ipv4(a, b, 0, UDP, &udp(1, 2, b"x")))`.
//!
//! All functions panic on input that doesn't fit their header.

mod ethernet;
mod ip;
mod transport;

use std::net::IpAddr;

pub use ethernet::*;
pub use ip::*;
pub use transport::*;

/// The sender and the receiver of a frame. Both addresses are of the same family.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    /// The sender's MAC address.
    pub src_mac: Mac,
    /// The receiver's MAC address.
    pub dst_mac: Mac,
    /// The sender's IP address.
    pub src: IpAddr,
    /// The receiver's IP address.
    pub dst: IpAddr,
}

impl Ends {
    /// Takes the MAC and IP addresses of the sender, and then of the receiver.
    pub fn new(from: (Mac, impl Into<IpAddr>), to: (Mac, impl Into<IpAddr>)) -> Ends {
        Ends {
            src_mac: from.0,
            dst_mac: to.0,
            src: from.1.into(),
            dst: to.1.into(),
        }
    }

    /// A frame with an IP packet.
    pub fn frame(&self, ip: Ip, protocol: u8, payload: &[u8]) -> Vec<u8> {
        let packet = ip.packet(self.src, self.dst, protocol, payload);
        eth(self.dst_mac, self.src_mac, ethertype(self.dst), &packet)
    }

    /// A frame with a UDP datagram and its checksum. `ports` are source and destination.
    pub fn udp_frame(&self, ports: (u16, u16), payload: &[u8]) -> Vec<u8> {
        let datagram = udp_with_checksum(self.src, self.dst, ports, payload);
        self.frame(Ip::ATOMIC, UDP, &datagram)
    }

    /// A frame with a TCP segment and its checksum. `ports` are source and destination.
    pub fn tcp_frame(&self, ports: (u16, u16), payload: &[u8]) -> Vec<u8> {
        let segment = tcp_with_checksum(self.src, self.dst, ports, payload);
        self.frame(Ip::ATOMIC, TCP, &segment)
    }

    /// A VXLAN packet between two VTEPs, without an outer UDP checksum.
    pub fn vxlan_frame(&self, tos: u8, vni: u32, inner: &[u8]) -> Vec<u8> {
        let datagram = udp(50_000, VXLAN_PORT, &vxlan_payload(vni, inner));
        self.frame(Ip { tos, ..Ip::ATOMIC }, UDP, &datagram)
    }
}
