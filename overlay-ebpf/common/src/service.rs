//! Virtual IPs (VIPs) of services: which backend a connection goes to, and how its replies get the
//! VIP as their source again.
//!
//! Both happen on the client's host. A frame to the VIP's MAC is readdressed to a backend, and then
//! handled as any frame to this backend. A frame from a backend gets the VIP as its source if it
//! belongs to such a connection. The backends notice nothing of this.
//!
//! A connection stays with its backend as long as that exists, whatever other backends come and go.
//! A client's new TCP connections take turns among the VIP's [tasks], and may be
//! [redispatched](redispatch). UDP flows and sticky clients get the backend of their slot in the
//! VIP's table (consistent hashing). Like the verdicts, this code uses neither packet pointers nor
//! maps directly.
//!
//! The client may also have a direct connection from the same port to the same backend. The backend
//! must see two different connections: see [`source_port`].
//!
//! The host may do the same with its containers' connections, as Kubernetes' kube-proxy does. It
//! gets them at its router port, and sends them back into the network. The answers must pass the
//! host, too: see [`note_redirected`].

use crate::conntrack::{Conntrack, Direction, Key, Kind, Scratch, State};
pub use crate::conntrack::{FlowKey, Peer};
use crate::counters::DropReason;
use crate::layout::{FdbKey, NeighbourKey, pod};
use crate::outer::mix;
use crate::redispatch::tasks::{self, Head};
use crate::redispatch::{self, Event, Handshakes, Syn, TRACED_SEQUENCE, published};
use crate::source_port::{self, Sockets};
use crate::verdict::Tables;
use crate::wire::{Ip16, PROTO_TCP, PROTO_UDP, copy_mac, half, ip_eq, mac_eq, words};

/// Number of slots in a VIP's table. It is prime, so that every order in which backends claim slots
/// covers all of them.
pub const SLOTS: u32 = 1021;
/// The first slots of a VIP's table stand in for those that the map lacks, because it is full or because there
/// is only one task. The smallest map has room for this many slots of every VIP that a cluster can have.
pub const RESERVED_SLOTS: u32 = 16;

/// As the port of a table's first slot, this makes the client's address alone choose the slot.
pub const STICKY: [u8; 2] = [0, 1];

/// A slot in a VIP's table.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotKey {
    vni: u32,
    slot: u32,
    vip: Ip16,
}
pod!(SlotKey, 24);

impl SlotKey {
    /// The slot of the VIP on the network `vni` (host order).
    #[inline(always)]
    pub const fn new(vni: u32, vip: Ip16, slot: u32) -> SlotKey {
        SlotKey { vni, slot, vip }
    }

    /// The VNI, in host order.
    pub const fn vni(&self) -> u32 {
        self.vni
    }

    /// The VIP.
    pub const fn vip(&self) -> Ip16 {
        self.vip
    }

    /// The slot.
    pub const fn slot(&self) -> u32 {
        self.slot
    }
}

/// The tables of the VIPs.
pub trait Slots {
    /// The backend in this slot.
    fn slot(&self, key: &SlotKey) -> Option<&Peer>;
}

/// Chooses the backend for the parsed frame, which `port` has sent to a VIP. Leaves the backend in
/// `scratch.entry.peer`, or returns false if there is none.
///
/// The backend may be the sender itself. Then the frame goes back with its source and destination
/// exchanged. So the backend takes its own connection for one from the VIP. It replies to the VIP,
/// which sends the reply back in the same way.
///
/// # Errors
/// Refuses a new connection for which there is no source port, or no room in conntrack.
#[inline(always)]
pub fn choose<T: Handshakes, S: Sockets>(
    tables: &T,
    sockets: &S,
    scratch: &mut Scratch,
    port: u32,
) -> Result<bool, DropReason> {
    let table = tables.conntrack();
    scratch.select(port, Kind::SERVICE);
    if !is_balanced(scratch) {
        return Ok(false);
    }
    // A SYN starts a new connection, whatever an earlier one from the same port has left.
    if !scratch.packet.is_syn() {
        let mut direction = Direction::Original;
        let mut found = table.find(scratch);
        if !found {
            // This may be the backend's reply to its own connection.
            scratch.key.flow.swap_ports();
            direction = Direction::Reply;
            found = table.find(scratch) && scratch.is_from_peer();
        }
        if found && is_backend(tables, scratch) {
            let is_refused = scratch.entry.state.is_refused() && scratch.packet.has_header();
            if !is_refused || direction == Direction::Reply {
                copy_mac(&mut scratch.entry.vip_mac, &scratch.macs[0]);
                scratch.update(table, direction);
                return Ok(true);
            }
        }
        scratch.select(port, Kind::SERVICE);
    }
    if !scratch.packet.has_header() {
        return Ok(false);
    }
    let has_entry = table.find(scratch);
    let mut state = State::NEW;
    if has_entry && scratch.entry.state.is_refused() && is_backend(tables, scratch) {
        state = redispatch::move_flow(tables, scratch, 0);
    } else if !tables.pick(scratch, has_entry) {
        return Ok(false);
    }
    let [p0, p1, ..] = scratch.flow.ports;
    scratch.target.port = source_port::adjacent([p0, p1]);
    let mut has_port = false;
    if has_entry {
        // A SYN may be a retransmission, so it keeps the port.
        let is_same = ip_eq(&scratch.entry.peer.ip, &scratch.target.ip);
        has_port = scratch.entry.state.is_open() && is_same;
        if has_port {
            scratch.target.port = scratch.entry.peer.port;
        }
        table.remove(scratch);
        // The agent resets the connection, because a policy may drop another backend's reset.
        // Without an agent, the retransmission goes to that backend.
        if !is_same && scratch.packet.flow.is_tcp() && !scratch.packet.is_syn() {
            return Ok(false);
        }
    }
    if mac_eq(&scratch.target.mac, scratch.src_mac()) {
        scratch.target.port = [0; 2];
    } else if !has_port {
        source_port::detect_hidden_sockets(table, sockets, scratch, port);
        source_port::allocate(table, sockets, scratch, port)?;
    }
    source_port::create_from(table, scratch, port, state).map(|()| true)
}

/// Leaves the backend for the parsed frame in `scratch.target`, or returns false if there is none. The
/// frame begins a flow, repeats a SYN, or has lost its backend. `has_entry` says that `scratch.entry`
/// is the one for `scratch.key`.
#[inline(always)]
pub fn pick<T: Handshakes>(tables: &T, scratch: &mut Scratch, has_entry: bool) -> bool {
    if !scratch.packet.is_syn() || scratch.packet.tcp_sequence() == TRACED_SEQUENCE {
        return pick_by_hash(tables, scratch);
    }
    let syn = tables.repeat(scratch);
    if matches!(syn, Syn::Target | Syn::Nowhere) {
        return syn == Syn::Target;
    }
    let Scratch { flow, entry, .. } = &*scratch;
    let Some(head) = Head::find(tables, flow.vni, flow.dst) else {
        // The VIP has no tasks, or the map has no room for their list.
        let has_backend = pick_by_hash(tables, scratch);
        if !has_backend {
            let service = service_of_vip(tables, scratch);
            tables.count_event(service, Event::Opened);
            tables.count_event(service, Event::Refused);
        }
        return has_backend;
    };
    // The SYN-ACK may have crossed this SYN. Or the handshake was displaced, and may have had data.
    if has_entry
        && entry.state.is_opening()
        && syn == Syn::Unknown
        && tasks::is_reachable(tables, flow.vni, &entry.peer, head.service)
    {
        scratch.target.set(&scratch.entry.peer);
        return true;
    }
    let has_turn = !head.is_sticky && take_turn(tables, scratch, head.preferred);
    if !has_turn && !pick_by_hash(tables, scratch) {
        return false;
    }
    tables.begin(scratch, head.service, 0);
    true
}

/// Makes the next of the VIP's first `count` tasks the target. Each client has its own turn for each
/// of the VIP's ports.
#[inline(always)]
fn take_turn<T: Handshakes>(tables: &T, scratch: &mut Scratch, count: u32) -> bool {
    let Key { port, flow, .. } = &scratch.key;
    let [a, b, c, d] = words(&flow.dst);
    let server = mix(mix(a ^ b ^ c, d), half(&flow.ports, 2).into());
    let turn = tables.take_turn(
        u64::from(*port) << 32 | u64::from(server),
        hash(flow, false),
    );
    let slot = turn
        .checked_rem(count)
        .map(|index| tasks::FIRST_SLOT + index);
    let task = slot.and_then(|slot| tables.slot(&SlotKey::new(flow.vni, flow.dst, slot)));
    task.map(|task| scratch.target.set(task)).is_some()
}

#[inline(always)]
fn pick_by_hash<T: Slots>(tables: &T, scratch: &mut Scratch) -> bool {
    let flow = &scratch.packet.flow;
    let slot = |slot| tables.slot(&SlotKey::new(flow.vni, flow.dst, slot));
    let is_sticky = slot(0).is_some_and(|first| half(&first.port, 0) == half(&STICKY, 0));
    let index = hash(flow, is_sticky) % SLOTS;
    let backend = slot(index).or_else(|| slot(index % RESERVED_SLOTS));
    backend.map(|backend| scratch.target.set(backend)).is_some()
}

/// Looks up the connection to which the parsed frame for `port` is a reply. If there is one, it
/// goes through a VIP and is in `scratch.key`, or `scratch.entry.peer` is the host's router port.
#[inline(always)]
pub fn find_reply<C: Conntrack>(table: &C, scratch: &mut Scratch, port: u32) -> bool {
    scratch.select(port, Kind::REPLY);
    if !scratch.packet.has_flow() || !scratch.key.flow.has_ports() || !table.find(scratch) {
        return false;
    }
    // Replies open no connection. This is a new one, from a port that was used before.
    if scratch.packet.is_syn() || is_of_older_connection(scratch) {
        table.remove(scratch);
        return false;
    }
    scratch.update(table, Direction::Reply);
    true
}

/// Tracks that the replies to the parsed frame belong to the host, if the host has redirected it.
/// The frame comes from the host's port `router`.
///
/// Such a frame still has the address of the container that has sent it. The reply is addressed to
/// that container, which doesn't know its sender. Only the host can translate it. The host
/// masquerades protocols without ports.
///
/// The host doesn't know the container's direct connections. If one has the same ports, the router
/// gets an entry by which [`source_port::translate_direct`] moves the redirected one.
///
/// # Errors
/// Refuses a new connection for which there is no source port, or no room in conntrack.
#[inline(always)]
pub fn note_redirected<T: Tables, S: Sockets>(
    tables: &T,
    sockets: &S,
    scratch: &mut Scratch,
    router: u32,
) -> Result<(), DropReason> {
    let (table, flow) = (tables.conntrack(), &scratch.packet.flow);
    if !scratch.packet.has_header() || !flow.has_ports() {
        return Ok(());
    }
    // What the host sends itself has the router's own address, or one from outside.
    let client = match tables.neighbour(&NeighbourKey::new(flow.vni, flow.src)) {
        Some(client) if !mac_eq(&client.mac, scratch.src_mac()) => {
            FdbKey::new(flow.vni, client.mac)
        }
        _ => return Ok(()),
    };
    // The caller still uses its result of `Tables::fdb`.
    let Some(client) = tables.sender(&client) else {
        return Ok(());
    };
    let Some(port) = client.port() else {
        return Ok(());
    };
    scratch.target_destination();
    if source_port::find_direct(table, scratch, router) {
        scratch.target.port = scratch.entry.peer.port;
    }
    scratch.select_replies(port);
    let found = table.find(scratch);
    let mut has_port = false;
    if found && scratch.entry.peer.is_router() {
        // The router port may have another MAC now.
        if !scratch.packet.is_syn() && scratch.is_from_peer() {
            scratch.update(table, Direction::Original);
            return Ok(());
        }
        // A SYN may be a retransmission, so it keeps the port.
        has_port = !scratch.packet.is_syn() || scratch.entry.state.is_open();
        table.remove(scratch);
    } else if found && !scratch.packet.may_begin_flow() {
        return Ok(());
    }
    if scratch.packet.may_begin_flow() {
        if source_port::find_direct(table, scratch, router) {
            table.remove(scratch);
        }
        if !has_port {
            source_port::allocate(table, sockets, scratch, port)?;
        }
        if source_port::is_moved(scratch) {
            table.set_tracks_direct(router);
            source_port::create(table, scratch, router)?;
        }
    }
    scratch.select_replies(port);
    scratch.entry.peer.set_router(&scratch.macs[1]);
    scratch.create(table)
}

/// Whether the selected flow can go through a VIP.
#[inline(always)]
fn is_balanced(scratch: &Scratch) -> bool {
    scratch.packet.has_flow() && matches!(scratch.key.flow.protocol as u8, PROTO_TCP | PROTO_UDP)
}

/// Whether the parsed reply shows that a [moved](published) SYN has met a connection with the same
/// ports, which its client has through another published port. The SYN's retransmission goes elsewhere.
#[inline(always)]
fn is_of_older_connection(Scratch { packet, entry, .. }: &Scratch) -> bool {
    entry.state.is_syn_sent()
        && packet.has_header()
        && !packet.is_handshake()
        && !packet.is_reset()
        && published::moved_within(entry).is_some()
}

/// Whether the entry's peer is still a task of the VIP's service. The VIP may have gone to another
/// service since.
#[inline(always)]
fn is_backend<T: Tables>(tables: &T, scratch: &Scratch) -> bool {
    let (flow, service) = (&scratch.key.flow, service_of_vip(tables, scratch));
    // Only TCP has a reason to wait for an unreachable host.
    tasks::is_task(
        tables,
        flow.vni,
        &scratch.entry.peer,
        service,
        flow.is_tcp(),
    )
}

/// The identity of the service to whose VIP the parsed frame goes, or 0.
#[inline(always)]
fn service_of_vip<T: Tables>(tables: &T, scratch: &Scratch) -> u32 {
    let vip = tables.fdb(&FdbKey::new(scratch.flow.vni, *scratch.dst_mac()));
    vip.map_or(0, |vip| vip.identity())
}

/// Distributes connections over the slots.
#[inline(always)]
pub(crate) fn hash(flow: &FlowKey, is_sticky: bool) -> u32 {
    let (protocol, ports) = match is_sticky {
        true => (0, 0),
        false => (flow.protocol, u32::from_ne_bytes(flow.ports)),
    };
    let [a, b, c, d] = words(&flow.src);
    let hash = mix(mix(mix(mix(protocol, a), b), c), d);
    mix(hash, ports)
}
