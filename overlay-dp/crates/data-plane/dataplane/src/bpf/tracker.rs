//! Tells conntrack of the connections and sockets that are older than their port's filter.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;

use anyhow::Result;
use aya::maps::{HashMap, Map, MapData, MapError, Queue};
use overlay_common::conntrack::Direction::{Original, Reply};
use overlay_common::conntrack::{Certainty, Entry, FlowKey, Key, QUOTA_DIVISOR, State, Ticket};
use overlay_common::layout::names;
use overlay_common::policy::{Direction, Filter, template};
use overlay_common::wire::{PROTO_TCP, PROTO_UDP, ip16};
use overlay_host::sockets::Socket;

use super::Bpf;
use super::inspector::reopen;
use super::updates::Target;

/// The flags of a map update: `BPF_ANY`, `BPF_NOEXIST` and `BPF_EXIST`.
const ANY: u64 = 0;
const NO_EXIST: u64 = 1;
const EXIST: u64 = 2;

/// The maps of conntrack that the agent adds to.
pub(super) struct ConntrackMaps {
    pub established: HashMap<MapData, Key, Entry>,
    pub answered: HashMap<MapData, Key, Entry>,
    pub transient: HashMap<MapData, Key, Entry>,
}

/// A port whose container may have connections that conntrack doesn't know.
#[derive(Clone, Copy, Debug)]
pub struct Restricted {
    /// The port's ifindex.
    pub ifindex: u32,
    /// Its filter.
    pub filter: Filter,
}

/// Adds entries to conntrack, from any thread.
pub struct Tracker {
    maps: ConntrackMaps,
    sweep: Queue<MapData, Ticket>,
    /// How many more connections it may add to the table of established ones.
    room: u32,
}

impl Bpf {
    /// The ports that carried traffic when a direction of it became restricted, since the last call.
    /// After a takeover, these are all ports with rules.
    pub fn take_restricted(&mut self) -> Vec<Restricted> {
        let filters = &self.maps.tables.filters;
        if std::mem::take(&mut self.has_taken_over) {
            self.restricted.extend(filters.keys().flatten());
        }
        let mut ports = Vec::new();
        let unwritten = self.backlog.get(names::FILTERS);
        for ifindex in std::mem::take(&mut self.restricted) {
            if unwritten.is_some_and(|it| it.contains_key(&Target::Number(ifindex))) {
                self.restricted.insert(ifindex);
            } else if let Some(filter) = filters.get(&ifindex, 0).ok().filter(Filter::restricts) {
                ports.push(Restricted { ifindex, filter });
            }
        }
        ports
    }

    /// Opens conntrack for another thread.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn tracker(&self) -> Result<Tracker> {
        let maps = &self.maps.conntrack;
        Ok(Tracker {
            maps: ConntrackMaps {
                established: reopen(&maps.established)?,
                answered: reopen(&maps.answered)?,
                transient: reopen(&maps.transient)?,
            },
            sweep: reopen_queue(&self.maps.conntrack_sweep)?,
            room: self.conntrack_capacity / QUOTA_DIVISOR,
        })
    }

    /// Notes it if a filter is about to restrict a direction of a running port. If that is the port's
    /// first restriction, flows without a handshake get no entries until [`Tracker::open_window`].
    pub(super) fn note_restriction(&mut self, ifindex: u32, filter: &Filter) {
        let maps = &self.maps.tables;
        let before = maps.filters.get(&ifindex, 0).unwrap_or_default();
        let is_new = |it| filter.sets(it).restrict() && !before.sets(it).restrict();
        if !Direction::ALL.into_iter().any(is_new) || maps.ports.get(&ifindex, 0).is_err() {
            return;
        }
        self.restricted.insert(ifindex);
        if !before.restricts() {
            let (key, entry) = (port_key(ifindex), entry(Certainty::UNRECORDED));
            if let Err(error) = self.maps.conntrack.answered.insert(&key, &entry, ANY) {
                tracing::warn!(ifindex, %error, "can't mark a port's flows as older than its rules");
            }
        }
    }
}

impl Tracker {
    /// Records a TCP connection of the container behind `port`, on the network `vni`. `opened` is the
    /// direction of its first packet. One that is opening, or closed by both sides, soon expires.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn add_connection(
        &mut self,
        (vni, port): (u32, u32),
        socket: &Socket,
        opened: Direction,
    ) -> Result<()> {
        let (client, server, sent, received) = match opened {
            Direction::Ingress => (socket.peer, socket.local, Reply, Original),
            Direction::Egress => (socket.local, socket.peer, Original, Reply),
        };
        let finished = socket.has_only_sent_fin().then_some(sent);
        let finished = finished.or(socket.has_only_received_fin().then_some(received));
        let lasting = socket.is_established() || finished.is_some();
        let (kind, flow) = (opened.kind(), flow(vni, PROTO_TCP, client, server));
        let certainty = Certainty::CERTAIN;
        let (key, mut new) = (Key { port, kind, flow }, entry(certainty));
        if let Some(direction) = finished {
            new.state = new.state.half_closed(direction);
        }
        let is_certain = |it: &Entry| {
            it.state.certainty() == Certainty::CERTAIN && !it.has_expired(&flow, new.last_seen)
        };
        if let Ok(mut known) = self.maps.established.get(&key, 0) {
            // An earlier filter may have tracked only one direction, and so no acknowledgements.
            if !is_certain(&known) || known.state.is_unacknowledged() {
                known.state = known.state.acknowledged().with(certainty);
                known.last_seen = new.last_seen;
                // This fails if the connection has been closed meanwhile.
                let _ = self.maps.established.insert(&key, &known, EXIST);
            }
            return Ok(());
        }
        let is_known = self
            .maps
            .transient
            .get(&key, 0)
            .is_ok_and(|it| is_certain(&it));
        if !(is_known || (lasting && self.establish(key, new))) {
            self.maps.transient.insert(&key, &new, ANY)?;
        }
        Ok(())
    }

    /// Records a UDP flow that the container behind `port` is known to have begun.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn add_opened_udp(
        &mut self,
        (vni, port): (u32, u32),
        (local, peer): (SocketAddr, SocketAddr),
    ) -> Result<()> {
        let (kind, flow) = (Direction::Egress.kind(), flow(vni, PROTO_UDP, local, peer));
        let key = Key { port, kind, flow };
        Ok(self
            .maps
            .answered
            .insert(&key, &entry(Certainty::CERTAIN), ANY)?)
    }

    /// Records a UDP socket of the container behind `port`. `opened` is the direction in which its
    /// flows begin, if the socket shows that.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn add_socket(&mut self, port: u32, local: u16, opened: Option<Direction>) -> Result<()> {
        for direction in Direction::ALL {
            let certainty = match opened {
                Some(opened) if opened == direction => Certainty::LIKELY,
                Some(_) => Certainty::UNKNOWN,
                None => Certainty::UNRECORDED,
            };
            let mut key = Key::default();
            template::socket(&mut key, port, direction.kind(), local);
            self.maps.answered.insert(&key, &entry(certainty), ANY)?;
        }
        Ok(())
    }

    /// Lets the programs track all flows of `port` again, if they wait for its sockets. `listed` are
    /// the addresses whose UDP sockets have all been added.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn open_window(&mut self, port: u32, listed: &[IpAddr]) -> Result<()> {
        match self.maps.answered.get(&port_key(port), 0) {
            Ok(it) if it.state.certainty() == Certainty::UNRECORDED => {}
            Ok(_) | Err(MapError::KeyNotFound) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        for ip in listed {
            let mut key = Key::default();
            template::address(&mut key, port, &ip16(*ip));
            self.maps
                .answered
                .insert(&key, &entry(Certainty::CERTAIN), ANY)?;
        }
        let begun = entry(Certainty::UNKNOWN);
        Ok(self.maps.answered.insert(&port_key(port), &begun, ANY)?)
    }

    /// Adds a connection to the table from which no other displaces it. Returns false if there is no
    /// room.
    fn establish(&mut self, key: Key, entry: Entry) -> bool {
        if self.room == 0
            || self
                .maps
                .established
                .insert(&key, &entry, NO_EXIST)
                .is_err()
        {
            return false;
        }
        self.room -= 1;
        let serial = entry.serial;
        let is_queued = self.sweep.push(&Ticket { key, serial }, ANY).is_ok();
        if !is_queued {
            let _ = self.maps.established.remove(&key);
        }
        is_queued
    }
}

/// Opens a queue of tickets for another thread.
pub(super) fn reopen_queue(queue: &MapData) -> Result<Queue<MapData, Ticket>> {
    let queue = MapData::from_fd(queue.fd().as_fd().try_clone_to_owned()?)?;
    Ok(Map::Queue(queue).try_into()?)
}

/// The packets from `client` to `server`.
pub(crate) fn flow(vni: u32, protocol: u8, client: SocketAddr, server: SocketAddr) -> FlowKey {
    FlowKey {
        vni,
        protocol: protocol.into(),
        src: ip16(client.ip()),
        dst: ip16(server.ip()),
        ports: (u32::from(client.port()) << 16 | u32::from(server.port())).to_be_bytes(),
    }
}

fn port_key(ifindex: u32) -> Key {
    let mut key = Key::default();
    template::port(&mut key, ifindex);
    key
}

/// An established entry. Its time is in the past, so that the programs store it with its next packet.
fn entry(certainty: Certainty) -> Entry {
    Entry {
        state: State::ESTABLISHED.with(certainty),
        last_seen: crate::clock::now().wrapping_sub(2),
        serial: Entry::UNCOUNTED,
        ..Entry::default()
    }
}
