//! The links between hosts.

use std::collections::VecDeque;
use std::ops::Add;
use std::time::Duration;

use bytes::Bytes;
use overlay_core::cluster_state::StateUpdate;
use overlay_core::format::Format;
use overlay_core::model::HostId;
use overlay_gossip::{Follower, Leader};
use rand::RngExt;

use super::{DIAL, Event, HANDSHAKE, IDLE, LINGER, Nanos, State, World, nanos};

/// How packets travel.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    /// One way.
    pub delay: Duration,
    /// Up to this much more, drawn for each packet, so that packets overtake each other.
    pub jitter: Duration,
    /// Share of packets that get lost, from 0 to 1.
    pub loss: f64,
}

impl Link {
    /// A quarter of a millisecond one way, and no loss.
    pub fn lan() -> Link {
        Link {
            delay: Duration::from_micros(250),
            jitter: Duration::from_micros(150),
            loss: 0.0,
        }
    }

    /// A link with much jitter that loses this share of packets.
    pub fn lossy(loss: f64) -> Link {
        Link {
            delay: Duration::from_millis(1),
            jitter: Duration::from_millis(3),
            loss,
        }
    }

    /// Between continents: round trips of a quarter of a second, and 1 % loss.
    pub fn far() -> Link {
        Link {
            delay: Duration::from_millis(123),
            jitter: Duration::from_millis(4),
            loss: 0.01,
        }
    }
}

/// What a host has sent, including QUIC, UDP and IP headers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of datagrams.
    pub datagrams: u64,
    /// Their size in bytes.
    pub datagram_bytes: u64,
    /// The number of frames on streams.
    pub frames: u64,
    /// Their size in bytes.
    pub stream_bytes: u64,
}

impl Traffic {
    /// The bytes of datagrams and streams together.
    pub fn bytes(self) -> u64 {
        self.datagram_bytes + self.stream_bytes
    }
}

impl Add for Traffic {
    type Output = Traffic;

    fn add(self, other: Traffic) -> Traffic {
        Traffic {
            datagrams: self.datagrams + other.datagrams,
            datagram_bytes: self.datagram_bytes + other.datagram_bytes,
            frames: self.frames + other.frames,
            stream_bytes: self.stream_bytes + other.stream_bytes,
        }
    }
}

/// Bytes for IPv4, UDP, QUIC's short header, its frame header and its tag.
const OVERHEAD: u64 = 20 + 8 + 13 + 3 + 16;
/// Bytes of a stream that one packet carries.
const SEGMENT: u64 = 1150;

/// A connection. Side 0 is the host with the lower number.
pub(super) struct Pair {
    number: u64,
    ends: [End; 2],
    /// `2 * side` carries what the follower at `side` asks, and `2 * side + 1` what it is told.
    channels: [Channel; 4],
    /// Since when nothing gets through.
    silent: Option<Nanos>,
}

#[derive(Default)]
struct End {
    follower: Option<Follower>,
    leader: Option<Leader>,
    digest_at: Option<Nanos>,
}

#[derive(Default)]
struct Channel {
    frames: VecDeque<Vec<u8>>,
    /// When the newest frame arrives.
    last: Nanos,
}

fn key(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl World {
    /// How long one packet takes one way; `None` if it gets lost.
    fn trip(&mut self, from: usize, to: usize) -> Option<Nanos> {
        let Link {
            delay,
            jitter,
            loss,
        } = self.spec.link_between(from, to);
        let lost = loss > 0.0 && self.rng.random_bool(loss);
        let jitter = self.rng.random_range(0..=nanos(jitter));
        (!lost).then_some(nanos(delay) + jitter)
    }

    pub(super) fn send_datagram(&mut self, from: usize, to: usize, packet: Bytes) {
        let sent = &mut self.nodes[from].sent;
        sent.datagrams += 1;
        sent.datagram_bytes += packet.len() as u64 + OVERHEAD;
        let linked = self.nodes[from].linked.contains(&to);
        if linked && let Some(trip) = self.trip(from, to) {
            self.at(self.now + trip, Event::Datagram { from, to, packet });
        }
    }

    /// Prepares a host for its new neighbours.
    pub(super) fn meet(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.swim.watch(node.known.state());
        let met = node.swim.states().map(|(host, _)| host);
        let met: Vec<HostId> = met.filter(|host| !node.known.is_neighbour(*host)).collect();
        for host in met {
            if let Some(peer) = self.index.get(&host).copied() {
                self.unlinked(n, peer);
            }
        }
        let life = self.nodes[n].life;
        let soon = self.now + nanos(HANDSHAKE);
        self.at(soon, Event::Meet { host: n, life });
    }

    /// Does what a host does when it has no connection with another one any more.
    fn unlinked(&mut self, n: usize, peer: usize) {
        if self.nodes[n].linked.contains(&peer) {
            return;
        }
        let (id, node) = (self.nodes[peer].id, &mut self.nodes[n]);
        let now = node.local(self.now);
        node.known.unlinked(&mut node.swim, id, now);
    }

    /// Connects two hosts. Each follows the other.
    fn link(&mut self, a: usize, b: usize) {
        let (low, high) = key(a, b);
        self.number += 1;
        let pair = Pair {
            number: self.number,
            ends: [End::default(), End::default()],
            channels: Default::default(),
            silent: None,
        };
        self.pairs.insert((low, high), pair);
        self.nodes[low].linked.insert(high);
        self.nodes[high].linked.insert(low);
        let (pair, number) = ((low, high), self.number);
        let linger = self.now + nanos(LINGER);
        self.at(linger, Event::Linger { pair, number });
        self.poll_pair((low, high), 0);
        self.poll_pair((low, high), 1);
    }

    /// Closes the connection at both ends.
    pub(super) fn close(&mut self, a: usize, b: usize) {
        if self.pairs.remove(&key(a, b)).is_some() {
            self.nodes[a].linked.remove(&b);
            self.nodes[b].linked.remove(&a);
            for (n, peer) in [(a, b), (b, a)] {
                self.nodes[n].lonely = true;
                if self.runs(n) {
                    self.unlinked(n, peer);
                    self.told(n);
                }
            }
        }
    }

    pub(super) fn linger(&mut self, pair: (usize, usize), number: u64) {
        if self
            .pairs
            .get(&pair)
            .is_none_or(|open| open.number != number)
        {
            return;
        }
        let (a, b) = (&self.nodes[pair.0], &self.nodes[pair.1]);
        if a.known.is_neighbour(b.id) || b.known.is_neighbour(a.id) {
            let linger = self.now + nanos(LINGER);
            self.at(linger, Event::Linger { pair, number });
        } else {
            self.close(pair.0, pair.1);
        }
    }

    /// From now on, nothing gets through on a connection.
    pub(super) fn silence(&mut self, a: usize, b: usize) {
        let now = self.now;
        let pair = key(a, b);
        if let Some(open) = self.pairs.get_mut(&pair) {
            open.silent = Some(now);
            let number = open.number;
            self.at(now + nanos(IDLE), Event::Idle { pair, number });
        }
    }

    fn is_silent(&self, (low, high): (usize, usize)) -> bool {
        self.is_cut(low, high) || !self.runs(low) || !self.runs(high)
    }

    pub(super) fn idle(&mut self, pair: (usize, usize), number: u64) {
        let now = self.now;
        let silent = self.is_silent(pair);
        let open = self.pairs.get(&pair);
        let since = open.filter(|open| open.number == number);
        if silent && since.is_some_and(|open| open.silent.is_some_and(|at| now - at >= nanos(IDLE)))
        {
            self.close(pair.0, pair.1);
        }
    }

    pub(super) fn dial(&mut self, n: usize, life: u64) {
        if self.nodes[n].life != life || self.nodes[n].state != State::Runs {
            return;
        }
        let now = self.nodes[n].local(self.now);
        self.nodes[n].known.expire(now);
        self.merge_missed(n);
        if std::mem::take(&mut self.nodes[n].lonely) {
            self.call_all(n);
        }
        self.told(n);
        let next = self.now + self.rng.random_range(nanos(DIAL)..2 * nanos(DIAL));
        self.at(next, Event::Dial { host: n, life });
    }

    pub(super) fn call_all(&mut self, n: usize) {
        let wanted = self.nodes[n].known.neighbours().into_iter();
        let wanted: Vec<usize> = wanted
            .filter_map(|id| self.index.get(&id).copied())
            .filter(|peer| !self.nodes[n].linked.contains(peer))
            .collect();
        for peer in wanted {
            let (at, pause) = self.nodes[n].calls.get(&peer).copied().unwrap_or_default();
            if at > self.now {
                self.nodes[n].lonely = true;
                continue;
            }
            let knows = self.nodes[peer].known.is_peer(self.nodes[n].id);
            if self.runs(peer) && knows && !self.is_cut(n, peer) {
                self.nodes[n].calls.remove(&peer);
                self.link(n, peer);
            } else {
                self.unlinked(n, peer);
                let pause = (pause * 2).clamp(200_000_000, 5_000_000_000);
                self.nodes[n].calls.insert(peer, (self.now + pause, pause));
                self.nodes[n].lonely = true;
            }
        }
    }

    /// Lets all of a host's sessions send what they have to say.
    pub(super) fn poll_all(&mut self, n: usize) {
        for peer in self.nodes[n].linked.clone() {
            self.poll_with(n, peer);
        }
    }

    pub(super) fn poll_with(&mut self, n: usize, peer: usize) {
        let pair = key(n, peer);
        self.poll_pair(pair, usize::from(pair.1 == n));
    }

    /// Polls the sessions at one end of a connection.
    fn poll_pair(&mut self, key: (usize, usize), side: usize) {
        let n = if side == 0 { key.0 } else { key.1 };
        let peer = if side == 0 { key.1 } else { key.0 };
        let (peer_id, leads) = (self.nodes[peer].id, self.leads(n));
        let Some(pair) = self.pairs.get_mut(&key) else {
            return;
        };
        let node = &mut self.nodes[n];
        let (me, now) = (node.swim.me(), node.local(self.now));
        let end = &mut pair.ends[side];
        let mut out = Vec::new();
        let follower = end
            .follower
            .get_or_insert_with(|| Follower::new(peer_id, Format::LATEST));
        while let Some(frame) = follower.poll(me, &node.known) {
            out.push((2 * side, frame));
        }
        let mut digest = None;
        if let Some(leader) = &mut end.leader {
            let managers = &self.managers;
            // A manager only passes on what it has heard itself.
            let heard = node.known.state().version() == managers.state().version();
            let since = |have| match heard {
                true => managers.signed_update_for(have),
                false => StateUpdate::Nothing.into(),
            };
            while let Some(frame) = leader.poll(me, &node.known, leads, since, now) {
                out.push((2 * (1 - side) + 1, frame));
            }
            if leader.waits_to_reflect() {
                node.waiting.insert(peer);
            }
            let due = leader.deadline().map(|due| node.true_time(due));
            if due != end.digest_at {
                end.digest_at = due;
                digest = due;
            }
        }
        let number = pair.number;
        if let Some(at) = digest {
            let pair = key;
            self.at(at, Event::Digest { pair, number, side });
        }
        for (channel, frame) in out {
            self.send_frame(key, n, channel, frame);
        }
    }

    fn send_frame(&mut self, key: (usize, usize), from: usize, channel: usize, frame: Vec<u8>) {
        let length = frame.len() as u64 + 4;
        let packets = length.div_ceil(SEGMENT);
        let to = if from == key.0 { key.1 } else { key.0 };
        let round_trip = 2 * nanos(self.spec.link_between(from, to).delay);
        let mut slowest = 0;
        for _ in 0..packets {
            let mut wait = 0;
            slowest = loop {
                match self.trip(from, to) {
                    Some(trip) => break slowest.max(wait + trip),
                    // Until the sender notices the loss.
                    None => wait += round_trip + 25_000_000,
                }
            };
        }
        let sent = &mut self.nodes[from].sent;
        sent.frames += 1;
        sent.stream_bytes += length + packets * OVERHEAD;
        // Each packet is acknowledged by another one.
        self.nodes[to].sent.stream_bytes += packets * OVERHEAD;
        let Some(pair) = self.pairs.get_mut(&key) else {
            return;
        };
        let channel_state = &mut pair.channels[channel];
        let at = channel_state.last.max(self.now + slowest);
        channel_state.last = at;
        channel_state.frames.push_back(frame);
        let number = pair.number;
        let arrive = Event::Arrive {
            pair: key,
            number,
            channel,
        };
        self.at(at, arrive);
    }

    pub(super) fn arrive(&mut self, key: (usize, usize), number: u64, channel: usize) {
        let silent = self.is_silent(key);
        let now = self.now;
        let Some(pair) = self.pairs.get_mut(&key).filter(|p| p.number == number) else {
            return;
        };
        if silent {
            // Retransmitted until it gets through or the connection closes.
            let since = *pair.silent.get_or_insert(now);
            let again = (now - since).clamp(50_000_000, 1_000_000_000);
            let arrive = Event::Arrive {
                pair: key,
                number,
                channel,
            };
            if now - since >= nanos(IDLE) {
                self.close(key.0, key.1);
            } else {
                self.at(now + again, arrive);
            }
            return;
        }
        pair.silent = None;
        let Some(frame) = pair.channels[channel].frames.pop_front() else {
            return;
        };
        // What the follower at side 0 asks goes to side 1, and what it is told comes back.
        let (follows, told) = (channel / 2, channel % 2 == 1);
        let side = if told { follows } else { 1 - follows };
        let (n, peer) = if side == 0 { key } else { (key.1, key.0) };
        let (id, node) = (self.nodes[peer].id, &mut self.nodes[n]);
        let local = node.local(now);
        let end = &mut pair.ends[side];
        let mut claim = None;
        let received = if told {
            let Some(follower) = &mut end.follower else {
                return;
            };
            follower.receive(&frame, &mut node.known, local)
        } else {
            let leader = end
                .leader
                .get_or_insert_with(|| Leader::new(id, Format::LATEST));
            let received = leader.receive(&frame);
            claim = leader.take_claim();
            received
        };
        let met = received.unwrap_or_else(|fault| panic!("{n} from {peer}: {fault}"));
        if let Some(met) = met {
            node.swim.connected(met, local);
            self.pump_swim(n);
        }
        if let Some(state) = claim.filter(|_| self.is_manager(n)) {
            self.note_claim(peer, state);
        }
        if told {
            self.told(n);
        }
        self.poll_pair(key, side);
    }

    pub(super) fn digest(&mut self, key: (usize, usize), number: u64, side: usize) {
        let now = self.now;
        let pair = self.pairs.get_mut(&key).filter(|p| p.number == number);
        if pair.is_some_and(|pair| pair.ends[side].digest_at == Some(now)) {
            self.poll_pair(key, side);
        }
    }
}
