//! Redispatch, with generated tasks that accept, refuse or ignore each connection. The test plays the
//! client and the tasks, and checks every frame that the programs give them.
//!
//! ```text
//!   a: a container, or the router ── the programs ── R's VTEP ── the tasks 10.0.0.20 and up
//! ```

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use etherparse::{
    Icmpv4Type, Icmpv6Type, NetSlice, PacketBuilder, SlicedPacket, TcpHeader, TcpOptionElement,
    TransportSlice, icmpv4, icmpv6,
};
use overlay_common::counters::DropReason;
use overlay_common::layout::{
    FDB_BACKEND, FDB_ROUTER, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, PORT_ROUTER, names,
};
use overlay_common::punt::{self, Kind};
use overlay_common::redispatch::ATTEMPTS;
use overlay_common::redispatch::Mark;
use overlay_common::redispatch::tasks::{FIRST_SLOT, HEAD_SLOT, Head, name_of_port};
use overlay_common::service::{Peer, SlotKey};
use overlay_common::wire::{Family, Mac, OUTER_V4_LEN, ip16, map_v4};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::checks::from_r;
use super::frames::{Ip4, TCP};
use super::object::{Action, Beside, Hook, Object, Outcome, PORT, UPLINK};
use super::service::{VIP, service_tables};
use super::world::*;

const CONNECTIONS: u16 = 150;
const OUTSIDE: Ip4 = [203, 0, 113, 9];
const PUBLISHED: Mark = Mark {
    host_port: 8080,
    is_from_host: false,
};
/// Longer than the time within which a SYN is a duplicate.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(220);
const DATA: &[u8] = b"GET /";

/// How a task treats one connection.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Behaviour {
    Listens,
    Resets,
    /// Its firewall answers with an ICMP error.
    Rejects,
    Ignores,
}

/// What the client has got.
#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Accepted(usize),
    Refused,
}

#[derive(Debug)]
struct Connection {
    port: u16,
    is_ipv6: bool,
    is_published: bool,
    has_data: bool,
    /// The index of the hook.
    hook: usize,
    tasks: Vec<Behaviour>,
    /// The tasks that have ignored a SYN, each with that SYN.
    unanswered: Vec<(usize, Segment)>,
    /// The task that has got the last SYN.
    last: Option<usize>,
    /// Whether it has ignored one with data.
    is_pinned: bool,
    end: Option<End>,
}

/// A TCP segment, with its addresses.
#[derive(Clone, Debug, PartialEq)]
struct Segment {
    macs: [Mac; 2],
    ips: [IpAddr; 2],
    header: TcpHeader,
    data: Vec<u8>,
}

#[test]
fn generated_tasks_at_a_vip() {
    for count in [1, 3, 8, 12] {
        exercise(count, false);
    }
}

#[test]
fn generated_tasks_at_a_published_port() {
    for count in [1, 3, 8, 12] {
        exercise(count, true);
    }
}

fn exercise(count: usize, is_published: bool) {
    let (mut object, mut rng) = (
        object(count, is_published),
        StdRng::seed_from_u64(count as u64),
    );
    let mut all = Vec::from_iter((0..CONNECTIONS).map(|number| {
        // Listeners are rare in some connections, and common in others.
        let odds = rng.random_range(2..=4 * count);
        let behaviour = |_| match rng.random_range(0..odds + 2) {
            0 => Behaviour::Listens,
            1 if number % 2 == 0 => Behaviour::Ignores,
            2 => Behaviour::Rejects,
            _ => Behaviour::Resets,
        };
        let tasks = Vec::from_iter((0..count).map(behaviour));
        Connection {
            port: 40_000 + 2 * number,
            is_ipv6: rng.random(),
            is_published,
            has_data: rng.random_ratio(1, 4),
            hook: rng.random_range(0..2),
            tasks,
            unanswered: Vec::new(),
            last: None,
            is_pinned: false,
            end: None,
        }
    }));
    for round in 0..count.min(5) + 1 {
        for connection in all.iter_mut().filter(|connection| connection.end.is_none()) {
            connection.send_syn(&mut object, round == 0);
        }
        std::thread::sleep(RETRANSMISSION_TIMEOUT);
    }
    for connection in &all {
        let has = |behaviour| {
            connection
                .tasks
                .iter()
                .filter(|task| **task == behaviour)
                .count()
        };
        match connection.end {
            Some(End::Accepted(task)) => connection.check_established(&mut object, task),
            Some(End::Refused) if count <= ATTEMPTS => {
                assert_eq!(
                    has(Behaviour::Listens) + has(Behaviour::Ignores),
                    0,
                    "{connection:?}"
                );
            }
            Some(End::Refused) => {}
            None => {
                assert!(
                    connection.is_pinned || has(Behaviour::Listens) == 0 || count > ATTEMPTS,
                    "{connection:?}"
                );
                connection.check_slow_answer(&mut object);
            }
        }
    }
    let ends =
        |is_wanted: fn(Option<End>) -> bool| all.iter().filter(|one| is_wanted(one.end)).count();
    assert!(ends(|end| end.is_none()) > 0 && ends(|end| end == Some(End::Refused)) > 0);
    assert!(ends(|end| matches!(end, Some(End::Accepted(_)))) > 10);
}

impl Connection {
    /// The client sends its SYN, and the tasks answer until one of them ends that.
    fn send_syn(&mut self, object: &mut Object, is_first: bool) {
        let syn = self.syn(is_first && self.has_data);
        let mut sent = self.run_port(object, &syn);
        let mut refusers = Vec::new();
        loop {
            let (task, got) = self.received_syn(&sent, &syn, refusers.is_empty());
            assert!(!refusers.contains(&task), "{self:?}: {task} is asked twice");
            if let Some(before) = self.last.replace(task).filter(|_| refusers.is_empty()) {
                let stays = self.is_pinned || self.tasks.len() == 1;
                assert_eq!(task == before, stays, "{self:?}");
            }
            let answer = match self.tasks[task] {
                Behaviour::Ignores => {
                    self.is_pinned |= !got.data.is_empty();
                    self.unanswered.push((task, got));
                    return;
                }
                Behaviour::Listens => got.answer(|header| header.syn = true).frame(),
                Behaviour::Resets => got.answer(|header| header.rst = true).frame(),
                Behaviour::Rejects => got.port_unreachable(),
            };
            let outcome = object.run(UPLINK[self.hook], &from_r(&answer));
            if outcome.drops == [DropReason::LateAnswer] {
                // A silent task may still accept.
                assert!(
                    !self.unanswered.is_empty() && self.tasks[task] != Behaviour::Listens,
                    "{self:?}"
                );
                return;
            }
            assert_eq!(outcome.action, Action::Redirect, "{self:?}: {outcome:?}");
            let marker = outcome.bytes.first_chunk().and_then(punt::decode);
            if marker.is_none() {
                self.end = Some(self.delivered(&outcome.bytes, &syn, task, refusers.len() + 1));
                return;
            }
            assert_eq!(marker.map(|marker| marker.kind), Some(Kind::ToRedispatch));
            assert_ne!(self.tasks[task], Behaviour::Listens);
            refusers.push(task);
            assert!(refusers.len() < ATTEMPTS, "{self:?}");
            assert_eq!(
                object.run(Hook::PuntXdp, &outcome.bytes).action,
                Action::Redirect
            );
            sent = object.run(Hook::AgentTc, &outcome.bytes);
        }
    }

    /// Checks that a task gets the client's SYN, which only has data if it is the original.
    fn received_syn(&self, sent: &Outcome, syn: &Segment, is_original: bool) -> (usize, Segment) {
        let (task, got) = self.received(sent);
        assert_eq!(
            got.data,
            if is_original { &syn.data[..] } else { &[] },
            "{self:?}"
        );
        let options =
            |segment: &Segment| Vec::from_iter(segment.header.options_iterator().flatten());
        assert_eq!(options(&got), options(syn));
        let expected = TcpHeader {
            source_port: got.header.source_port,
            checksum: got.header.checksum,
            options: got.header.options.clone(),
            ..syn.header.clone()
        };
        assert_eq!(got.header, expected);
        (task, got)
    }

    /// The task that a frame goes to, and what it gets.
    fn received(&self, sent: &Outcome) -> (usize, Segment) {
        assert_eq!(sent.action, Action::Redirect, "{self:?}: {sent:?}");
        assert_eq!(sent.bytes[..6], NEXT_HOP, "{self:?}: {sent:?}");
        let got = Segment::parse(&sent.bytes[OUTER_V4_LEN..]);
        let index = usize::from(got.macs[1][5] - task(0)[3]);
        let client = self.syn(false);
        assert_eq!(got.macs, [client.macs[0], mac(task(index))]);
        assert_eq!(got.ips, [client.ips[0], self.address(task(index))]);
        (index, got)
    }

    /// Checks that the client gets a task's answer from the address that it knows.
    fn delivered(&self, frame: &[u8], syn: &Segment, task: usize, attempts: usize) -> End {
        let is_accepted = self.tasks[task] == Behaviour::Listens;
        assert!(
            is_accepted || attempts == self.tasks.len().min(ATTEMPTS),
            "{self:?}"
        );
        if self.tasks[task] == Behaviour::Rejects {
            let Some(NetSlice::Ipv4(ip)) = SlicedPacket::from_ethernet(frame).unwrap().net else {
                return End::Refused;
            };
            assert_eq!(IpAddr::from(ip.header().source_addr()), syn.ips[1]);
            return End::Refused;
        }
        let got = Segment::parse(frame);
        assert_eq!(got.ips, [syn.ips[1], syn.ips[0]]);
        assert_eq!(
            (got.header.destination_port, got.header.syn),
            (self.port, is_accepted)
        );
        if is_accepted {
            End::Accepted(task)
        } else {
            End::Refused
        }
    }

    /// Checks that the first task to get a SYN wins with an answer that comes after all retransmissions.
    fn check_slow_answer(&self, object: &mut Object) {
        let (task, syn) = &self.unanswered[0];
        let answer = syn.answer(|header| header.syn = true);
        let got = Segment::parse(
            &object
                .run(UPLINK[self.hook], &from_r(&answer.frame()))
                .bytes,
        );
        assert_eq!(
            (got.ips[0], got.header.destination_port),
            (self.address(VIP), self.port),
            "{self:?}"
        );
        self.check_established(object, *task);
    }

    /// Checks that the connection stays with its task after late SYNs, and that other tasks get a reset.
    fn check_established(&self, object: &mut Object, task: usize) {
        let (syn, mut ack) = (self.syn(false), self.syn(false));
        (ack.header.syn, ack.header.ack) = (false, true);
        for (loser, late) in self.unanswered.iter().filter(|(other, _)| *other != task) {
            let answer = late.answer(|header| header.syn = true);
            let turned = object.run(UPLINK[self.hook], &from_r(&answer.frame()));
            let (receiver, Segment { header, .. }) =
                self.received(&object.run(Hook::AgentTc, &turned.bytes));
            let expected = (
                *loser,
                late.header.source_port,
                answer.header.acknowledgment_number,
            );
            assert_eq!(
                (receiver, header.source_port, header.sequence_number),
                expected,
                "{self:?}"
            );
            assert!(header.rst && !header.ack);
        }
        for segment in [&syn, &ack, &syn, &ack] {
            assert_eq!(
                self.received(&self.run_port(object, segment)).0,
                task,
                "{self:?}"
            );
        }
    }

    fn run_port(&self, object: &mut Object, segment: &Segment) -> Outcome {
        let beside = Beside {
            mark: self.is_published.then(|| PUBLISHED.encode()),
            ..Beside::default()
        };
        object
            .run_with(self.port_hook(), &segment.frame(), beside)
            .unwrap()
    }

    fn port_hook(&self) -> Hook {
        if self.is_published {
            Hook::PortTc
        } else {
            PORT[self.hook]
        }
    }

    fn syn(&self, has_data: bool) -> Segment {
        let (client, server) = (if self.is_published { OUTSIDE } else { A }, VIP);
        let mut header = TcpHeader::new(self.port, 80, u32::MAX - u32::from(self.port % 7), 64_240);
        header.syn = true;
        let options = [
            TcpOptionElement::MaximumSegmentSize(1410),
            TcpOptionElement::SelectiveAcknowledgementPermitted,
            TcpOptionElement::Timestamp(self.port.into(), 0),
            TcpOptionElement::WindowScale(7),
        ];
        header
            .set_options(&options[..usize::from(self.port % 5)])
            .unwrap();
        Segment {
            macs: [mac(A), mac(server)],
            ips: [client, server].map(|ip| self.address(ip)),
            header,
            data: if has_data { DATA.to_vec() } else { Vec::new() },
        }
    }

    fn address(&self, ip: Ip4) -> IpAddr {
        if self.is_ipv6 {
            ip6(ip).into()
        } else {
            ip.into()
        }
    }
}

impl Segment {
    /// Panics unless the checksums and lengths are right.
    fn parse(frame: &[u8]) -> Segment {
        let packet = SlicedPacket::from_ethernet(frame).unwrap();
        let Some(TransportSlice::Tcp(tcp)) = packet.transport else {
            panic!("no TCP in {frame:?}");
        };
        let (ips, checksum) = match packet.net {
            Some(NetSlice::Ipv4(ip)) => {
                let ip = ip.header().to_header();
                assert_eq!(ip.header_checksum, ip.calc_header_checksum());
                let checksum = tcp.calc_checksum_ipv4(ip.source, ip.destination);
                ([ip.source, ip.destination].map(IpAddr::from), checksum)
            }
            Some(NetSlice::Ipv6(ip)) => {
                let ip = ip.header().to_header();
                let checksum = tcp.calc_checksum_ipv6(ip.source, ip.destination);
                ([ip.source, ip.destination].map(IpAddr::from), checksum)
            }
            _ => panic!("no IP in {frame:?}"),
        };
        assert_eq!(tcp.checksum(), checksum.unwrap());
        Segment {
            macs: [6, 0].map(|at| *frame[at..].first_chunk().unwrap()),
            ips,
            header: tcp.to_header(),
            data: tcp.payload().to_vec(),
        }
    }

    fn frame(&self) -> Vec<u8> {
        let mut frame = Vec::new();
        let packet = builder(self.macs, self.ips).tcp_header(self.header.clone());
        packet.write(&mut frame, &self.data).unwrap();
        frame
    }

    /// The segment that acknowledges this SYN.
    fn answer(&self, set_flags: impl Fn(&mut TcpHeader)) -> Segment {
        let mut header =
            TcpHeader::new(self.header.destination_port, self.header.source_port, 0, 0);
        let len = self.data.len() as u32 + 1;
        (header.ack, header.acknowledgment_number) =
            (true, self.header.sequence_number.wrapping_add(len));
        set_flags(&mut header);
        Segment {
            macs: [self.macs[1], self.macs[0]],
            ips: [self.ips[1], self.ips[0]],
            header,
            data: Vec::new(),
        }
    }

    fn port_unreachable(&self) -> Vec<u8> {
        let (Segment { macs, ips, .. }, mut frame) = (self.answer(|_| {}), Vec::new());
        let (packet, quoted) = (builder(macs, ips), &self.frame()[14..]);
        let closed = Icmpv4Type::DestinationUnreachable(icmpv4::DestUnreachableHeader::Port);
        let closed6 = Icmpv6Type::DestinationUnreachable(icmpv6::DestUnreachableCode::Port);
        match ips[0] {
            IpAddr::V4(_) => packet.icmpv4(closed).write(&mut frame, quoted).unwrap(),
            IpAddr::V6(_) => packet.icmpv6(closed6).write(&mut frame, quoted).unwrap(),
        }
        frame
    }
}

fn builder(
    macs: [Mac; 2],
    ips: [IpAddr; 2],
) -> etherparse::PacketBuilderStep<etherparse::IpHeaders> {
    let ethernet = PacketBuilder::ethernet2(macs[0], macs[1]);
    match ips {
        [IpAddr::V4(src), IpAddr::V4(dst)] => ethernet.ipv4(src.octets(), dst.octets(), 64),
        [src, dst] => ethernet.ipv6(ip16(src), ip16(dst), 64),
    }
}

fn task(index: usize) -> Ip4 {
    [10, 0, 0, 20 + index as u8]
}

/// The programs, with a service of so many tasks. For a published port, A is the host's router.
fn object(count: usize, is_published: bool) -> Object {
    let (mut tables, mut slots) = (service_tables(), HashMap::new());
    if is_published {
        tables.ports.get_mut(&PORT_A).unwrap().flags = PORT_ROUTER;
        let router = FdbEntry::local(PORT_A).with(FDB_ROUTER);
        tables.fdb.insert(FdbKey::new(VNI, mac(A)), router);
    }
    let head = Head {
        service: 1,
        len: count as u32,
        preferred: count as u32,
        is_sticky: false,
    };
    for (family, address) in [(Family::V4, map_v4 as fn(Ip4) -> _), (Family::V6, ip6)] {
        let name = match is_published {
            true => name_of_port(family, TCP.into(), PUBLISHED.host_port, 80),
            false => address(VIP),
        };
        slots.insert(SlotKey::new(VNI, name, HEAD_SLOT), head.to_slot());
        for (slot, ip) in (FIRST_SLOT..).zip((0..count).map(task)) {
            let (mac, ip, port) = (mac(ip), address(ip), [0; 2]);
            let place = FdbEntry::remote(map_v4(VTEP_R)).with(FDB_BACKEND);
            tables
                .fdb
                .insert(FdbKey::new(VNI, mac), place.identified(1));
            let entry = NeighbourEntry { mac, _zero: [0; 2] };
            tables.neighbours.insert(NeighbourKey::new(VNI, ip), entry);
            slots.insert(SlotKey::new(VNI, name, slot), Peer { ip, mac, port });
        }
    }
    let mut object = Object::load(&tables);
    object.insert(names::SLOTS, &slots);
    object.only_counts_drops = true;
    object
}
