//! Conntrack, for each reason to track a connection: what survives churn and time, and what is
//! refused.

use std::collections::HashMap;

use overlay_common::conntrack::QUOTA_DIVISOR;
use overlay_common::conntrack::tcp::{ACK, FIN, RST, SYN};
use overlay_common::counters::DropReason;
use overlay_common::layout::{FDB_ROUTER, FdbEntry, FdbKey, PortEntry, names};
use overlay_common::policy::Direction;
use overlay_common::wire::map_v4;

use super::checks::*;
use super::frames::*;
use super::object::{Action, Hook, LRU_ROOM, Object, Outcome};
use super::service::{VIP, service_tables, set_backends};
use super::world::*;

const CAPACITY: u32 = 64;
const QUOTA: u16 = (CAPACITY / QUOTA_DIVISOR) as u16;
const DAY: u32 = 24 * 3600;
const GATEWAY: Ip4 = [10, 0, 0, 1];
const OUTSIDE: Ip4 = [203, 0, 113, 9];

/// Why a connection of A is tracked. Its other end is behind R's VTEP.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Why {
    Vip,
    Policy,
    Ingress,
}

const ALL: [Why; 3] = [Why::Vip, Why::Policy, Why::Ingress];

struct Host {
    object: Object,
    why: Why,
    protocol: u8,
    /// What TCP segments carry.
    data: &'static [u8],
}

impl Host {
    fn new(why: Why) -> Host {
        let mut tables = service_tables();
        let mut place = |ip, entry| tables.fdb.insert(FdbKey::new(VNI, mac(ip)), entry);
        match why {
            Why::Vip => {}
            Why::Policy => {
                super::policy::police(&mut tables, Direction::Ingress, &[]);
            }
            Why::Ingress => {
                place(R, FdbEntry::remote(map_v4(VTEP_R)).with(FDB_ROUTER));
                place(GATEWAY, FdbEntry::gateway(PORT_B));
                let network = tables.networks.get_mut(&VNI).unwrap();
                (network.net4, network.mask4) = ([10, 0, 0, 0], [255, 255, 255, 0]);
            }
        }
        let mut object = Object::load_tracking(&tables, &CAPACITY);
        object.only_counts_drops = true;
        // Each CPU keeps its newest entries of an LRU map to itself, out of the reach of churn.
        super::cache::stay_on_this_cpu();
        set_backends(&mut object, &[R]);
        Host {
            object,
            why,
            protocol: TCP,
            data: b"",
        }
    }

    fn packet(&self, src: Ip4, dst: Ip4, (from, to): (u16, u16), flags: u8) -> Vec<u8> {
        let mut payload = match self.protocol {
            TCP => tcp(from, to, self.data),
            _ => udp(from, to, &[0; 12]),
        };
        payload[13] = flags;
        ipv4(src, dst, 0, self.protocol, &payload)
    }

    fn send(&mut self, to: Ip4, packet: &[u8]) -> Outcome {
        let frame = eth(mac(to), mac(A), IP, packet);
        self.object.run(Hook::PortTc, &frame)
    }

    fn receive(&mut self, packet: &[u8]) -> Outcome {
        let frame = from_r(&eth(mac(A), mac(R), IP, packet));
        self.object.run(Hook::UplinkTc, &frame)
    }

    /// The client sends a packet from `port`. Returns why it was dropped, if it was.
    fn client(&mut self, port: u16, flags: u8) -> Vec<DropReason> {
        let outcome = match self.why {
            Why::Vip => self.send(VIP, &self.packet(A, VIP, (port, 80), flags)),
            Why::Policy => self.send(R, &self.packet(A, R, (port, 80), flags)),
            Why::Ingress => self.receive(&self.packet(OUTSIDE, A, (port, 80), flags)),
        };
        outcome.drops
    }

    /// The server sends a packet to `port`. Returns whether it was treated as a reply.
    fn server(&mut self, port: u16, flags: u8) -> bool {
        match self.why {
            Why::Vip => {
                let outcome = self.receive(&self.packet(R, A, (80, port ^ 1), flags));
                outcome.bytes[26..30] == VIP && outcome.bytes[36..38] == port.to_be_bytes()
            }
            Why::Policy => {
                let outcome = self.receive(&self.packet(R, A, (80, port), flags));
                outcome.action == Action::Redirect
            }
            Why::Ingress => {
                let outcome = self.send(GATEWAY, &self.packet(A, OUTSIDE, (80, port), flags));
                outcome.bytes.get(50..56) == Some(&mac(R))
            }
        }
    }

    #[track_caller]
    fn open(&mut self, port: u16) {
        assert_eq!(self.client(port, SYN), [], "{:?}", self.why);
        assert!(self.server(port, SYN | ACK), "{:?}", self.why);
        self.client(port, ACK);
    }

    /// Closes a connection, in one of the ways that TCP has.
    fn close(&mut self, port: u16) {
        match port % 3 {
            0 => drop(self.client(port, RST)),
            1 => assert!(self.server(port, RST | ACK)),
            _ => {
                self.client(port, FIN | ACK);
                assert!(self.server(port, ACK) && self.server(port, FIN | ACK));
                self.client(port, ACK);
            }
        }
    }

    /// Enough closed and unanswered flows to replace everything in an LRU map.
    fn churn(&mut self) {
        for port in (10_000..).take(2 * LRU_ROOM as usize) {
            self.protocol = UDP;
            self.client(port, 0);
            self.protocol = TCP;
            self.open(port);
            self.close(port);
        }
    }
}

fn hosts() -> impl Iterator<Item = Host> {
    ALL.into_iter().map(Host::new)
}

#[test]
fn idle_connections_survive_churn() {
    for mut host in hosts() {
        let why = host.why;
        host.open(2000);
        host.client(2002, SYN);
        host.protocol = UDP;
        host.client(2004, 0);
        assert!(host.server(2004, 0), "{why:?}");
        host.churn();
        assert_eq!(host.object.connections(), 1, "{why:?}");
        assert!(host.server(2000, ACK), "{why:?}: established");
        assert!(!host.server(2002, SYN | ACK), "{why:?}: unanswered");
        host.protocol = UDP;
        assert!(host.server(2004, 0), "{why:?}: answered");
    }
}

#[test]
fn a_port_is_used_again_after_each_kind_of_end() {
    for mut host in hosts() {
        let why = host.why;
        for port in [2000, 2002, 2004].repeat(3) {
            // This fails if the server sees another port than the first time.
            host.open(port);
            assert_eq!(host.object.connections(), 1, "{why:?}");
            host.close(port);
            assert_eq!(host.object.connections(), 0, "{why:?}");
        }
    }
}

#[test]
fn closed_connections_never_fill_the_queue() {
    for mut host in hosts() {
        // Below and above the fill level at which the queue moves faster.
        for kept in 1..QUOTA {
            host.open(2000 + 2 * kept);
            for port in (10_000..).step_by(2).take(2 * CAPACITY as usize) {
                host.open(port);
                let count = host.object.connections();
                assert_eq!(count, i64::from(kept) + 1, "{:?}", host.why);
                host.close(port);
            }
        }
    }
}

#[test]
fn entries_expire_by_their_state_and_are_reclaimed() {
    for mut host in hosts() {
        let why = host.why;
        for port in [2000, 2002, 2004, 2006] {
            host.open(port);
        }
        host.close(2006);
        host.object.age_connections(5 * DAY);
        assert!(host.server(2000, ACK), "{why:?}: idle for five days");
        assert!(!host.server(2006, ACK), "{why:?}: closed");
        host.object.age_connections(DAY);
        assert!(!host.server(2002, ACK), "{why:?}: idle for six days");
        // No packet of 2004 comes, but other traffic reclaims its entry. Each new connection checks two of the four.
        host.open(2008);
        host.open(2010);
        host.close(2010);
        assert!(host.server(2000, ACK), "{why:?}: idle for a day");
        assert_eq!(host.object.connections(), 2, "{why:?}");
    }
}

#[test]
fn repeated_data_without_a_response_expires_after_five_minutes() {
    for mut host in hosts() {
        let why = host.why;
        let [vanished, acknowledged, window_updates] = [2000, 2002, 2004];
        for port in [vanished, acknowledged, window_updates] {
            host.open(port);
        }
        for _ in 0..2 {
            host.object.age_connections(1);
            host.data = b"news";
            assert!(host.server(vanished, ACK) && host.server(acknowledged, ACK));
            host.data = b"";
            assert!(host.server(window_updates, ACK));
        }
        host.client(acknowledged, ACK);
        host.object.age_connections(301);
        let alive = [vanished, acknowledged, window_updates].map(|it| host.server(it, ACK));
        assert_eq!(alive, [false, true, true], "{why:?}");
    }
}

#[test]
fn a_container_at_its_quota_is_refused_until_a_connection_ends() {
    for mut host in hosts() {
        let why = host.why;
        let ports = 2000..2000 + QUOTA;
        ports.clone().for_each(|port| host.open(port));
        let refused = [DropReason::ConntrackQuota];
        assert_eq!(host.client(3000, SYN), refused, "{why:?}");
        assert!(ports.clone().all(|port| host.server(port, ACK)), "{why:?}");
        host.close(2000);
        host.open(3000);
        assert_eq!(host.client(3002, SYN), refused, "{why:?}");
        host.object.age_connections(6 * DAY);
        host.open(3002);
    }
}

#[test]
fn a_full_table_refuses_connections_until_a_container_goes() {
    let mut host = Host::new(Why::Ingress);
    let entry = tables().ports[&PORT_A];
    // A's address moves from port to port. The earlier ports remain, with their connections.
    let move_to = |host: &mut Host, ifindex: u32| {
        let place = (FdbKey::new(VNI, mac(A)), FdbEntry::local(ifindex));
        host.object.insert(names::FDB, &HashMap::from([place]));
        let port = (ifindex, entry);
        host.object.insert(names::PORTS, &HashMap::from([port]));
    };
    for ifindex in 100..100 + QUOTA_DIVISOR {
        move_to(&mut host, ifindex);
        for port in 2000..2000 + QUOTA {
            assert_eq!(host.client(port, SYN), []);
        }
        // Test runs can only send from A's first port, so the server's half is filled in.
        host.object.establish_transient();
        for port in 2000..2000 + QUOTA {
            host.client(port, ACK);
        }
    }
    assert_eq!(host.object.connections(), i64::from(CAPACITY));
    move_to(&mut host, PORT_A);
    assert!(!host.server(2000, ACK), "inherited from another container");
    assert_eq!(host.client(3000, SYN), [DropReason::ConntrackFull]);
    host.object
        .remove_silently::<u32, PortEntry>(names::PORTS, &101);
    assert!((0..2).any(|_| host.client(3000, SYN).is_empty()));
}
