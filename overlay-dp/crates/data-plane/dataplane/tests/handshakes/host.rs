//! The balancing host in memory: the programs' own functions, with plain tables for maps.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash, Hasher};

use overlay_common::conntrack::{self, Conntrack, Entry, Key, Kind, Peer, Scratch};
use overlay_common::layout::{
    Config, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::policy::{Filter, RuleKey, Rules};
use overlay_common::redispatch::hold::Hold;
use overlay_common::redispatch::tasks::{FIRST_SLOT, HEAD_SLOT, HOLD_SLOT, Head};
use overlay_common::redispatch::{Answer, Event, Handshake, Handshakes, Mark, UNDECIDED};
use overlay_common::service::{self, SlotKey, Slots};
use overlay_common::source_port::{Socket, Sockets};
use overlay_common::verdict::Tables;
use overlay_common::verdict::testing::Slice;
use overlay_common::wire::{ETH_P_IP, Ip16, Mac, PROTO_TCP, map_v4};
use overlay_frames::{eth, ipv4, tcp};

/// Endpoints are the last bytes of their addresses. The tasks are numbered from 0.
pub const CLIENT: u8 = 50;
const VIP: u8 = 100;
const CLIENT_PORT: u16 = 40_000;
const IFINDEX: u32 = 7;
const WEB: u32 = 1;
const OTHER_SERVICE: u32 = 2;

/// A TCP segment without its addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Segment {
    pub flags: u8,
    pub sequence: u32,
    pub acknowledged: u32,
}

/// A task, and the client's port that it sees.
pub type Tuple = (u8, u16);

/// What doesn't change during a history.
pub struct Service {
    pub client: u8,
    mark: u32,
    is_sticky: bool,
    /// The tasks, and the head of the list with each number of them.
    peers: Vec<Peer>,
    heads: Vec<Peer>,
    hold: Option<Peer>,
    /// The entries of each task's MAC, before and after another service's task has got its address.
    places: Vec<[FdbEntry; 2]>,
    neighbours: Vec<NeighbourEntry>,
    vip: FdbEntry,
}

/// The contents of the maps.
#[derive(Clone, Default)]
pub struct Maps {
    pub now_ms: u32,
    /// The task that has ended. Another service's task has its address.
    pub ended: Option<u8>,
    pub entries: RefCell<Vec<(Key, Entry)>>,
    pub handshake: RefCell<Option<Handshake>>,
    turn: RefCell<u32>,
    /// The connections that were counted as opened, and have no outcome.
    pending: RefCell<u32>,
}

impl Maps {
    /// Empty maps. The clock has left 0, which stands for no time at all.
    pub fn starting() -> Maps {
        Maps {
            now_ms: 1,
            ..Maps::default()
        }
    }

    /// Whether the connection has been held.
    pub fn is_held(&self) -> bool {
        self.handshake
            .borrow()
            .is_some_and(|handshake| handshake.is_held != 0)
    }
}

impl Hash for Maps {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (
            self.now_ms,
            self.ended,
            *self.turn.borrow(),
            *self.pending.borrow(),
        )
            .hash(state);
        (&*self.entries.borrow(), &*self.handshake.borrow()).hash(state);
    }
}

pub struct Host<'a> {
    pub service: &'a Service,
    pub maps: &'a Maps,
}

/// The hash of anything, which is the same in each run.
pub fn digest(value: &impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn mac(endpoint: u8) -> Mac {
    [2, 0, 0, 0, 0, endpoint]
}

impl Service {
    /// Each host has two of the tasks. `client` may be one of them.
    pub fn new(tasks: u8, client: u8, is_published: bool, is_sticky: bool) -> Service {
        let peer = |task| Peer {
            ip: map_v4([10, 0, 0, task]),
            mac: mac(task),
            port: [0; 2],
        };
        let head = |len| {
            Head {
                service: WEB,
                len,
                preferred: len,
                is_sticky,
            }
            .to_slot()
        };
        let place = |task: u8| {
            [WEB, OTHER_SERVICE]
                .map(|it| FdbEntry::remote(map_v4([192, 0, 2, task / 2])).identified(it))
        };
        let mark = Mark {
            host_port: 8080,
            is_from_host: false,
        };
        Service {
            client,
            mark: if is_published { mark.encode() } else { 0 },
            is_sticky,
            peers: (0..tasks).map(peer).collect(),
            heads: (0..=tasks.into()).map(head).collect(),
            hold: None,
            places: (0..tasks).map(place).collect(),
            neighbours: (0..tasks)
                .map(|task| NeighbourEntry {
                    mac: mac(task),
                    _zero: [0; 2],
                })
                .collect(),
            vip: FdbEntry::service().identified(WEB),
        }
    }

    /// Makes the host hold connections that all tasks refuse, for longer than any history.
    pub fn holding(mut self) -> Service {
        let hold = Hold {
            seconds: 120,
            ..Hold::default()
        };
        self.hold = Some(hold.to_slot());
        self
    }

    pub fn tasks(&self) -> std::ops::Range<u8> {
        0..self.peers.len() as u8
    }
}

impl Host<'_> {
    /// The client sends a segment. Returns who gets it.
    pub fn send(&self, segment: Segment) -> Option<Tuple> {
        let Service { client, mark, .. } = *self.service;
        let scratch = &mut self.parse([(client, CLIENT_PORT), (VIP, 80)], segment);
        let answer = service::choose(self, self, scratch, (IFINDEX, mark)).unwrap();
        let Peer { ip, port, .. } = scratch.entry.peer;
        (answer == Answer::Deliver).then_some((ip[15], u16::from_be_bytes(port)))
    }

    /// A task sends a segment.
    pub fn receive(&self, (task, port): Tuple, segment: Segment) -> Answer {
        if task == self.service.client {
            let scratch = &mut self.parse([(task, 80), (VIP, CLIENT_PORT)], segment);
            let answer = service::choose(self, self, scratch, (IFINDEX, 0)).unwrap();
            // Without a connection, this is taken for a client's segment, and goes to some task's closed port.
            let is_reply = scratch.key.flow.ports[2..] == 80_u16.to_be_bytes();
            self.maps
                .entries
                .borrow_mut()
                .retain(|(key, _)| key.flow.ports[..2] != [0, 80] || key.kind != Kind::SERVICE);
            return if is_reply { answer } else { Answer::Unrelated };
        }
        service::find_reply(
            self,
            &mut self.parse([(task, 80), (self.service.client, port)], segment),
            IFINDEX,
        )
    }

    fn parse(&self, [src, dst]: [(u8, u16); 2], segment: Segment) -> Scratch {
        let mut header = tcp(src.1, dst.1, b"");
        header[4..8].copy_from_slice(&segment.sequence.to_be_bytes());
        header[8..12].copy_from_slice(&segment.acknowledged.to_be_bytes());
        header[13] = segment.flags;
        let packet = ipv4([10, 0, 0, src.0], [10, 0, 0, dst.0], 0, PROTO_TCP, &header);
        let frame = eth(mac(dst.0), mac(src.0), ETH_P_IP, &packet);
        let mut scratch = Scratch::default();
        conntrack::parse(&Slice::new(&frame), self, &mut scratch, 0, 1);
        scratch
    }

    fn read(&self, scratch: &mut Scratch) -> bool {
        let entries = self.maps.entries.borrow();
        let found = entries.iter().find(|(key, _)| *key == scratch.key);
        found.map(|(_, entry)| scratch.entry = *entry).is_some()
    }
}

/// The selected entry, and the one for its replies.
fn entries_of(&Scratch { key, entry, .. }: &Scratch) -> impl Iterator<Item = (Key, Entry)> {
    let mut replies = (key, Entry::default());
    replies.0.set_reply(key.port, &key.flow, &entry.peer);
    replies.1.peer.set_vip(&key.flow, &entry.vip_mac);
    match key.kind {
        Kind::SERVICE => vec![(key, entry), replies],
        _ => vec![(
            key,
            Entry {
                peer: entry.peer,
                state: entry.state,
                ..Entry::default()
            },
        )],
    }
    .into_iter()
}

impl Conntrack for Host<'_> {
    fn find(&self, scratch: &mut Scratch) -> bool {
        let Key { port, kind, flow } = scratch.key;
        let found = self.read(scratch);
        if found && kind == Kind::REPLY {
            scratch.key.set_service(port, &flow, &scratch.entry.peer);
            return self.read(scratch) && scratch.entry.peer.is_source_of(&flow);
        }
        found
    }

    fn store(&self, scratch: &mut Scratch) {
        self.remove(scratch);
        let mut entries = self.maps.entries.borrow_mut();
        entries.extend(entries_of(scratch));
        entries.sort_by_key(|(key, _)| (key.flow.src, key.flow.ports));
    }

    fn remove(&self, scratch: &mut Scratch) {
        for (gone, _) in entries_of(scratch) {
            self.maps
                .entries
                .borrow_mut()
                .retain(|(key, _)| *key != gone);
        }
    }
}

impl Handshakes for Host<'_> {
    fn now_ms(&self) -> u32 {
        self.maps.now_ms
    }

    fn find_handshake(&self, scratch: &mut Scratch) -> bool {
        let found = self
            .maps
            .handshake
            .borrow()
            .filter(|_| scratch.key.flow.ports[2..] == [0, 80]);
        found.map(|found| scratch.handshake = found).is_some()
    }

    fn add_handshake(&self, scratch: &Scratch) {
        self.maps.handshake.replace(Some(scratch.handshake));
    }

    fn update_handshake(&self, scratch: &mut Scratch) -> bool {
        let mut stored = self.maps.handshake.borrow_mut();
        let open = stored.as_mut().filter(|stored| stored.winner == UNDECIDED);
        open.map(|stored| *stored = scratch.handshake).is_some()
    }

    fn remove_handshake(&self, _: &Scratch) {
        self.maps.handshake.take();
    }

    fn is_served(&self, _: u64) -> bool {
        true
    }

    fn take_turn(&self, _: u64, _: u32) -> u32 {
        self.maps.turn.replace_with(|turn| *turn + 1)
    }

    fn count_event(&self, _: u32, event: Event) {
        self.maps.pending.replace_with(|pending| match event {
            Event::Opened => *pending + 1,
            Event::Held => *pending,
            _ => pending
                .checked_sub(1)
                .expect("a connection has two outcomes"),
        });
    }
}

impl Slots for Host<'_> {
    fn slot(&self, key: &SlotKey) -> Option<&Peer> {
        let Service {
            peers,
            heads,
            is_sticky,
            mark,
            ..
        } = self.service;
        let mut ready = peers
            .iter()
            .filter(|peer| Some(peer.ip[15]) != self.maps.ended);
        match key.slot() {
            HEAD_SLOT => heads.get(ready.count()),
            HOLD_SLOT => self.service.hold.as_ref(),
            slot @ FIRST_SLOT.. => ready.nth((slot - FIRST_SLOT) as usize),
            _ => ready.next().filter(|_| *mark == 0 || *is_sticky),
        }
    }
}

impl Sockets for Host<'_> {
    fn socket(&self, _: &mut Scratch) -> Socket {
        Socket::None
    }
}

impl Rules for Host<'_> {
    fn rule(&self, _: &RuleKey) -> Option<u64> {
        None
    }
}

impl Tables for Host<'_> {
    fn conntrack(&self) -> &impl Conntrack {
        self
    }
    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        match key.mac()[5] {
            VIP => Some(&self.service.vip),
            task => Some(
                &self.service.places.get(usize::from(task))?
                    [usize::from(self.maps.ended == Some(task))],
            ),
        }
    }
    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        self.service.neighbours.get(usize::from(key.ip()[15]))
    }
    fn port(&self, _: u32) -> Option<&PortEntry> {
        None
    }
    fn config(&self) -> Option<&Config> {
        None
    }
    fn network(&self, _: u32) -> Option<&NetworkEntry> {
        None
    }
    fn vtep(&self, _: &Ip16) -> Option<&VtepEntry> {
        None
    }
    fn may_use(&self, _: u32, _: &Ip16) -> bool {
        false
    }
    fn may_route(&self, _: u32, _: &Ip16) -> bool {
        false
    }
    fn has_spi(&self, _: u32) -> bool {
        false
    }
    fn filter(&self, _: u32) -> Option<&Filter> {
        None
    }
}
