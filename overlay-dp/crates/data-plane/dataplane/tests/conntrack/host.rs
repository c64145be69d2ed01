//! A client's host in memory: the programs' conntrack functions, with plain tables for maps.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use overlay_common::conntrack::{self, Conntrack, Entry, Key, Kind, Peer, Scratch};
use overlay_common::layout::{
    Config, FdbEntry, FdbKey, NeighbourEntry, NeighbourKey, NetworkEntry, PORT_ROUTER, PortEntry,
    VtepEntry,
};
use overlay_common::policy::{Filter, RuleKey, Rules};
use overlay_common::redispatch::{Answer, Handshakes};
use overlay_common::service::{self, SLOTS, SlotKey, Slots};
use overlay_common::source_port::{self, Socket, Sockets};
use overlay_common::verdict::Tables;
use overlay_common::verdict::testing::{Memory, Slice};
use overlay_common::wire::{ETH_P_IP, Ip16, Mac, PROTO_TCP, be16, map_v4};
use overlay_frames::{eth, ipv4, tcp, udp};

/// The last bytes of the addresses. Those of `CLIENT` and `ROUTER` are also their ports' ifindexes.
const CLIENT: u8 = 2;
const ROUTER: u8 = 3;
pub const TASKS: [u8; 2] = [10, 11];
pub const VIP: u8 = 100;
/// The host redirects this address to the first task, as kube-proxy does.
pub const CLUSTER_IP: u8 = 200;
const VNI: u32 = 1;

/// A connection between a port of the client and port 80 of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Tuple {
    pub protocol: u8,
    pub port: u16,
    pub server: u8,
}

/// A packet's TCP flags and payload.
pub type Segment = (u8, &'static [u8]);

#[derive(Default)]
pub struct Host {
    pub now: u32,
    /// The client's sockets that the kernel knows.
    pub sockets: HashSet<Tuple>,
    /// The task that gets new connections.
    backend: Peer,
    memory: Memory,
    entries: RefCell<HashMap<Key, Entry>>,
    direct: RefCell<HashSet<u32>>,
}

fn ip(host: u8) -> [u8; 4] {
    [10, 0, 0, host]
}

fn mac(host: u8) -> Mac {
    [2, 0, 0, 0, 0, host]
}

impl Host {
    pub fn new() -> Host {
        let mut host = Host::default();
        let task = FdbEntry::remote(map_v4([192, 0, 2, 1])).identified(1);
        let (vip, client) = (
            FdbEntry::service().identified(1),
            FdbEntry::local(CLIENT.into()),
        );
        for (at, entry) in [
            (TASKS[0], task),
            (TASKS[1], task),
            (VIP, vip),
            (CLIENT, client),
        ] {
            let (mac, key) = (mac(at), NeighbourKey::new(VNI, map_v4(ip(at))));
            host.memory.fdb.insert(FdbKey::new(VNI, mac), entry);
            host.memory
                .neighbours
                .insert(key, NeighbourEntry { mac, _zero: [0; 2] });
        }
        let router = PortEntry {
            vni: VNI,
            mtu: 1450,
            mac: mac(ROUTER),
            _zero: [0; 2],
            ip4: ip(ROUTER),
            ip6: Default::default(),
            flags: PORT_ROUTER,
            rate: 0,
            burst_ns: 0,
        };
        host.memory.ports.insert(ROUTER.into(), router);
        host.set_backend(TASKS[0]);
        host
    }

    pub fn set_backend(&mut self, task: u8) {
        (self.backend.ip, self.backend.mac) = (map_v4(ip(task)), mac(task));
    }

    /// The client sends a packet. Returns the tuple that its server sees.
    pub fn send(&self, mut tuple: Tuple, segment: Segment) -> Tuple {
        let mut sender = CLIENT;
        if tuple.server == CLUSTER_IP {
            (sender, tuple.server) = (ROUTER, TASKS[0]);
        }
        let ends = [(CLIENT, tuple.port), (tuple.server, 80)];
        let (scratch, port) = (
            &mut self.parse(sender, tuple.protocol, ends, segment),
            sender.into(),
        );
        if sender == ROUTER {
            service::note_redirected(self, self, scratch, port).unwrap();
        }
        if tuple.server == VIP {
            assert_eq!(
                service::choose(self, self, scratch, (port, 0)),
                Ok(Answer::Deliver)
            );
        } else if !source_port::translate_direct(self, self, scratch, port).unwrap() {
            return tuple;
        }
        let Peer { ip, port, .. } = scratch.entry.peer;
        Tuple {
            port: u16::from_be_bytes(port),
            server: ip[15],
            ..tuple
        }
    }

    /// A server sends a packet. Returns the tuple by which the client looks for its socket.
    pub fn receive(&self, mut tuple: Tuple, segment: Segment) -> Tuple {
        let ends = [(tuple.server, 80), (CLIENT, tuple.port)];
        let scratch = &mut self.parse(tuple.server, tuple.protocol, ends, segment);
        if service::find_reply(self, scratch, CLIENT.into()) != Answer::Deliver {
            return tuple;
        }
        let is_redirected = scratch.key.kind == Kind::REPLY;
        tuple.server = if is_redirected {
            CLUSTER_IP
        } else {
            scratch.key.flow.dst[15]
        };
        if !is_redirected || service::find_reply(self, scratch, ROUTER.into()) == Answer::Deliver {
            tuple.port = be16(scratch.key.flow.ports[0], scratch.key.flow.ports[1]);
        }
        tuple
    }

    fn parse(
        &self,
        sender: u8,
        protocol: u8,
        [src, dst]: [(u8, u16); 2],
        (flags, data): Segment,
    ) -> Scratch {
        let mut payload = udp(src.1, dst.1, data);
        if protocol == PROTO_TCP {
            payload = tcp(src.1, dst.1, data);
            payload[13] = flags;
        }
        let packet = ipv4(ip(src.0), ip(dst.0), 0, protocol, &payload);
        let frame = eth(mac(dst.0), mac(sender), ETH_P_IP, &packet);
        let mut scratch = Scratch::default();
        conntrack::parse(&Slice::new(&frame), self, &mut scratch, 0, VNI);
        scratch
    }

    fn read(&self, scratch: &mut Scratch) -> bool {
        let found = self.entries.borrow().get(&scratch.key).copied();
        found.map(|entry| scratch.entry = entry).is_some()
    }
}

/// The selected entry, and the one for its replies if it translates.
fn entries_of(&Scratch { key, entry, .. }: &Scratch) -> impl Iterator<Item = (Key, Entry)> {
    let mut replies = (key, entry);
    replies.0.set_reply(key.port, &key.flow, &entry.peer);
    replies.1.peer.set_vip(&key.flow, &entry.vip_mac);
    [(key, entry)]
        .into_iter()
        .chain((key.kind == Kind::SERVICE).then_some(replies))
}

impl Conntrack for Host {
    fn now(&self) -> u32 {
        self.now
    }

    fn find(&self, scratch: &mut Scratch) -> bool {
        let Key { port, kind, flow } = scratch.key;
        let mut found = self.read(scratch);
        if found && kind == Kind::REPLY && !scratch.entry.peer.is_router() {
            scratch.key.set_service(port, &flow, &scratch.entry.peer);
            found = self.read(scratch) && scratch.entry.peer.is_source_of(&flow);
        }
        if found && scratch.entry.has_expired(&flow, self.now) {
            self.remove(scratch);
            return false;
        }
        found
    }

    fn store(&self, scratch: &mut Scratch) {
        self.entries.borrow_mut().extend(entries_of(scratch));
    }

    fn remove(&self, scratch: &mut Scratch) {
        for (key, _) in entries_of(scratch) {
            self.entries.borrow_mut().remove(&key);
        }
    }

    fn tracks_direct(&self, port: u32) -> bool {
        self.direct.borrow().contains(&port)
    }

    fn set_tracks_direct(&self, port: u32) {
        self.direct.borrow_mut().insert(port);
    }
}

impl Sockets for Host {
    fn socket(&self, scratch: &mut Scratch) -> Socket {
        let Key { port, flow, .. } = scratch.key;
        let tuple = Tuple {
            protocol: flow.protocol as u8,
            port: be16(flow.ports[2], flow.ports[3]),
            server: flow.src[15],
        };
        match port == u32::from(CLIENT) && self.sockets.contains(&tuple) {
            true => Socket::Connected,
            false => Socket::None,
        }
    }
}

impl Slots for Host {
    fn slot(&self, key: &SlotKey) -> Option<&Peer> {
        (key.slot() < SLOTS).then_some(&self.backend)
    }
}

impl Handshakes for Host {}

impl Rules for Host {
    fn rule(&self, _: &RuleKey) -> Option<u64> {
        None
    }
}

impl Tables for Host {
    fn conntrack(&self) -> &impl Conntrack {
        self
    }
    fn fdb(&self, key: &FdbKey) -> Option<&FdbEntry> {
        self.memory.fdb(key)
    }
    fn neighbour(&self, key: &NeighbourKey) -> Option<&NeighbourEntry> {
        self.memory.neighbour(key)
    }
    fn port(&self, ifindex: u32) -> Option<&PortEntry> {
        self.memory.port(ifindex)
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
