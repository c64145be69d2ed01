//! Random histories of TCP and UDP, against a model of what design.md says about conntrack: no packet
//! reaches the wrong socket, no live connection is dropped, and entries expire on time.
//!
//! ```text
//!   client ── host (under test) ── a wire that loses, repeats and reorders ── two tasks
//! ```

mod host;

use std::collections::HashSet;

use overlay_common::conntrack::tcp::{ACK, FIN, RST, SYN};
use overlay_common::wire::{PROTO_TCP, PROTO_UDP};
use proptest::prelude::*;
use proptest::sample::{Index, select};

use host::{CLUSTER_IP, Host, Segment, TASKS, Tuple, VIP};

const DATA: Segment = (ACK, b"data");
/// Seconds around each timeout.
const PAUSES: &[u32] = &[
    1, 1, 1, 1, 1, 1, 60, 120, 121, 300, 301, 600, 601, 435_600, 435_601,
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Client,
    Server,
}

#[derive(Clone, Debug)]
enum Step {
    Open(Tuple),
    Send(Index, Side),
    /// The client sends data twice, a second apart.
    Retransmit(Index),
    Close(Index),
    Reset(Index),
    Deliver(Index),
    DeliverAll,
    Duplicate(Index),
    Lose(Index),
    Wait(u32),
    SetBackend(u8),
}

/// A connection in the model.
#[derive(Debug)]
struct Connection {
    socket: Tuple,
    /// What the server sees.
    seen: Tuple,
    is_answered: bool,
    is_closing: bool,
    last_packet: u32,
    /// Who has sent the last packets, and in how many new seconds these had data.
    unanswered: (Side, u32),
}

impl Connection {
    fn timeout(&self) -> u32 {
        match self.socket.protocol {
            _ if !self.is_answered || self.is_closing => 120,
            PROTO_UDP => 600,
            _ if self.unanswered.1 >= 2 => 300,
            _ => 121 * 3600,
        }
    }

    fn record(&mut self, from: Side, (_, data): Segment, now: u32) {
        if self.unanswered.0 != from {
            self.unanswered = (from, 0);
        }
        self.unanswered.1 += u32::from(!data.is_empty() && now != self.last_packet);
        self.last_packet = now;
    }
}

struct World {
    host: Host,
    /// Whether the host's kernel knows the client's sockets.
    has_sockets: bool,
    live: Vec<Connection>,
    /// The packets under way, by their connection's socket and their sender.
    wire: Vec<(Tuple, Side, Segment)>,
    /// The tuples that sockets and servers have had.
    used: HashSet<Tuple>,
}

impl World {
    fn apply(&mut self, step: &Step) {
        let (live, wire) = (self.live.len(), self.wire.len());
        match *step {
            Step::Open(socket) => self.open(socket),
            Step::Send(at, side) if live > 0 => self.send_data(at.index(live), side),
            Step::Retransmit(at) => {
                for _ in 0..2 {
                    self.wait(1);
                    self.apply(&Step::Send(at, Side::Client));
                }
            }
            Step::Close(at) if live > 0 => self.close(at.index(live), FIN | ACK),
            Step::Reset(at) if live > 0 => self.close(at.index(live), RST),
            Step::Deliver(at) if wire > 0 => self.deliver(at.index(wire)),
            Step::DeliverAll => {
                while !self.wire.is_empty() {
                    self.deliver(0);
                }
            }
            Step::Duplicate(at) if wire > 0 => self.wire.push(self.wire[at.index(wire)]),
            Step::Lose(at) if wire > 0 => drop(self.wire.remove(at.index(wire))),
            Step::Wait(seconds) => self.wait(seconds),
            Step::SetBackend(task) => {
                // A repeated SYN is balanced anew, so these would start over.
                for at in (0..live).rev() {
                    if self.live[at].socket.server == VIP && !self.live[at].is_answered {
                        self.close(at, RST);
                    }
                }
                self.host.set_backend(task);
            }
            _ => {}
        }
    }

    fn open(&mut self, socket: Tuple) {
        match self.live.iter().position(|it| it.socket == socket) {
            Some(at) if self.live[at].is_closing => self.remove(at),
            Some(_) => return,
            None => {}
        }
        self.host.sockets.extend(self.has_sockets.then_some(socket));
        let seen = self.host.send(socket, (SYN, b""));
        let clash = self.live.iter().find(|it| it.seen == seen);
        assert!(clash.is_none(), "{socket:?} takes the tuple of {clash:?}");
        assert_eq!(seen.port < 1024, socket.port < 1024);
        let port = socket.port ^ u16::from(socket.server == VIP && socket.port >= 1024);
        let usual = Tuple { port, ..seen };
        assert!(
            seen == usual || self.used.contains(&usual),
            "{socket:?} is moved for nothing"
        );
        self.used.extend([socket, seen]);
        self.wire.push((socket, Side::Client, (SYN, b"")));
        self.live.push(Connection {
            socket,
            seen,
            is_answered: false,
            is_closing: false,
            last_packet: self.host.now,
            unanswered: (Side::Client, 0),
        });
    }

    fn send_data(&mut self, at: usize, from: Side) {
        match (self.live[at].is_answered, from) {
            (true, _) => self.send(at, from, DATA),
            (false, Side::Client) => self.send(at, from, (SYN, b"")),
            (false, Side::Server) => {}
        }
    }

    fn send(&mut self, at: usize, from: Side, segment: Segment) {
        let connection = &mut self.live[at];
        if from == Side::Client {
            assert_eq!(
                self.host.send(connection.socket, segment),
                connection.seen,
                "{connection:?}"
            );
            connection.record(from, segment, self.host.now);
        }
        self.wire.push((connection.socket, from, segment));
    }

    fn close(&mut self, at: usize, flags: u8) {
        let connection = &mut self.live[at];
        if connection.socket.protocol == PROTO_TCP && (connection.is_answered || flags == RST) {
            connection.is_closing = true;
            self.send(at, Side::Client, (flags, b""));
            if flags == RST {
                self.remove(at);
            }
        }
    }

    /// A packet arrives, and its receiver responds as TCP does.
    fn deliver(&mut self, packet: usize) {
        let (socket, from, segment @ (flags, data)) = self.wire.remove(packet);
        let at = self.live.iter().position(|it| it.socket == socket).unwrap();
        let (to, response) = match from {
            Side::Client => (Side::Server, flags | ACK),
            Side::Server => {
                let connection = &mut self.live[at];
                assert_eq!(
                    self.host.receive(connection.seen, segment),
                    socket,
                    "{connection:?}"
                );
                connection.record(from, segment, self.host.now);
                connection.is_answered = true;
                (Side::Client, ACK)
            }
        };
        if flags != ACK || !data.is_empty() {
            self.send(at, to, (response, b""));
        }
    }

    fn wait(&mut self, seconds: u32) {
        self.host.now += seconds;
        for at in (0..self.live.len()).rev() {
            let it = &self.live[at];
            if self.host.now - it.last_packet > it.timeout() {
                // One that is closed by one side only may last longer.
                if !it.is_closing {
                    assert_eq!(
                        self.host.receive(it.seen, DATA),
                        it.seen,
                        "{it:?} has not expired"
                    );
                }
                self.remove(at);
            }
        }
    }

    /// Ends a connection. TCP's sequence numbers keep its late packets from the next one.
    fn remove(&mut self, at: usize) {
        let socket = self.live.remove(at).socket;
        self.host.sockets.remove(&socket);
        self.wire.retain(|(of, ..)| *of != socket);
    }
}

fn step() -> impl Strategy<Value = Step> {
    let protocol = select(&[PROTO_TCP, PROTO_TCP, PROTO_UDP]);
    let server = select(&[VIP, VIP, TASKS[0], TASKS[1], CLUSTER_IP]);
    let socket = (protocol, select(&[700, 40_000, 40_001]), server);
    let (at, side) = (any::<Index>, select(&[Side::Client, Side::Server]));
    prop_oneof![
        6 => socket.prop_map(|(protocol, port, server)| Step::Open(Tuple { protocol, port, server })),
        6 => (at(), side).prop_map(|(at, side)| Step::Send(at, side)),
        1 => at().prop_map(Step::Retransmit),
        1 => at().prop_map(Step::Close),
        1 => at().prop_map(Step::Reset),
        8 => at().prop_map(Step::Deliver),
        2 => Just(Step::DeliverAll),
        1 => at().prop_map(Step::Duplicate),
        2 => at().prop_map(Step::Lose),
        2 => select(PAUSES).prop_map(Step::Wait),
        1 => select(&TASKS).prop_map(Step::SetBackend),
    ]
}

proptest! {
    #[test]
    fn connections_stay_apart_until_they_expire(
        has_sockets: bool,
        steps in prop::collection::vec(step(), 0..250),
    ) {
        let (live, wire, used) = Default::default();
        let mut world = World { host: Host::new(), has_sockets, live, wire, used };
        // Without sockets, direct connections are only known from the first use of a VIP on.
        if !has_sockets {
            world.open(Tuple { protocol: PROTO_UDP, port: 53, server: VIP });
        }
        steps.iter().for_each(|step| world.apply(step));
    }
}
