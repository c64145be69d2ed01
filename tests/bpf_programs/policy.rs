//! Policies, which are applied at a container's port, and rate limits of ports.

use std::net::IpAddr;

use overlay_common::conntrack::{self, Scratch, Untracked};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{FdbEntry, FdbKey, PORT_POLICED, names};
use overlay_common::policy::Direction::{self, Egress, Ingress};
use overlay_common::policy::ICMP;
use overlay_common::punt::Kind;
use overlay_common::verdict::testing::Memory;
use overlay_common::verdict::testing::Slice;
use overlay_common::wire::OUTER_V4_LEN;
use overlay_common::wire::{Family, map_v4};
use overlay_core::policy::PortRange;
use overlay_core::rules::{Effect, Peer, Ports, Rule, RuleSet, digest};

use super::checks::*;
use super::frames::*;
use super::object::{Action, Hook, Object, PORT, UPLINK};
use super::world::*;

/// The identities of the services to which R and A belong.
pub const OF_R: u32 = 77;
const OF_A: u32 = 78;

/// A rule for a protocol with its first and last port, or for all.
pub fn allow(peer: Peer, ports: Option<(u8, u16, u16)>) -> Rule {
    let ports = ports.map(|(protocol, first, last)| Ports {
        protocol,
        range: PortRange { first, last },
    });
    Rule {
        ports: ports.map(|ports| vec![ports]),
        ..Rule::allow(vec![peer])
    }
}

pub fn deny(peer: Peer, ports: Option<(u8, u16, u16)>) -> Rule {
    let action = Effect::Deny;
    Rule {
        action,
        ..allow(peer, ports)
    }
}

/// Applies these rules to the endpoints behind both ports.
pub fn police(tables: &mut Memory, direction: Direction, rules: &[Rule]) {
    let set = RuleSet::compile(digest(&rules), rules.to_vec(), Vec::new());
    tables.rules.extend(set.entries());
    for ifindex in [PORT_A, PORT_B] {
        let filter = tables.filters.entry(ifindex).or_default();
        match direction {
            Ingress => filter.ingress.network = set.id(),
            Egress => filter.egress.network = set.id(),
        }
        tables.ports.get_mut(&ifindex).unwrap().flags |= PORT_POLICED;
    }
    let mut change = |ip, change: &dyn Fn(FdbEntry) -> FdbEntry| {
        let key = FdbKey::new(VNI, mac(ip));
        let entry = change(tables.fdb[&key]);
        tables.fdb.insert(key, entry);
    };
    change(R, &|entry| entry.identified(OF_R));
    change(A, &|entry| entry.policed(true).identified(OF_A));
    change(B, &|entry| entry.policed(true));
}

pub fn tables_with(direction: Direction, rules: &[Rule]) -> Memory {
    let mut tables = tables_over(Family::V4);
    police(&mut tables, direction, rules);
    tables
}

fn policed(rules: &[Rule]) -> Object {
    Object::load(&tables_with(Ingress, rules))
}

fn sent(object: &mut Object, frame: &[u8]) {
    for hook in PORT {
        assert_eq!(object.run(hook, frame).drops, [], "{hook:?}");
    }
}

fn segment(src: Ip4, dst: Ip4, ports: (u16, u16), flags: u8) -> Vec<u8> {
    let mut tcp = tcp(ports.0, ports.1, b"abc");
    tcp[13] = flags;
    eth(mac(dst), mac(src), IP, &ipv4(src, dst, 0, TCP, &tcp))
}

fn datagram(src: Ip4, dst: Ip4, ports: (u16, u16)) -> Vec<u8> {
    let udp = udp(ports.0, ports.1, b"abc");
    eth(mac(dst), mac(src), IP, &ipv4(src, dst, 0, UDP, &udp))
}

fn ping(kind: u8) -> Vec<u8> {
    let mut message = echo();
    message[0] = kind;
    eth(mac(A), mac(R), IP, &ipv4(R, A, 0, 1, &message))
}

const SYN: u8 = 2;
const ACK: u8 = 16;

fn comes_in(object: &mut Object, inner: &[u8]) {
    sends(object, &UPLINK, Stat::Decapsulated, &from_r(inner), inner);
}

/// Only a SYN for the task A has a response, which goes to the sender's host.
fn is_denied(object: &mut Object, inner: &[u8]) {
    let mut parsed = Scratch::default();
    conntrack::parse(&Slice::new(inner), &Untracked, &mut parsed, 0, VNI);
    if !parsed.packet.is_syn() || *parsed.dst_mac() != mac(A) {
        return drops(object, &UPLINK, DropReason::Policy, &from_r(inner));
    }
    let sequence = parsed.packet.tcp_sequence();
    for hook in UPLINK {
        let outcome = object.run(hook, &from_r(inner));
        assert!(outcome.is_denial(), "{hook:?}: {outcome:?}");
        let sent = object.run(Hook::AgentTc, &outcome.bytes);
        assert_eq!(
            (sent.action, &sent.bytes[..6]),
            (Action::Redirect, &NEXT_HOP[..])
        );
        conntrack::parse(
            &Slice::new(&sent.bytes),
            &Untracked,
            &mut parsed,
            OUTER_V4_LEN,
            VNI,
        );
        assert!(
            parsed.packet.is_denial() && *parsed.dst_mac() == mac(R),
            "{sent:?}"
        );
        assert_eq!(parsed.packet.tcp_acknowledgement(), sequence);
    }
}

#[test]
fn audit_mode_counts_each_packet_and_changes_no_verdict() {
    let with = |action, ports| Rule {
        action,
        ..allow(Peer::Any, ports)
    };
    let port = |port| Some((TCP, port, port));
    let rules = [
        allow(Peer::Any, None),
        deny(Peer::Any, port(25)),
        with(Effect::AuditIsolate, None),
        with(Effect::AuditAllow, Some((TCP, 25, 81))),
        with(Effect::AuditDeny, port(81)),
    ];
    let mut object = policed(&rules);
    is_denied(&mut object, &segment(R, A, (1000, 25), SYN));
    comes_in(&mut object, &segment(R, A, (1000, 80), SYN));
    for (port, flags) in [(81, SYN), (82, SYN), (82, ACK), (82, ACK)] {
        let frame = from_r(&segment(R, A, (1000, port), flags));
        for hook in UPLINK {
            let outcome = object.run(hook, &frame);
            assert_ne!(outcome.action, Action::Drop, "{hook:?} {port}");
            assert_eq!(outcome.drops, [DropReason::PolicyAudit], "{hook:?} {port}");
        }
    }
}

#[test]
fn only_what_a_rule_allows_comes_in() {
    let rules = [
        allow(Peer::Service(OF_R), Some((TCP, 80, 90))),
        deny(Peer::Any, Some((TCP, 85, 85))),
        allow(IpAddr::from(B).into(), Some((UDP, 0, u16::MAX))),
    ];
    let mut object = policed(&rules);
    for (port, comes) in [
        (79, false),
        (80, true),
        (85, false),
        (90, true),
        (91, false),
    ] {
        for flags in [SYN, SYN | ACK, ACK] {
            let frame = segment(R, A, (1000, port), flags);
            match comes {
                true => comes_in(&mut object, &frame),
                false => is_denied(&mut object, &frame),
            }
        }
    }
    is_denied(&mut object, &datagram(R, A, (1000, 80)));
    is_denied(&mut object, &ping(8));
    // Replies, errors and address resolution need no rule.
    for kind in [0, 3, 11] {
        comes_in(&mut object, &ping(kind));
    }
    let request = arp(1, mac(R), R, mac(A), A);
    comes_in(&mut object, &eth(mac(A), mac(R), ARP, &request));
    // The rules apply to B as well. A belongs to another service than R, so it isn't
    // allowed.
    drops(
        &mut object,
        &PORT,
        DropReason::Policy,
        &segment(A, B, (1000, 80), SYN),
    );
    // Policies also apply to frames from the agent.
    let agent = [Hook::AgentTc];
    let denied = from_agent(Kind::ToPort, PORT_A, VTEP, &datagram(R, A, (1000, 80)));
    drops(&mut object, &agent, DropReason::Policy, &denied);
    let inner = datagram(B, A, (1000, 80));
    let allowed = from_agent(Kind::ToPort, PORT_A, VTEP, &inner);
    sends(&mut object, &agent, Stat::AgentToPort, &allowed, &inner);
}

#[test]
fn what_an_endpoint_has_begun_is_answered() {
    let mut object = policed(&[]);
    let answers = [
        (
            segment(A, R, (40_000, 22), SYN),
            segment(R, A, (22, 40_000), SYN | ACK),
        ),
        (datagram(A, R, (40_000, 53)), datagram(R, A, (53, 40_000))),
        (datagram(A, R, (123, 123)), datagram(R, A, (123, 123))),
    ];
    for (question, answer) in &answers {
        is_denied(&mut object, answer);
        sent(&mut object, question);
        comes_in(&mut object, answer);
    }
    // Addresses and ports of a possible reply don't allow anybody to open a connection.
    is_denied(&mut object, &segment(R, A, (22, 40_000), SYN));
    is_denied(&mut object, &segment(R, A, (23, 40_000), ACK));
    // If A sends what looks like a reply, that doesn't count as the start of a
    // connection.
    sent(&mut object, &segment(A, R, (80, 50_000), SYN | ACK));
    is_denied(&mut object, &segment(R, A, (50_000, 80), ACK));
}

#[test]
fn a_new_rule_ends_the_flows_that_it_denies() {
    let mut object = policed(&[allow(Peer::Any, None)]);
    let (request, reply) = (datagram(R, A, (123, 123)), datagram(A, R, (123, 123)));
    for _ in 0..2 {
        comes_in(&mut object, &request);
        sent(&mut object, &reply);
    }
    object.fill(&tables_with(Ingress, &[]));
    for _ in 0..2 {
        is_denied(&mut object, &request);
        sent(&mut object, &reply);
    }
}

#[test]
fn egress_rules_apply_to_all_but_replies() {
    let rules = [allow(Peer::Service(OF_R), Some((TCP, 22, 22)))];
    let mut object = Object::load(&tables_with(Egress, &rules));
    let is_refused =
        |object: &mut Object, frame: &[u8]| drops(object, &PORT, DropReason::Policy, frame);
    sent(&mut object, &segment(A, R, (40_000, 22), SYN));
    is_refused(&mut object, &segment(A, R, (40_000, 23), SYN));
    is_refused(&mut object, &segment(A, B, (40_000, 22), SYN));
    let icmp = |kind| {
        let mut message = echo();
        message[0] = kind;
        eth(mac(R), mac(A), IP, &ipv4(A, R, 0, ICMP, &message))
    };
    for (request, reply) in [
        (
            segment(R, A, (40_000, 80), SYN),
            segment(A, R, (80, 40_000), SYN | ACK),
        ),
        (
            datagram(R, A, (2000, 50_000)),
            datagram(A, R, (50_000, 2000)),
        ),
        (ping(8), icmp(0)),
    ] {
        is_refused(&mut object, &reply);
        comes_in(&mut object, &request);
        sent(&mut object, &reply);
    }
    // Neither a reply's ports nor a fragment without a first one get anything else out.
    is_refused(&mut object, &segment(A, R, (80, 40_000), SYN));
    is_refused(&mut object, &icmp(8));
    let whole = ipv4(A, R, 0, UDP, &udp(1, 2, &[0; 64]));
    is_refused(
        &mut object,
        &eth(mac(R), mac(A), IP, &fragment(whole, 0x0010)),
    );
    sent(
        &mut object,
        &eth(mac(R), mac(A), ARP, &arp(2, mac(A), A, mac(R), R)),
    );
}

#[test]
fn what_hides_its_ports_is_denied_if_anything_like_it_is() {
    let tcp80 = Some((TCP, 80, 80));
    let whole = ipv4(R, A, 0, TCP, &tcp(1000, 80, &[0; 64]));
    let fragment = |offset| eth(mac(A), mac(R), IP, &fragment(whole.clone(), offset));
    let mut options = eth(mac(A), mac(R), IP, &whole);
    options[14] = 0x46;
    fix_ipv4_checksum(&mut options[14..]);
    for (rules, closed) in [
        (vec![allow(Peer::Any, tcp80)], true),
        (vec![allow(Peer::Any, None), deny(Peer::Any, tcp80)], false),
    ] {
        let mut object = policed(&rules);
        let judged = if closed { comes_in } else { is_denied };
        judged(&mut object, &fragment(0x2000));
        // Without the first fragment, this one is useless, so it may pass.
        comes_in(&mut object, &fragment(0x0010));
        // This one could overwrite the first fragment's TCP flags.
        is_denied(&mut object, &fragment(0x2001));
        is_denied(&mut object, &options);
    }
}

#[test]
fn a_rule_for_one_ip_version_matches_no_other() {
    let over_v6 = |src| {
        let packet = ipv6(src, ip6(A), 0, UDP, 64, &udp(1000, 80, b"abc"));
        eth(mac(A), mac(R), IP6, &packet)
    };
    let frames = [
        (Some(Family::V4), datagram(R, A, (1000, 80))),
        (Some(Family::V6), over_v6(ip6(R))),
        (Some(Family::V6), over_v6(map_v4(R))),
        (None, eth(mac(A), mac(R), 0x88b5, &[0; 46])),
    ];
    let mut object = policed(&[]);
    for (family, range) in [(Family::V4, "0.0.0.0/0"), (Family::V6, "::/0")] {
        let (range, except) = (range.parse().unwrap(), Vec::new());
        let peer = Peer::Addresses { range, except };
        for (rules, allows) in [
            (vec![allow(peer.clone(), None)], true),
            (vec![allow(Peer::Any, None), deny(peer, None)], false),
        ] {
            object.fill(&tables_with(Ingress, &rules));
            for (version, frame) in &frames {
                match (*version == Some(family)) == allows {
                    true => comes_in(&mut object, frame),
                    false => is_denied(&mut object, frame),
                }
            }
        }
    }
}

#[test]
fn ipv6_fragments_are_filtered_by_the_first_one() {
    let udp80 = allow(Peer::Any, Some((UDP, 80, 80)));
    let mut object = policed(&[udp80]);
    let fragment = |next: u8, offset: u8, port| {
        let header = [next, 0, 0, offset << 3 | 1, 0, 0, 0, 7];
        let payload = [&header[..], &udp(1000, port, &[0; 8])].concat();
        eth(
            mac(A),
            mac(R),
            IP6,
            &ipv6(ip6(R), ip6(A), 0, 44, 64, &payload),
        )
    };
    comes_in(&mut object, &fragment(UDP, 0, 80));
    comes_in(&mut object, &fragment(UDP, 2, 81));
    is_denied(&mut object, &fragment(UDP, 0, 81));
    is_denied(&mut object, &fragment(UDP, 1, 80));
    // Destination options hide what follows them.
    is_denied(&mut object, &fragment(60, 0, 80));
}

#[test]
fn there_may_be_any_number_of_rules() {
    let odd = (1..2000)
        .step_by(2)
        .map(|port| allow(Peer::Any, Some((UDP, port, port))));
    let rules: Vec<Rule> = odd
        .chain([allow(Peer::Any, Some((ICMP, 0, u16::MAX)))])
        .collect();
    let mut object = policed(&rules);
    comes_in(&mut object, &ping(8));
    comes_in(&mut object, &datagram(R, A, (9, 1999)));
    is_denied(&mut object, &datagram(R, A, (9, 1998)));
}

#[test]
fn a_port_whose_filter_or_rules_are_missing_gets_nothing() {
    let open = || tables_with(Ingress, &[allow(Peer::Any, None)]);
    let (mut no_filter, mut no_rules) = (open(), open());
    no_filter.filters.clear();
    no_rules.rules.clear();
    for tables in [no_filter, no_rules] {
        let mut object = Object::load(&tables);
        is_denied(&mut object, &datagram(R, A, (1, 2)));
    }
}

#[test]
fn a_port_sends_its_burst_and_then_no_more() {
    let mut tables = tables_over(Family::V4);
    // At one byte per second, a frame of 45 bytes uses up the burst for longer than this
    // test runs.
    let port = tables.ports.get_mut(&PORT_A).unwrap();
    (port.rate, port.burst_ns) = (1, 100 * 1_000_000_000);
    for hook in PORT {
        let mut object = Object::load(&tables);
        let frame = datagram(A, R, (1000, 2000));
        assert_eq!(frame.len(), 45);
        // The first frame creates the bucket.
        for _ in 0..3 {
            assert_eq!(
                object.run(hook, &frame).action,
                Action::Redirect,
                "{hook:?}"
            );
        }
        drops(&mut object, &[hook], DropReason::RateLimit, &frame);
        // Frames to nobody count as well, but those that the program answers itself
        // don't.
        drops(
            &mut object,
            &[hook],
            DropReason::RateLimit,
            &datagram(A, NOBODY, (1, 2)),
        );
        let request = eth(BROADCAST, mac(A), ARP, &arp_request(mac(A), A, R));
        assert_eq!(object.run(hook, &request).action, Action::Redirect);
        // Ports without a limit aren't checked.
        tables.ports.get_mut(&PORT_A).unwrap().rate = 0;
        object.insert(names::PORTS, &tables.ports);
        assert_eq!(
            object.run(hook, &frame).action,
            Action::Redirect,
            "{hook:?}"
        );
        let port = tables.ports.get_mut(&PORT_A).unwrap();
        (port.rate, port.burst_ns) = (1, 100 * 1_000_000_000);
    }
}
