//! Every history of a few segments, with the balancer's own code between a client and its tasks.
//!
//! ```text
//!   client ══ host (under test) ══ tasks
//! ```
//!
//! Both links deliver in any order. A task may accept or refuse each SYN. Within a budget, segments are lost or
//! duplicated, the client retransmits or connects again from the same port, and a task ends and leaves its address
//! to another service. Conntrack checks no sequence numbers, so nothing is promised to a connection once a reset that
//! belongs to an earlier one has passed the host.

mod host;

use std::collections::{BTreeMap, HashSet};

use overlay_common::conntrack::tcp::{ACK, RST, SYN};
use overlay_common::conntrack::timeout::TRANSIENT;
use overlay_common::redispatch::{Answer, UNDECIDED};

use host::{CLIENT, Host, Maps, Segment, Service, Tuple, digest};

const SYN_ACK: u8 = SYN | ACK;
const REFUSAL: u8 = RST | ACK;

/// How often each event may still happen.
#[derive(Clone, Copy, Debug, Default, Hash)]
struct Budget {
    retransmissions: u8,
    losses: u8,
    duplicates: u8,
    reconnections: u8,
    removals: u8,
}

/// Where a segment is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Link {
    FromClient,
    ToTask(Tuple),
    FromTask(Tuple),
    ToClient,
}

/// A socket at a task: the client's initial sequence number, and its own.
type Socket = (u32, u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Client {
    Opening,
    /// With the initial sequence number of its task.
    Established(u32),
    Closed,
}

/// A segment under way, with the initial sequence number of the connection that has caused it.
type Packet = (Link, Segment, u32);

#[derive(Clone, Hash)]
struct World {
    maps: Maps,
    budget: Budget,
    client: Client,
    /// The initial sequence number of the client's current connection.
    sequence: u32,
    sockets: BTreeMap<Tuple, Socket>,
    wire: Vec<Packet>,
    /// Whether a reset of an earlier connection has passed the host since the current one began.
    has_stray_reset: bool,
    /// Whether the host has passed a refusal on to the client, or has held the connection instead.
    has_refusal: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A packet arrives. A task refuses it if this says so.
    Deliver(Packet, bool),
    Lose(Packet),
    Duplicate(Packet),
    Retransmit,
    /// The client resets its connection, or gives up on it.
    Abort,
    Reconnect,
    Remove(u8),
}

fn segment(flags: u8, sequence: u32, acknowledged: u32) -> Segment {
    Segment {
        flags,
        sequence,
        acknowledged,
    }
}

/// A task's initial sequence number tells who it is.
fn sequence_of((task, port): Tuple, is_stranger: bool, client: u32) -> u32 {
    1 << 31 | u32::from(is_stranger) << 30 | u32::from(task) << 26 | u32::from(port) << 10 | client
}

impl World {
    fn steps(&self, service: &Service) -> Vec<Step> {
        let (mut all, budget) = (Vec::new(), self.budget);
        for &packet @ (link, Segment { flags, .. }, _) in &self.wire {
            all.push(Step::Deliver(packet, false));
            if let (Link::ToTask(tuple), SYN) = (link, flags) {
                all.extend(
                    (!self.sockets.contains_key(&tuple)).then_some(Step::Deliver(packet, true)),
                );
            }
            all.extend((budget.losses > 0).then_some(Step::Lose(packet)));
            // A task treats the copies of one SYN alike, which is the same as a copy of its answer.
            let is_offer = matches!((link, flags), (Link::ToTask(_), SYN));
            all.extend((budget.duplicates > 0 && !is_offer).then_some(Step::Duplicate(packet)));
        }
        all.extend(match self.client {
            Client::Opening if budget.retransmissions > 0 => Some(Step::Retransmit),
            Client::Closed => (budget.reconnections > 0).then_some(Step::Reconnect),
            Client::Opening => (budget.reconnections > 0).then_some(Step::Abort),
            Client::Established(_) => {
                (budget.reconnections > 0 || self.wire.is_empty()).then_some(Step::Abort)
            }
        });
        let others = service
            .tasks()
            .filter(|task| *task != service.client && budget.removals > 0);
        all.extend(others.map(Step::Remove));
        all
    }

    fn apply(&mut self, service: &Service, step: Step) {
        let (syn, own) = (segment(SYN, self.sequence, 0), self.sequence);
        if let Step::Deliver(packet, _) | Step::Lose(packet) = step {
            self.wire.remove(self.wire.binary_search(&packet).unwrap());
        }
        match step {
            Step::Deliver((link, got, cause), refuses) => {
                let sent = self.deliver(service, (link, got, cause), refuses);
                self.wire
                    .extend(sent.map(|(link, sent)| (link, sent, cause)));
            }
            Step::Lose(_) => self.budget.losses -= 1,
            Step::Duplicate(packet) => {
                self.budget.duplicates -= 1;
                self.wire.push(packet);
            }
            Step::Retransmit => {
                self.budget.retransmissions -= 1;
                self.maps.now_ms += 2000;
                self.wire.push((Link::FromClient, syn, own));
            }
            Step::Abort => {
                if std::mem::replace(&mut self.client, Client::Closed) != Client::Opening {
                    self.wire
                        .push((Link::FromClient, segment(RST, own + 1, 0), own));
                }
            }
            Step::Reconnect => {
                self.budget.reconnections -= 1;
                (self.client, self.sequence) = (Client::Opening, own + 100);
                self.wire.push((
                    Link::FromClient,
                    segment(SYN, self.sequence, 0),
                    self.sequence,
                ));
            }
            Step::Remove(task) => {
                self.budget.removals -= 1;
                self.maps.ended = Some(task);
                self.sockets.retain(|tuple, _| tuple.0 != task);
            }
        }
        self.wire.sort_unstable();
    }

    /// Returns what the receiver of a packet sends.
    fn deliver(
        &mut self,
        service: &Service,
        (link, got, cause): Packet,
        refuses: bool,
    ) -> Option<(Link, Segment)> {
        let host = Host {
            service,
            maps: &self.maps,
        };
        let reset = segment(RST, got.acknowledged, 0);
        let passes_host = matches!(link, Link::FromClient | Link::FromTask(_));
        self.has_stray_reset |= passes_host && got.flags & RST != 0 && cause != self.sequence;
        match link {
            Link::FromClient => Some((Link::ToTask(host.send(got)?), got)),
            Link::FromTask(tuple) => match host.receive(tuple, got) {
                Answer::Deliver => {
                    self.has_refusal |= got.flags == REFUSAL;
                    Some((Link::ToClient, got))
                }
                Answer::Reset => Some((Link::ToTask(tuple), reset)),
                Answer::Redispatch => {
                    // The programs date the handshake anew when the SYN has come back over the punt link.
                    let syn = segment(SYN, got.acknowledged - 1, 0);
                    Some((Link::ToTask(host.send(syn)?), syn))
                }
                Answer::Unrelated | Answer::Late | Answer::Denial => {
                    self.has_refusal |= self.maps.is_held();
                    None
                }
            },
            Link::ToTask(tuple) => Some((Link::FromTask(tuple), self.serve(tuple, got, refuses)?)),
            Link::ToClient => Some((Link::FromClient, self.connect(got)?)),
        }
    }

    /// A task's TCP.
    fn serve(&mut self, tuple: Tuple, got: Segment, refuses: bool) -> Option<Segment> {
        match (self.sockets.get(&tuple).copied(), got.flags) {
            (None, SYN) if refuses => Some(segment(REFUSAL, 0, got.sequence + 1)),
            (None, SYN) => {
                let own = sequence_of(tuple, self.maps.ended == Some(tuple.0), got.sequence);
                self.sockets.insert(tuple, (got.sequence, own));
                Some(segment(SYN_ACK, own, got.sequence + 1))
            }
            (Some((client, own)), SYN) if client == got.sequence => {
                Some(segment(SYN_ACK, own, client + 1))
            }
            (Some((client, own)), SYN) => Some(segment(ACK, own + 1, client + 1)),
            (Some((client, _)), RST) if got.sequence == client + 1 => {
                self.sockets.remove(&tuple).and(None)
            }
            (None, ACK) => Some(segment(RST, got.acknowledged, 0)),
            _ => None,
        }
    }

    /// The client's TCP.
    fn connect(&mut self, got: Segment) -> Option<Segment> {
        let is_acceptable = got.acknowledged == self.sequence + 1;
        match (self.client, got.flags) {
            (Client::Opening, SYN_ACK) if is_acceptable => {
                assert_eq!(got.sequence >> 30 & 1, 0, "another service has answered");
                self.client = Client::Established(got.sequence);
                Some(segment(ACK, self.sequence + 1, got.sequence + 1))
            }
            (Client::Opening, REFUSAL) if is_acceptable => {
                self.client = Client::Closed;
                None
            }
            (Client::Opening | Client::Closed, ACK | SYN_ACK)
                if !is_acceptable || self.client == Client::Closed =>
            {
                Some(segment(RST, got.acknowledged, 0))
            }
            _ => None,
        }
    }

    fn check(&self, service: &Service, whole: Budget) {
        let is_quiet = self.wire.is_empty() && self.budget.losses == whole.losses;
        if is_quiet && self.client == Client::Closed {
            let entries = self.maps.entries.borrow();
            assert!(
                entries
                    .iter()
                    .all(|(key, entry)| entry.has_expired(&key.flow, TRANSIENT + 1)),
                "an entry leaks"
            );
        }
        let is_first = self.budget.reconnections == whole.reconnections;
        if is_quiet && is_first && self.maps.ended.is_none() {
            assert!(
                self.client != Client::Opening || self.maps.is_held(),
                "the client gets no answer"
            );
        }
        let Client::Established(server) = self.client else {
            return;
        };
        let tuple = ((server >> 26 & 15) as u8, (server >> 10) as u16);
        if self.has_stray_reset {
            return;
        }
        let (maps, next) = (&self.maps.clone(), self.sequence + 1);
        let host = Host { service, maps };
        if self.maps.ended == Some(tuple.0) {
            assert_ne!(
                host.send(segment(ACK, next, server + 1)),
                Some(tuple),
                "another service gets its bytes"
            );
            return;
        }
        assert_eq!(
            self.sockets.get(&tuple),
            Some(&(self.sequence, server)),
            "its task has been reset"
        );
        for other in self.sockets.keys() {
            let answer = host.receive(*other, segment(ACK, 1, next));
            assert_eq!(
                answer == Answer::Deliver,
                *other == tuple,
                "the bytes of {other:?}"
            );
        }
        assert_eq!(
            host.send(segment(ACK, next, server + 1)),
            Some(tuple),
            "its bytes go astray"
        );
        if is_quiet && is_first {
            // A refusal ends the handshake, so one that has been overtaken or lost makes the host start afresh.
            assert!(
                self.sockets.len() == 1 || self.has_refusal,
                "a task that has lost gets no reset"
            );
            let handshake = self.maps.handshake.borrow();
            assert!(
                handshake.is_none_or(|it| it.winner != UNDECIDED),
                "a handshake stays open"
            );
        }
    }
}

/// Prints a history if a check fails.
struct History(Vec<Step>);

impl Drop for History {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.iter().for_each(|step| eprintln!("{step:?}"));
        }
    }
}

/// Visits each state that the budget allows, and returns their number.
fn explore(service: &Service, budget: Budget) -> usize {
    fn visit(
        world: &World,
        (service, budget): (&Service, Budget),
        seen: &mut HashSet<u64>,
        history: &mut History,
    ) {
        for step in world.steps(service) {
            let mut next = world.clone();
            history.0.push(step);
            next.apply(service, step);
            if seen.insert(digest(&next)) {
                next.check(service, budget);
                visit(&next, (service, budget), seen, history);
            }
            history.0.pop();
        }
    }
    let world = World {
        maps: Maps::starting(),
        budget,
        client: Client::Opening,
        sequence: 100,
        sockets: BTreeMap::new(),
        wire: vec![(Link::FromClient, segment(SYN, 100, 0), 100)],
        has_stray_reset: false,
        has_refusal: false,
    };
    let mut seen = HashSet::new();
    visit(
        &world,
        (service, budget),
        &mut seen,
        &mut History(Vec::new()),
    );
    seen.len()
}

/// Explores a VIP, a published port, a sticky client, and a client that is a task itself.
fn explore_all(tasks: u8, budget: Budget) {
    for (client, is_published, is_sticky) in [
        (CLIENT, false, false),
        (CLIENT, true, false),
        (CLIENT, true, true),
        (0, false, false),
    ] {
        let states = explore(
            &Service::new(tasks, client, is_published, is_sticky),
            budget,
        );
        println!("{states} states");
        assert!(states > 100, "{states}");
    }
}

#[test]
fn retransmissions_race_with_answers() {
    explore_all(
        3,
        Budget {
            retransmissions: 2,
            ..Budget::default()
        },
    );
}

#[test]
fn segments_are_lost_and_duplicated() {
    explore_all(
        2,
        Budget {
            retransmissions: 1,
            losses: 1,
            duplicates: 1,
            ..Budget::default()
        },
    );
}

#[test]
fn a_task_leaves_its_address_to_another_service() {
    explore_all(
        3,
        Budget {
            retransmissions: 1,
            removals: 1,
            losses: 1,
            ..Budget::default()
        },
    );
}

#[test]
fn the_client_uses_its_port_again() {
    explore_all(
        2,
        Budget {
            retransmissions: 1,
            reconnections: 1,
            ..Budget::default()
        },
    );
}

#[test]
fn connections_are_held_and_resumed() {
    for (tasks, faults, is_published) in [(1, 1, false), (1, 1, true), (2, 0, false)] {
        let service = &Service::new(tasks, CLIENT, is_published, false).holding();
        let host = Host {
            service,
            maps: &Maps::starting(),
        };
        let mut answer = Answer::Redispatch;
        while answer == Answer::Redispatch {
            let task = host.send(segment(SYN, 100, 0)).unwrap();
            answer = host.receive(task, segment(REFUSAL, 0, 101));
        }
        assert_eq!(answer, Answer::Late, "the client gets the refusal");
        explore(
            service,
            Budget {
                retransmissions: 2,
                duplicates: faults,
                removals: faults,
                ..Budget::default()
            },
        );
    }
}

#[test]
fn a_services_own_task_is_not_held() {
    let service = &Service::new(1, 0, false, false).holding();
    let host = Host {
        service,
        maps: &Maps::starting(),
    };
    let task = host.send(segment(SYN, 100, 0)).unwrap();
    assert_eq!(
        host.receive(task, segment(REFUSAL, 0, 101)),
        Answer::Deliver
    );
}
