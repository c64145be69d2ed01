//! Merges packets into super-packets and splits them again, which must give the same
//! packets.

use etherparse::{
    IpHeaders, IpNumber, Ipv4Extensions, Ipv4Header, Ipv6Extensions, Ipv6Header, PacketBuilder,
};
use overlay_common::outer::OuterV4;
use overlay_common::wire::{ETH_LEN, OUTER_V4_LEN};
use overlay_gso::coalesce::SuperPacket;
use overlay_gso::offload::{OFFLOAD_LEN, Offload};
use overlay_gso::segment::{finish_checksum, segment};

/// Bytes of payload in each packet except the last one.
const SIZE: usize = 1000;

#[derive(Clone, Copy, Debug)]
struct Kind {
    is_v6: bool,
    is_tcp: bool,
    /// Whether the packet is encapsulated in VXLAN.
    is_inner: bool,
}

impl Kind {
    fn all() -> impl Iterator<Item = Kind> {
        (0..8).map(|bits| Kind {
            is_v6: bits & 1 != 0,
            is_tcp: bits & 2 != 0,
            is_inner: bits & 4 != 0,
        })
    }

    fn ip_at(self) -> usize {
        ETH_LEN + if self.is_inner { OUTER_V4_LEN } else { 0 }
    }

    /// The packet with this number in its flow, with `len` bytes of payload.
    fn packet(self, number: usize, len: usize, is_last: bool) -> Vec<u8> {
        let payload: Vec<u8> = (0..len).map(|at| (at * 3 + number) as u8).collect();
        let protocol = if self.is_tcp {
            IpNumber::TCP
        } else {
            IpNumber::UDP
        };
        let ip = if self.is_v6 {
            let header = Ipv6Header {
                next_header: protocol,
                hop_limit: 64,
                source: [1; 16],
                destination: [2; 16],
                ..Ipv6Header::default()
            };
            IpHeaders::Ipv6(header, Ipv6Extensions::default())
        } else {
            let mut header = Ipv4Header::new(0, 64, protocol, [10, 0, 0, 2], [10, 0, 0, 3]);
            header.as_mut().expect("no payload yet").identification = number as u16;
            IpHeaders::Ipv4(header.expect("as before"), Ipv4Extensions::default())
        };
        let builder = PacketBuilder::ethernet2([2; 6], [4; 6]).ip(ip);
        let mut frame = Vec::new();
        if self.is_tcp {
            let mut builder = builder.tcp(7, 8, (number * SIZE) as u32, 500).ack(9);
            if is_last {
                builder = builder.psh();
            }
            builder.write(&mut frame, &payload).expect("it fits");
        } else {
            builder
                .udp(7, 8)
                .write(&mut frame, &payload)
                .expect("it fits");
        }
        if self.is_inner {
            let outer = OuterV4 {
                dst_mac: [6; 6],
                src_mac: [8; 6],
                src: [172, 31, 1, 5],
                dst: [192, 168, 1, 5],
                tos: 0,
                src_port: 50_000,
                dst_port: 4789,
                vni: 4096,
            };
            let outer = outer.to_bytes(frame.len() as u32);
            frame.splice(..0, outer);
        }
        frame
    }
}

/// Splits a frame that has its offload in front, as the kernel would.
fn packets(joined: &[u8], ip_at: usize) -> Vec<Vec<u8>> {
    let about = joined.first_chunk().expect("an offload");
    let offload = Offload::read(about).expect("a known one");
    let mut frame = joined[OFFLOAD_LEN..].to_vec();
    let mut packets = Vec::new();
    segment(&mut frame, &offload, ip_at, |packet| {
        if let Some(checksum) = offload.checksum {
            finish_checksum(packet, checksum).expect("it is inside");
        }
        packets.push(packet.to_vec());
    })
    .expect("it can be cut");
    packets
}

#[test]
fn what_was_joined_is_cut_as_it_was() {
    for kind in Kind::all() {
        let ip_at = kind.ip_at();
        let mut joined = SuperPacket::new(true);
        let lens = [SIZE, SIZE, SIZE, 333];
        let sent: Vec<_> = (0..4)
            .map(|number| kind.packet(number, lens[number], number == 3))
            .collect();
        for packet in &sent {
            assert!(joined.push(packet, ip_at), "{kind:?}");
        }
        // Nothing is merged after a shorter packet.
        assert!(!joined.push(&kind.packet(4, 333, false), ip_at), "{kind:?}");
        let back = packets(joined.take().expect("a frame"), ip_at);
        assert!(joined.take().is_none());
        assert_eq!(back.len(), sent.len(), "{kind:?}");
        for (back, sent) in back.iter().zip(&sent) {
            // The outer headers are copies of the first packet's.
            assert_eq!(back[ip_at..], sent[ip_at..], "{kind:?}");
        }
    }
}

/// Returns whether the packet was merged in place.
fn make(joined: &mut SuperPacket, packet: &[u8]) -> bool {
    let mut aside = [0; 2 * SIZE];
    let made = joined.make(&mut aside, |out| {
        out[..packet.len()].copy_from_slice(packet);
        Ok::<_, ()>(packet.len())
    });
    let len = made.expect("it was made");
    assert!(len == 0 || aside[..len] == *packet);
    len == 0
}

#[test]
fn what_is_made_in_place_is_what_pushing_gives() {
    for kind in Kind::all() {
        let (mut made, mut pushed) = (SuperPacket::new(true), SuperPacket::new(true));
        for number in 0..100 {
            let packet = kind.packet(number, SIZE, false);
            let mut wrong = packet.clone();
            *wrong.last_mut().expect("a payload") ^= 1;
            assert!(!make(&mut made, &wrong), "{kind:?}");
            let failed = made.make(&mut [0; 2 * SIZE], |out| {
                out.fill(0xee);
                Err("forged")
            });
            assert_eq!(failed, Err("forged"));

            let fits = pushed.push(&packet, kind.ip_at());
            assert_eq!(make(&mut made, &packet), fits && number > 1, "{kind:?}");
            if number <= 1 {
                assert!(made.push(&packet, kind.ip_at()));
            }
            if !fits {
                break;
            }
        }
        assert_eq!(made.take(), pushed.take(), "{kind:?}");
    }
}

#[test]
fn a_single_packet_stays_as_it_is() {
    for kind in Kind::all() {
        let mut joined = SuperPacket::new(true);
        let packet = kind.packet(0, SIZE, false);
        assert!(joined.push(&packet, kind.ip_at()));
        let taken = joined.take().expect("a frame");
        assert_eq!(taken[..OFFLOAD_LEN], [0; OFFLOAD_LEN]);
        assert_eq!(taken[OFFLOAD_LEN..], packet);
    }
}

#[test]
fn what_does_not_follow_is_not_joined() {
    for kind in Kind::all() {
        let ip_at = kind.ip_at();
        let next = kind.packet(1, SIZE, false);
        let mut wrong = next.clone();
        // If this were merged, the kernel would give it a correct checksum.
        *wrong.last_mut().expect("a payload") ^= 1;
        let mut other_port = next.clone();
        other_port[ip_at + if kind.is_v6 { 40 } else { 20 }] ^= 1;
        for other in [&wrong, &other_port, &next[..ip_at + 10].to_vec()] {
            let mut joined = SuperPacket::new(true);
            assert!(joined.push(&kind.packet(0, SIZE, false), ip_at));
            assert!(!joined.push(other, ip_at), "{kind:?}");
            assert!(joined.push(&next, ip_at), "{kind:?}");
        }
        if kind.is_tcp {
            let mut joined = SuperPacket::new(true);
            assert!(joined.push(&kind.packet(0, SIZE, false), ip_at));
            assert!(!joined.push(&kind.packet(2, SIZE, false), ip_at), "a gap");
        }
    }
}

#[test]
fn the_kernels_limits_for_udp() {
    let kind = Kind {
        is_v6: false,
        is_tcp: false,
        is_inner: false,
    };
    let packet = kind.packet(0, 100, false);
    let mut joined = SuperPacket::new(true);
    let taken = (0..100).take_while(|_| joined.push(&packet, ETH_LEN));
    assert_eq!(taken.count(), 64);
    let mut single = SuperPacket::new(false);
    assert!(single.push(&packet, ETH_LEN));
    assert!(!single.push(&packet, ETH_LEN), "Linux 6.1 knows none");
}

#[test]
fn only_tcp_is_waited_for_and_only_until_its_last_packet() {
    for kind in Kind::all() {
        let mut joined = SuperPacket::new(true);
        assert!(!joined.can_grow() && !joined.expects_more());
        assert!(joined.push(&kind.packet(0, SIZE, false), kind.ip_at()));
        assert!(joined.can_grow());
        assert_eq!(joined.expects_more(), kind.is_tcp);
        assert!(joined.push(&kind.packet(1, SIZE, true), kind.ip_at()));
        assert_eq!(joined.can_grow(), !kind.is_tcp);
        assert!(!joined.expects_more());
    }
}
