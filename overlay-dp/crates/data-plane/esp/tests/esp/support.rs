//! Keys and frames between two hosts.

use std::sync::Arc;

use overlay_common::outer::{OuterV4, OuterV6};
use overlay_common::punt::{self, Kind};
use overlay_common::wire::{Family, Ip16, map_v4};
use overlay_esp::frame::{Ports, seal};
use overlay_esp::sa::{Inbound, Outbound, Sas};
use overlay_esp::secret::Secret;

pub const PORTS: Ports = Ports {
    data: 4789,
    esp: 4500,
};
pub const SPI: u32 = 0x1234_5678;
pub const A: [u8; 4] = [172, 31, 1, 5];
pub const B: [u8; 4] = [192, 168, 1, 5];
pub const A6: Ip16 = [0xfd; 16];
pub const B6: Ip16 = [0xfe; 16];

pub fn secret() -> Secret {
    Secret::new(SPI, [0x42; 32], *b"salt").unwrap()
}

/// What A sends to B with, and what B receives with.
pub fn sas(family: Family) -> (Sas, Sas) {
    let (from, to) = match family {
        Family::V4 => (map_v4(A), map_v4(B)),
        Family::V6 => (A6, B6),
    };
    let (mut out, mut inward) = (Sas::default(), Sas::default());
    out.outbound
        .insert(to, Arc::new(Outbound::new(&secret()).unwrap()));
    inward
        .inbound
        .insert(SPI, Arc::new(Inbound::new(&secret(), from).unwrap()));
    (out, inward)
}

/// A frame from A to B, as the eBPF programs hand it over.
pub fn vxlan(family: Family, inner: &[u8]) -> Vec<u8> {
    let ethertype = match family {
        Family::V4 => 0x0800,
        Family::V6 => 0x86dd,
    };
    let marker = punt::encode(Kind::ToSeal, None, 9, ethertype);
    let (dst_mac, src_mac) = marker[..12].split_at(6);
    let (dst_mac, src_mac) = (dst_mac.try_into().unwrap(), src_mac.try_into().unwrap());
    let (tos, src_port, dst_port, vni) = (0xb9, 0xc123, 4789, 4096);
    let len = inner.len() as u32;
    let headers = match family {
        Family::V4 => OuterV4 {
            dst_mac,
            src_mac,
            src: A,
            dst: B,
            tos,
            src_port,
            dst_port,
            vni,
        }
        .to_bytes(len)
        .to_vec(),
        Family::V6 => OuterV6 {
            dst_mac,
            src_mac,
            src: &A6,
            dst: &B6,
            tos,
            flow_label: 0x12345,
            src_port,
            dst_port,
            vni,
        }
        .to_bytes(len)
        .to_vec(),
    };
    [&headers[..], inner].concat()
}

pub fn sealed(sas: &Sas, frame: &[u8]) -> Vec<u8> {
    let mut out = vec![0; 4096];
    let len = seal(sas, PORTS, frame, &mut out).unwrap();
    out.truncate(len);
    out
}
