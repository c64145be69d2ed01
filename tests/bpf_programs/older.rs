//! Flows whose first packet the programs haven't seen.

use std::collections::HashMap;

use overlay_common::conntrack::tcp::{ACK, FIN, SYN};
use overlay_common::conntrack::{self, Certainty, Entry, FlowKey, Headers, Key, Kind, State};
use overlay_common::counters::DropReason;
use overlay_common::layout::names;
use overlay_common::policy::Direction::{self, Egress, Ingress};
use overlay_common::policy::template::{self, WINDOW};
use overlay_common::wire::{PROTO_SCTP, map_v4};
use overlay_core::rules::{Peer, Rule};

use super::checks::*;
use super::frames::*;
use super::object::{Hook, Object, now};
use super::policy::{allow, deny, tables_with};
use super::world::*;

const GRE: u8 = 47;
/// A's port and R's, in each order of high and low.
const PORTS: [(u16, u16); 4] = [(80, 40_000), (50_051, 20_000), (50_052, 40_000), (81, 82)];

/// The host of A, whose rules restrict one direction.
struct Host {
    object: Object,
    restricted: Direction,
}

impl Host {
    fn both(rules: &[Rule]) -> impl Iterator<Item = Host> {
        Direction::ALL.into_iter().map(|restricted| {
            let object = Object::load(&tables_with(restricted, rules));
            Host { object, restricted }
        })
    }

    /// Whether a packet between A's and R's port passes. `flags` are TCP's, or SCTP's chunk type.
    fn passes(&mut self, way: Direction, protocol: u8, (a, r): (u16, u16), flags: u8) -> bool {
        let (src, dst, ports) = match way {
            Ingress => (R, A, (r, a)),
            Egress => (A, R, (a, r)),
        };
        let mut header = tcp(ports.0, ports.1, b"");
        header[if protocol == PROTO_SCTP { 12 } else { 13 }] = flags;
        let frame = eth(
            mac(dst),
            mac(src),
            IP,
            &ipv4(src, dst, 0, protocol, &header),
        );
        let outcome = match way {
            Ingress => self.object.run(Hook::UplinkTc, &from_r(&frame)),
            Egress => self.object.run(Hook::PortTc, &frame),
        };
        assert!(outcome.drops.iter().all(|it| *it == DropReason::Policy));
        outcome.drops.is_empty()
    }

    /// Whether a packet in the free direction lets one in the restricted direction pass.
    fn is_answered(&mut self, protocol: u8, ports: (u16, u16), flags: u8) -> bool {
        assert!(self.passes(self.restricted.reversed(), protocol, ports, flags));
        self.passes(self.restricted, protocol, ports, ACK)
    }

    fn write(&mut self, map: &str, state: State, set_key: impl FnOnce(&mut Key)) {
        let (mut key, last_seen) = (Key::default(), now() - 2);
        set_key(&mut key);
        let entry = Entry {
            state,
            last_seen,
            ..Entry::default()
        };
        self.object.insert(map, &HashMap::from([(key, entry)]));
    }

    fn template(&mut self, certainty: Certainty, set_key: impl FnOnce(&mut Key)) {
        let state = State::ESTABLISHED.with(certainty);
        self.write(names::CT_ANSWERED, state, set_key);
    }

    /// Describes the socket at A's `port`, for flows that begin in the free direction.
    fn socket(&mut self, port: u16, certainty: Certainty) {
        let kind = self.restricted.reversed().kind();
        self.template(certainty, |key| template::socket(key, PORT_A, kind, port));
    }

    /// Writes the entry of a flow that has begun in the free direction.
    fn entry(&mut self, protocol: u8, (a, r): (u16, u16), state: State) {
        let (kind, src, dst, ports) = match self.restricted {
            Ingress => (Kind::OPENED, A, R, [a, r]),
            Egress => (Kind::ACCEPTED, R, A, [r, a]),
        };
        let flow = FlowKey {
            vni: VNI,
            protocol: protocol.into(),
            src: map_v4(src),
            dst: map_v4(dst),
            ports: (u32::from(ports[0]) << 16 | u32::from(ports[1])).to_be_bytes(),
        };
        let map = match protocol {
            TCP => names::CT_TCP,
            _ => names::CT_ANSWERED,
        };
        let port = PORT_A;
        self.write(map, state, |key| *key = Key { port, kind, flow });
    }
}

fn denying() -> [Rule; 2] {
    [allow(Peer::Any, None), deny(Peer::Any, None)]
}

#[test]
fn only_a_syn_begins_a_tcp_connection() {
    for mut host in Host::both(&[]) {
        for (a, r) in PORTS {
            for ports in [(a, r), (r, a)] {
                for flags in [ACK, SYN | ACK, FIN | ACK] {
                    assert!(!host.is_answered(TCP, ports, flags), "{ports:?}");
                }
                assert!(host.is_answered(TCP, ports, SYN), "{ports:?}");
                assert!(host.is_answered(TCP, ports, FIN | ACK), "{ports:?}");
            }
        }
    }
}

#[test]
fn flows_that_may_be_older_than_the_filter_get_no_replies() {
    for mut host in Host::both(&[]) {
        let port = |key: &mut Key| template::port(key, PORT_A);
        host.template(Certainty::UNRECORDED, port);
        assert!(
            !host.is_answered(UDP, (1, 9), 0),
            "the sockets are being read"
        );
        host.socket(1, Certainty::LIKELY);
        host.socket(2, Certainty::UNKNOWN);
        host.socket(3, Certainty::UNRECORDED);
        host.template(Certainty::UNKNOWN, port);
        assert!(!host.is_answered(UDP, (5, 9), 0), "not its own address");
        let address = |key: &mut Key| template::address(key, PORT_A, &map_v4(A));
        host.template(Certainty::CERTAIN, address);
        // Running flows stay as they are when the window ends.
        for _ in 0..3 {
            for (own, answered) in [(1, false), (2, false), (3, false), (4, true)] {
                assert_eq!(host.is_answered(UDP, (own, 9), 0), answered, "{own}");
            }
            // Only a server answers, and only a client's port.
            let is_server = host.restricted == Egress;
            assert_eq!(host.is_answered(UDP, (1, 40_000), 0), is_server);
            assert!(!host.is_answered(GRE, (0, 0), 0));
            assert!(!host.is_answered(PROTO_SCTP, (1, 9), 0));
            assert!(host.is_answered(PROTO_SCTP, (2, 9), 1), "INIT");
            host.object.age_connections(3 * WINDOW);
        }
        assert!(host.is_answered(UDP, (2, 10), 0), "a later flow");
        host.object.fill(&tables_with(host.restricted, &denying()));
        assert!(!host.is_answered(UDP, (1, 40_000), 0), "only likely");
        assert!(host.is_answered(UDP, (4, 9), 0), "certain");
    }
}

#[test]
fn a_flow_of_unknown_direction_stays_so_when_its_other_side_speaks() {
    for mut host in Host::both(&[allow(Peer::Any, None)]) {
        host.template(Certainty::UNKNOWN, |key| template::port(key, PORT_A));
        assert!(host.passes(host.restricted, UDP, (1, 9), 0));
        host.object.age_connections(2 * WINDOW);
        assert!(host.is_answered(UDP, (1, 9), 0));
        host.object.fill(&tables_with(host.restricted, &[]));
        assert!(!host.is_answered(UDP, (1, 9), 0));
    }
}

#[test]
fn entries_without_a_certainty_only_count_after_a_handshake() {
    let mut syn = Headers::default();
    syn.flow.protocol = TCP.into();
    let with_syn = State::ESTABLISHED.after(&syn, conntrack::Direction::Original);
    for mut host in Host::both(&[]) {
        host.entry(TCP, (1, 9), with_syn);
        host.entry(TCP, (2, 9), State::ESTABLISHED);
        assert!(host.is_answered(TCP, (1, 9), FIN | ACK));
        assert!(!host.is_answered(TCP, (2, 9), ACK));
        host.entry(UDP, (1, 9), State::ESTABLISHED);
        assert!(!host.is_answered(UDP, (1, 9), 0));
    }
}

#[test]
fn connections_that_the_agent_adds_leave_the_count_as_it_is() {
    for mut host in Host::both(&denying()) {
        host.entry(TCP, (1, 9), State::ESTABLISHED.with(Certainty::CERTAIN));
        assert!(host.is_answered(TCP, (1, 9), ACK));
        assert!(host.passes(host.restricted, TCP, (1, 9), conntrack::tcp::RST));
        assert_eq!(host.object.connections(), 0);
    }
}
