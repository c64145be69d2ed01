//! Services' VIPs. The programs replace the VIP with a backend's address, and restore it in
//! replies. All checksums must stay correct.

use std::collections::HashMap;

use etherparse::{TcpHeader, UdpHeader};
use overlay_common::checksum;
use overlay_common::conntrack::{self, Entry, FlowKey, Key};
use overlay_common::counters::Stat;
use overlay_common::layout::{
    FDB_BACKEND, FDB_ROUTER, FDB_UNREACHABLE, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey,
    PORT_BACKEND, PORT_REDIRECTS, PORT_ROUTER, names,
};
use overlay_common::punt::{Kind, Reason};
use overlay_common::service::{Peer, RESERVED_SLOTS, SLOTS, SlotKey};
use overlay_common::verdict::testing::Memory;
use overlay_common::wire::{Ip16, Mac, be16, map_v4};

use super::checks::*;
use super::frames::*;
use super::object::{Action, Hook, Object, PORT, UPLINK, now};
use super::world::*;

pub const VIP: Ip4 = [10, 0, 0, 200];

/// Kinds of packets, all with correct checksums.
#[derive(Clone, Copy, Debug)]
pub enum Packet {
    Tcp4,
    Udp4,
    /// UDP over IPv4 without a checksum, which is allowed.
    Unsummed4,
    Tcp6,
    Udp6,
}

pub const PACKETS: [Packet; 5] = [
    Packet::Tcp4,
    Packet::Udp4,
    Packet::Unsummed4,
    Packet::Tcp6,
    Packet::Udp6,
];

impl Packet {
    pub fn frame(
        self,
        (src_mac, src): (Mac, Ip4),
        (dst_mac, dst): (Mac, Ip4),
        ports: (u16, u16),
    ) -> Vec<u8> {
        let data = b"seven b";
        let tcp = |sum: &dyn Fn(&TcpHeader) -> u16| {
            let mut header = TcpHeader::new(ports.0, ports.1, 7, 65_000);
            header.syn = true;
            header.checksum = sum(&header);
            [&header.to_bytes()[..], data].concat()
        };
        let udp = |sum: &dyn Fn(&UdpHeader) -> u16| {
            let mut header = UdpHeader {
                source_port: ports.0,
                destination_port: ports.1,
                length: 8 + data.len() as u16,
                checksum: 0,
            };
            header.checksum = sum(&header);
            [&header.to_bytes()[..], data].concat()
        };
        let (src6, dst6) = (ip6(src), ip6(dst));
        let (ethertype, packet) = match self {
            Packet::Tcp4 => {
                let tcp = tcp(&|h| h.calc_checksum_ipv4_raw(src, dst, data).unwrap());
                (IP, ipv4(src, dst, 0, TCP, &tcp))
            }
            Packet::Udp4 => {
                let udp = udp(&|h| h.calc_checksum_ipv4_raw(src, dst, data).unwrap());
                (IP, ipv4(src, dst, 0, UDP, &udp))
            }
            Packet::Unsummed4 => (IP, ipv4(src, dst, 0, UDP, &udp(&|_| 0))),
            Packet::Tcp6 => {
                let tcp = tcp(&|h| h.calc_checksum_ipv6_raw(src6, dst6, data).unwrap());
                (IP6, ipv6(src6, dst6, 0, TCP, 64, &tcp))
            }
            Packet::Udp6 => {
                let udp = udp(&|h| h.calc_checksum_ipv6_raw(src6, dst6, data).unwrap());
                (IP6, ipv6(src6, dst6, 0, UDP, 64, &udp))
            }
        };
        eth(dst_mac, src_mac, ethertype, &packet)
    }
}

pub fn end(ip: Ip4) -> (Mac, Ip4) {
    (mac(ip), ip)
}

/// The world with a service, of which R and B are tasks.
pub fn service_tables() -> Memory {
    let mut tables = tables();
    let key = |ip| FdbKey::new(VNI, mac(ip));
    tables
        .fdb
        .insert(key(VIP), FdbEntry::service().identified(1));
    for ip in [R, B] {
        let entry = tables.fdb[&key(ip)].with(FDB_BACKEND).identified(1);
        tables.fdb.insert(key(ip), entry);
    }
    for (ifindex, port) in &mut tables.ports {
        port.ip6[0] = ip6(if *ifindex == PORT_A { A } else { B });
    }
    tables.ports.get_mut(&PORT_B).unwrap().flags = PORT_BACKEND;
    tables
}

/// Distributes the first `count` slots of the VIPs over these backends.
fn set_slots(object: &mut Object, backends: &[Ip4], count: u32) {
    let mut slots = HashMap::new();
    for (slot, backend) in (0..count).zip(backends.iter().cycle()) {
        for address in [map_v4 as fn(Ip4) -> Ip16, ip6] {
            let peer = Peer {
                ip: address(*backend),
                mac: mac(*backend),
                port: [0; 2],
            };
            slots.insert(SlotKey::new(VNI, address(VIP), slot), peer);
        }
    }
    object.insert(names::SLOTS, &slots);
}

pub fn set_backends(object: &mut Object, backends: &[Ip4]) {
    set_slots(object, backends, SLOTS);
}

/// That world, in which only `backend` gets new connections.
pub fn object(backend: Option<Ip4>) -> Object {
    let mut tables = service_tables();
    if backend == Some(A) {
        let entry = FdbEntry::local(PORT_A).with(FDB_BACKEND).identified(1);
        tables.fdb.insert(FdbKey::new(VNI, mac(A)), entry);
    }
    let mut object = Object::load(&tables);
    set_backends(&mut object, backend.as_slice());
    object
}

/// The last byte of the backend's address that a frame to the VIP gets.
fn backend_of(object: &mut Object, frame: &[u8]) -> u8 {
    let bytes = object.run(Hook::PortTc, frame).bytes;
    bytes[bytes.len() - frame.len() + 5]
}

#[test]
fn a_connection_stays_with_its_backend_and_a_new_one_is_balanced_anew() {
    let mut object = object(None);
    let syns = (40_000..40_100).map(|port| Packet::Tcp4.frame(end(A), end(VIP), (port, 80)));
    // These slots are enough, as in a full map.
    set_slots(&mut object, &[R, B], RESERVED_SLOTS);
    let first: Vec<u8> = syns
        .clone()
        .map(|syn| backend_of(&mut object, &syn))
        .collect();
    for backend in [R, B] {
        assert!(first.iter().filter(|it| **it == backend[3]).count() > 30);
    }
    set_backends(&mut object, &[B]);
    for (syn, first) in syns.zip(first) {
        assert_eq!(backend_of(&mut object, &later(syn.clone())), first);
        // Only its task can tell whether a SYN is a late one.
        assert_eq!(backend_of(&mut object, &syn), first);
        let mut reset = syn.clone();
        reset[47] = overlay_common::conntrack::tcp::RST;
        assert_eq!(backend_of(&mut object, &reset), first);
        assert_eq!(backend_of(&mut object, &syn), B[3]);
    }
}

#[test]
fn a_flow_never_leads_to_a_later_owner_of_its_backends_address() {
    let mut object = object(None);
    let far = FdbEntry::remote(map_v4(VTEP_R)).with(FDB_BACKEND);
    let place = |ip, entry| HashMap::from([(FdbKey::new(VNI, mac(ip)), entry)]);
    let moved = |ip| {
        let entry = NeighbourEntry {
            mac: mac(NOBODY),
            _zero: [0; 2],
        };
        (NeighbourKey::new(VNI, ip), entry)
    };
    let changes: [(&str, Change<'_>); 5] = [
        ("no task", &|it| it.insert(names::FDB, &place(R, far))),
        ("a task of another service", &|it| {
            it.insert(names::FDB, &place(R, far.identified(2)))
        }),
        ("another MAC", &|it| {
            it.insert(names::NEIGHBOURS, &[map_v4(R), ip6(R)].map(moved).into())
        }),
        ("the VIP of another service", &|it| {
            it.insert(names::FDB, &place(VIP, FdbEntry::service().identified(2)))
        }),
        ("unreachable", &|it| {
            it.insert(
                names::FDB,
                &place(R, far.identified(1).with(FDB_UNREACHABLE)),
            )
        }),
    ];
    for (port, (what, change)) in (40_000..).zip(changes) {
        let frames = PACKETS.map(|packet| packet.frame(end(A), end(VIP), (port, 80)));
        object.fill(&service_tables());
        set_backends(&mut object, &[R]);
        for frame in &frames {
            assert_eq!(backend_of(&mut object, frame), R[3]);
        }
        set_backends(&mut object, &[B]);
        change(&mut object);
        for (packet, frame) in PACKETS.into_iter().zip(frames) {
            let is_tcp = matches!(packet, Packet::Tcp4 | Packet::Tcp6);
            let waits = what == "unreachable" && is_tcp;
            if is_tcp && !waits {
                // The agent gets the first segment, and resets the connection.
                let first = later(frame.clone());
                let outcome = object.run(Hook::PortTc, &first);
                assert_eq!(punted(&outcome, Kind::FromPort, Reason::NoBackend), first);
            }
            let expected = if waits { R } else { B };
            let backend = backend_of(&mut object, &later(frame));
            assert_eq!(backend, expected[3], "{what}: {packet:?}");
        }
    }
}

type Change<'a> = &'a dyn Fn(&mut Object);

#[test]
fn a_far_backend_gets_it_and_its_answer_comes_from_the_service() {
    let mut object = object(Some(R));
    for packet in PACKETS {
        for (port, uplink) in PORT.into_iter().zip(UPLINK) {
            let what = format!("{packet:?} {port:?}");
            let asked = packet.frame(end(A), end(VIP), (40_000, 80));
            let outcome = object.run(port, &asked);
            assert_eq!(
                outcome.stats,
                [Stat::PortFrames, Stat::Encapsulated, Stat::Balanced],
                "{what}"
            );
            let expected = packet.frame(end(A), end(R), (40_001, 80));
            assert_eq!(outcome.bytes[50..], expected, "{what}");
            let answer = later(packet.frame(end(R), end(A), (80, 40_001)));
            let translated = later(packet.frame(end(VIP), end(A), (80, 40_000)));
            let outcome = object.run(uplink, &from_r(&answer));
            assert_eq!(
                outcome.stats,
                [Stat::UplinkFrames, Stat::Decapsulated],
                "{what}"
            );
            assert_eq!(outcome.bytes, translated, "{what}");
            // Packets that the backend sends on its own account keep its address.
            let other = later(packet.frame(end(R), end(A), (81, 40_001)));
            assert_eq!(object.run(uplink, &from_r(&other)).bytes, other, "{what}");
            // So do its replies to direct connections. The one from the port next to the client's
            // would look like the one through the VIP, and so gets another port.
            for (from, moves) in [(40_000, false), (40_001, true)] {
                let first = packet.frame(end(A), end(R), (from, 80));
                let sent = object.run(port, &first).bytes.split_off(50);
                let seen = source_port(&sent);
                assert_eq!(seen != from, moves, "{what}");
                assert_eq!(sent, packet.frame(end(A), end(R), (seen, 80)), "{what}");
                assert_eq!(
                    object.run(port, &acknowledgement(first)).bytes[50..],
                    acknowledgement(sent),
                    "{what}"
                );
                let [reply, direct] =
                    [seen, from].map(|to| later(packet.frame(end(R), end(A), (80, to))));
                assert_eq!(object.run(uplink, &from_r(&reply)).bytes, direct, "{what}");
                assert_eq!(
                    object.run(uplink, &from_r(&answer)).bytes,
                    translated,
                    "{what}"
                );
            }
        }
    }
}

#[test]
fn a_backend_on_the_same_host_and_one_that_asks_itself() {
    let mut object = object(Some(B));
    for packet in PACKETS {
        for hook in PORT {
            let asked = packet.frame(end(A), end(VIP), (1000, 80));
            let outcome = object.run(hook, &asked);
            assert_eq!(
                outcome.stats,
                [Stat::PortFrames, Stat::Switched, Stat::Balanced]
            );
            assert_eq!(outcome.bytes, packet.frame(end(A), end(B), (1000, 80)));
        }
    }
    let mut object = self::object(Some(A));
    for packet in PACKETS {
        for hook in PORT {
            let asked = packet.frame(end(A), end(VIP), (1000, 80));
            let outcome = object.run(hook, &asked);
            assert_eq!(outcome.action, Action::Redirect, "{packet:?} {hook:?}");
            assert_eq!(outcome.bytes, packet.frame(end(VIP), end(A), (1000, 80)));
            let answer = packet.frame(end(A), end(VIP), (80, 1000));
            let outcome = object.run(hook, &answer);
            assert_eq!(outcome.bytes, packet.frame(end(VIP), end(A), (80, 1000)));
        }
    }
}

fn source_port(frame: &[u8]) -> u16 {
    let at = if frame[12] == 8 { 34 } else { 54 };
    be16(frame[at], frame[at + 1])
}

/// Makes a segment that opens a connection one of an open connection. UDP stays as it is.
pub fn later(frame: Vec<u8>) -> Vec<u8> {
    with_flags(frame, |flags| flags | 0x10)
}

/// Same as [`later`], without the SYN that only a server's first segment has.
fn acknowledgement(frame: Vec<u8>) -> Vec<u8> {
    with_flags(frame, |_| 0x10)
}

fn with_flags(mut frame: Vec<u8>, change: impl Fn(u8) -> u8) -> Vec<u8> {
    let (protocol, tcp) = if frame[12] == 8 { (23, 34) } else { (20, 54) };
    if frame[protocol] == TCP {
        let (old, new) = (frame[tcp + 13], change(frame[tcp + 13]));
        frame[tcp + 13] = new;
        let sum = checksum::update(
            be16(frame[tcp + 16], frame[tcp + 17]),
            old.into(),
            new.into(),
        );
        frame[tcp + 16..tcp + 18].copy_from_slice(&sum.to_be_bytes());
    }
    frame
}

/// A's port is the host's router port. The host sends what B has asked a service to R.
#[test]
fn what_the_host_has_redirected_is_answered_by_way_of_the_host() {
    let mut tables: Memory = tables();
    tables.ports.get_mut(&PORT_A).unwrap().flags = PORT_ROUTER | PORT_REDIRECTS;
    for (ip, flag) in [(A, FDB_ROUTER), (B, FDB_BACKEND), (R, FDB_BACKEND)] {
        let entry = tables.fdb.get_mut(&FdbKey::new(VNI, mac(ip))).unwrap();
        *entry = entry.with(flag);
    }
    let mut object = Object::load(&tables);
    let arrives = |object: &mut Object, hook, frame: &[u8]| {
        let outcome = object.run(hook, &from_r(frame));
        (outcome.stats[1], outcome.bytes)
    };
    for (port, packet) in (5000..).zip(PACKETS) {
        for (port, (port_hook, uplink)) in (port..).step_by(100).zip(PORT.into_iter().zip(UPLINK)) {
            let what = format!("{packet:?} {port_hook:?}");
            let asked = packet.frame((mac(A), B), end(R), (port, 80));
            let answer = later(packet.frame(end(R), end(B), (80, port)));
            let direct = (Stat::Decapsulated, answer.clone());
            assert_eq!(arrives(&mut object, uplink, &answer), direct, "{what}");
            let outcome = object.run(port_hook, &asked);
            assert_eq!(outcome.bytes[50..], asked, "{what}");
            let mut to_host = answer.clone();
            to_host[..6].copy_from_slice(&mac(A));
            let led = (Stat::Routed, to_host);
            assert_eq!(arrives(&mut object, uplink, &answer), led, "{what}");
            // Other connections between the two are direct.
            let other = packet.frame(end(R), end(B), (80, port + 1000));
            let direct = (Stat::Decapsulated, other.clone());
            assert_eq!(arrives(&mut object, uplink, &other), direct, "{what}");
            if !matches!(packet, Packet::Tcp4 | Packet::Tcp6) {
                continue;
            }
            // The server opens a connection of its own from that port.
            let syn = packet.frame(end(R), end(B), (80, port));
            assert_eq!(arrives(&mut object, uplink, &syn).1, syn, "{what}");
            assert_eq!(arrives(&mut object, uplink, &answer).1, answer, "{what}");
        }
    }
}

/// B's port is the host's router port. A answers another container of this host.
#[test]
fn what_the_host_has_redirected_to_a_neighbour_is_answered_by_way_of_the_host() {
    const PORT_C: u32 = 9;
    let mut tables: Memory = tables();
    tables.ports.get_mut(&PORT_A).unwrap().flags = PORT_BACKEND;
    let key = FdbKey::new(VNI, mac(NOBODY));
    tables.fdb.insert(key, FdbEntry::local(PORT_C));
    let mut object = Object::load(&tables);
    let flow = FlowKey {
        vni: VNI,
        protocol: TCP.into(),
        src: map_v4(A),
        dst: map_v4(NOBODY),
        ports: [0, 80, 0x13, 0x88],
    };
    let key = Key {
        port: PORT_C,
        kind: conntrack::Kind::REPLY,
        flow,
    };
    let mut entry = Entry::default();
    entry.peer.set_router(&mac(B));
    entry.last_seen = now();
    object.insert(names::CT_TRANSIENT, &HashMap::from([(key, entry)]));
    for hook in PORT {
        for (port, to, stat) in [(5000, B, Stat::Routed), (5001, NOBODY, Stat::Switched)] {
            let answer = later(Packet::Tcp4.frame(end(A), end(NOBODY), (80, port)));
            let outcome = object.run(hook, &answer);
            assert_eq!(outcome.stats, [Stat::PortFrames, stat], "{hook:?}");
            assert_eq!(outcome.bytes[..6], mac(to), "{hook:?}");
            assert_eq!(outcome.bytes[6..], answer[6..], "{hook:?}");
        }
    }
}

#[test]
fn what_no_backend_can_have_is_the_agents() {
    let mut object = object(None);
    let ping = eth(mac(VIP), mac(A), IP, &ipv4(A, VIP, 0, ICMP, &echo()));
    let asked = Packet::Tcp4.frame(end(A), end(VIP), (1000, 80));
    let cut = eth(mac(VIP), mac(A), IP, &ipv4(A, VIP, 0, UDP, &[0; 3]));
    for frame in [ping, asked, cut] {
        for hook in PORT {
            let outcome = object.run(hook, &frame);
            assert_eq!(punted(&outcome, Kind::FromPort, Reason::NoBackend), frame);
        }
    }
    // Nobody has a service's MAC, so frames that claim to come from it are forged.
    let inner = Packet::Udp4.frame(end(VIP), end(A), (80, 1000));
    for hook in UPLINK {
        assert_eq!(object.run(hook, &from_r(&inner)).action, Action::Drop);
    }
    let mut from_nowhere = vxlan6(VTEP_R, VTEP, 0, VNI, &inner);
    from_nowhere[22..38].fill(0);
    for hook in [Hook::UplinkXdp, Hook::UplinkTc] {
        assert_ne!(object.run(hook, &from_nowhere).action, Action::Redirect);
    }
}
