//! Outer headers in all their variants, and inner frames that carry a mark.

use std::net::IpAddr;

use overlay_frames::{Ends, Ip, Mac, TCP, UDP, eth, ethertype, tcp, udp, udp_with_checksum};

const IPV6_FRAGMENT: u8 = 44;

/// The UDP checksum of an outer header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sum {
    Zero,
    Valid,
    Corrupt,
}

/// Outer headers. The fields are what tests change.
#[derive(Clone, Debug)]
pub struct Outer {
    pub dst_mac: Mac,
    pub src_mac: Mac,
    pub src: IpAddr,
    pub dst: IpAddr,
    pub tos: u8,
    pub ttl: u8,
    pub df: bool,
    pub options: bool,
    pub sum: Sum,
    pub src_port: u16,
    pub dst_port: u16,
    /// Flags, three reserved bytes, VNI, one reserved byte.
    pub vxlan: [u8; 8],
}

impl Outer {
    /// Returns the whole frame, with `inner` inside.
    pub fn around(&self, inner: &[u8]) -> Vec<u8> {
        let packet = self.packet(self.protocol(), &self.datagram(inner), 0, false);
        self.ethernet(&packet)
    }

    /// Same as [`Outer::around`], but in two fragments.
    pub fn fragments(&self, inner: &[u8]) -> [Vec<u8>; 2] {
        let datagram = self.datagram(inner);
        let (first, second) = datagram.split_at(datagram.len() / 16 * 8);
        let offset = (first.len() / 8) as u16;
        [(first, 0, true), (second, offset, false)].map(|(part, offset, more)| {
            let packet = match self.dst {
                IpAddr::V4(_) => self.packet(UDP, part, offset, more),
                IpAddr::V6(_) => {
                    let [a, b] = (offset << 3 | u16::from(more)).to_be_bytes();
                    let header = [UDP, 0, a, b, 0, 0, 0, 7];
                    self.packet(IPV6_FRAGMENT, &[&header, part].concat(), 0, false)
                }
            };
            self.ethernet(&packet)
        })
    }

    fn protocol(&self) -> u8 {
        match (self.dst, self.options) {
            (IpAddr::V6(_), true) => 60,
            _ => UDP,
        }
    }

    fn datagram(&self, inner: &[u8]) -> Vec<u8> {
        let payload = [&self.vxlan, inner].concat();
        let ports = (self.src_port, self.dst_port);
        let mut datagram = match self.sum {
            Sum::Zero => udp(ports.0, ports.1, &payload),
            _ => udp_with_checksum(self.src, self.dst, ports, &payload),
        };
        if self.sum == Sum::Corrupt {
            datagram[7] ^= 0x55;
        }
        datagram
    }

    fn packet(&self, protocol: u8, payload: &[u8], offset: u16, more: bool) -> Vec<u8> {
        match (self.src, self.dst) {
            (IpAddr::V4(_), _) => {
                let options: &[u8] = if self.options { &[1, 1, 1, 0] } else { &[] };
                let ip = Ip {
                    tos: self.tos,
                    ttl: self.ttl,
                    df: self.df,
                    offset,
                    more,
                    options,
                    ..Ip::default()
                };
                ip.packet(self.src, self.dst, protocol, payload)
            }
            (IpAddr::V6(_), _) => {
                let options = [UDP, 0, 1, 4, 0, 0, 0, 0];
                let payload = match self.options {
                    true => [&options, payload].concat(),
                    false => payload.to_vec(),
                };
                let ip = Ip {
                    tos: self.tos,
                    ttl: self.ttl,
                    ..Ip::default()
                };
                ip.packet(self.src, self.dst, protocol, &payload)
            }
        }
    }

    fn ethernet(&self, packet: &[u8]) -> Vec<u8> {
        eth(self.dst_mac, self.src_mac, ethertype(self.dst), packet)
    }
}

/// Inner frames whose payload has a mark, by which a test recognises them.
pub trait Marked {
    /// Builds a frame with `size` bytes of UDP payload, which starts with `mark`.
    fn udp(&self, ip: Ip, ports: (u16, u16), mark: &[u8], size: usize) -> Vec<u8>;

    /// Builds a frame with a TCP segment. It has no checksum, as no stack has to accept it.
    fn tcp(&self, ip: Ip, ports: (u16, u16), mark: &[u8]) -> Vec<u8>;

    /// Builds two fragments of a datagram, each with its mark.
    fn fragments(&self, ports: (u16, u16), marks: [&[u8]; 2]) -> [Vec<u8>; 2];
}

impl Marked for Ends {
    fn udp(&self, ip: Ip, ports: (u16, u16), mark: &[u8], size: usize) -> Vec<u8> {
        let mut payload = mark.to_vec();
        payload.resize(size.max(mark.len()), 0x5a);
        let datagram = udp_with_checksum(self.src, self.dst, ports, &payload);
        self.frame(ip, UDP, &datagram)
    }

    fn tcp(&self, ip: Ip, ports: (u16, u16), mark: &[u8]) -> Vec<u8> {
        self.frame(ip, TCP, &tcp(ports.0, ports.1, mark))
    }

    fn fragments(&self, ports: (u16, u16), marks: [&[u8]; 2]) -> [Vec<u8>; 2] {
        let payload = [marks[0], &[0x5a; 1000], marks[1]].concat();
        let datagram = udp_with_checksum(self.src, self.dst, ports, &payload);
        let (first, second) = datagram.split_at(512);
        [(first, 0, true), (second, 64, false)].map(|(part, offset, more)| {
            if self.dst.is_ipv4() {
                let ip = Ip {
                    offset,
                    more,
                    ..Ip::default()
                };
                return self.frame(ip, UDP, part);
            }
            let [a, b] = (offset << 3 | u16::from(more)).to_be_bytes();
            let header = [UDP, 0, a, b, 0, 0, 0, 7];
            self.frame(Ip::default(), IPV6_FRAGMENT, &[&header, part].concat())
        })
    }
}
