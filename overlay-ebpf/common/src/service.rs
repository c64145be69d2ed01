//! The balancer: which task gets a connection to a service, and how its replies get the service's address again.
//!
//! Both happen on the client's host. A frame to the MAC of a service's virtual IP (VIP) is readdressed to a
//! task, and then handled as any frame to this task. The tasks notice nothing of this. For a published
//! port, the client is the host's router port: nftables has translated the packet to the VIP, or to the
//! gateway's address if there is none, and has given it a [mark](redispatch::Mark).
//!
//! A connection stays with its task as long as that exists, whatever other tasks come and go. At a VIP, a
//! client's new TCP connections take turns among the [tasks]. Everything else goes by a hash that is the
//! same on all hosts. New connections may be [redispatched](redispatch). Like the verdicts, this code uses
//! neither packet pointers nor maps directly.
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
use crate::redispatch::tasks::{self, FIRST_SLOT};
use crate::redispatch::{self, Answer, Handshakes, Syn, TRACED_SEQUENCE};
use crate::source_port::{self, Sockets};
use crate::verdict::Tables;
use crate::wire::{
    Ip16, PROTO_TCP, PROTO_UDP, copy_mac, half, ip_eq, mac_eq, put_half, words, zero_ip,
};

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

    /// Whether a full map must make room for it. Nothing stands in for the list of a published port.
    pub const fn is_reserved(&self) -> bool {
        self.slot < RESERVED_SLOTS || (self.slot >= FIRST_SLOT && self.vip[0] == 0xff)
    }
}

/// The tables of the VIPs.
pub trait Slots {
    /// The backend in this slot.
    fn slot(&self, key: &SlotKey) -> Option<&Peer>;
}

/// Chooses the task for the parsed frame, which `port` has sent to a service. `mark` is as in a
/// [`Handshake`](redispatch::Handshake). With [`Answer::Deliver`], the task is in `scratch.entry.peer`.
///
/// The task may be the sender itself. Then the frame goes back with its source and destination
/// exchanged. So the task takes its own connection for one from the VIP. It replies to the VIP,
/// which sends the reply back in the same way. Only such replies, and SYNs that no task can have, get the other answers.
///
/// # Errors
/// Refuses a new connection for which there is no source port, or no room in conntrack.
#[inline(always)]
pub fn choose<T: Handshakes, S: Sockets>(
    tables: &T,
    sockets: &S,
    scratch: &mut Scratch,
    (port, mark): (u32, u32),
) -> Result<Answer, DropReason> {
    let table = tables.conntrack();
    scratch.select(port, Kind::SERVICE);
    if !is_balanced(scratch) {
        return Ok(Answer::Unrelated);
    }
    let (has_entry, mut state) = (table.find(scratch), State::NEW);
    let mut syn = Syn::First;
    if scratch.packet.is_syn() && scratch.packet.tcp_sequence() != TRACED_SEQUENCE {
        syn = tables.dispatch(scratch, mark, has_entry);
        if syn == Syn::Again && has_entry && ip_eq(&scratch.entry.peer.ip, &scratch.target.ip) {
            syn = Syn::Tracked;
        } else if syn == Syn::First && !tables.pick(scratch, mark, true) {
            syn = tables.hold_or_refuse(scratch, mark);
        }
    } else if has_entry && tables.has_task(scratch, mark, scratch.flow.is_tcp()) {
        match scratch.entry.state.is_refused() && scratch.packet.has_header() {
            true => state = redispatch::move_flow(tables, scratch, mark),
            false => syn = Syn::Tracked,
        }
    } else if has_entry && scratch.flow.is_tcp() && !scratch.packet.is_syn() {
        // The agent resets the connection, because a policy may drop another task's reset.
        // Without an agent, the retransmission goes to that task.
        table.remove(scratch);
        syn = Syn::NoTask;
    } else {
        let answer = find_own_reply(tables, scratch, has_entry);
        if answer != Answer::Unrelated {
            return Ok(answer);
        }
        scratch.select(port, Kind::SERVICE);
        if !scratch.packet.has_header() || !tables.pick(scratch, mark, false) {
            syn = Syn::NoTask;
        }
    }
    match syn {
        Syn::NoTask => return Ok(Answer::Unrelated),
        Syn::Late => return Ok(Answer::Late),
        Syn::Refused => return Ok(Answer::Reset),
        Syn::Tracked => {
            copy_mac(&mut scratch.entry.vip_mac, &scratch.macs[0]);
            scratch.update(table, Direction::Original);
            return Ok(Answer::Deliver);
        }
        // Busy clients reuse their ports, and an entry is cheaper to overwrite than to replace.
        Syn::First if has_entry && !source_port::is_predecessor(scratch) => table.remove(scratch),
        Syn::First => {}
        Syn::Again => table.admit(scratch)?,
    }
    choose_port(table, sockets, scratch, (port, mark))?;
    if syn == Syn::First {
        return source_port::create_from(table, scratch, port, state).map(|()| Answer::Deliver);
    }
    scratch.select_replies(port);
    scratch.entry.peer.set_vip(&scratch.flow, &scratch.macs[0]);
    scratch.entry.state = State::NEW;
    table.store(scratch);
    scratch.entry.peer.set(&scratch.target);
    Ok(Answer::Deliver)
}

/// Handles the parsed frame as a task's reply to its own connection, unless it `has_entry` as a client's.
#[inline(always)]
fn find_own_reply<T: Handshakes>(tables: &T, scratch: &mut Scratch, has_entry: bool) -> Answer {
    if has_entry || scratch.packet.is_syn() {
        return Answer::Unrelated;
    }
    scratch.key.flow.swap_ports();
    scratch.entry.state = State::NEW;
    let is_current = tables.conntrack().find(scratch)
        && scratch.is_from_peer()
        && tables.has_task(scratch, 0, true);
    redispatch::observe(tables, scratch, is_current)
}

/// Chooses the source port that `scratch.target` sees.
#[inline(always)]
fn choose_port<C: Conntrack, S: Sockets>(
    table: &C,
    sockets: &S,
    scratch: &mut Scratch,
    (port, mark): (u32, u32),
) -> Result<(), DropReason> {
    // A client from outside keeps its port, which is the same on any host that its connection moves to.
    put_half(&mut scratch.target.port, 0, half(&scratch.flow.ports, 0));
    if mac_eq(&scratch.target.mac, scratch.src_mac()) {
        scratch.target.port = [0; 2];
        return Ok(());
    } else if mark == 0 {
        scratch.target.port = source_port::adjacent(scratch.target.port);
        source_port::detect_hidden_sockets(table, sockets, scratch, port);
    } else if !table.tracks_direct(port) {
        table.set_tracks_direct(port);
    }
    source_port::allocate(table, sockets, scratch, port)
}

/// Leaves the first task for the parsed frame's flow in `scratch.target`, or returns false if there is none.
/// `is_new` says that the frame opens a TCP connection, whose handshake then begins.
#[inline(always)]
pub fn pick<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32, is_new: bool) -> bool {
    let has_task = find_first(tables, scratch, mark, is_new);
    if is_new && has_task {
        redispatch::begin(tables, scratch);
    }
    has_task
}

#[inline(always)]
fn find_first<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32, is_new: bool) -> bool {
    let head = tasks::begin_search(tables, scratch, mark);
    let (is_sticky, preferred) = head.map_or((false, 0), |head| (head.is_sticky, head.preferred));
    let has_slot = match mark {
        0 => {
            (is_new && !is_sticky && take_turn(tables, scratch, preferred))
                || pick_by_hash(tables, scratch)
        }
        _ => is_sticky && tasks::read_slot(tables, scratch, hash(&scratch.flow, true) % SLOTS),
    };
    // Members of a cluster look for each other at their VIP, and may give up when they meet themselves. Only
    // TCP can fall back to the sender if no other task accepts.
    if has_slot && !(scratch.flow.is_tcp() && mac_eq(&scratch.target.mac, scratch.src_mac())) {
        return true;
    } else if !has_slot {
        scratch.target.ip = zero_ip();
    }
    tasks::replace_target(tables, scratch) || has_slot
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
    let slot = turn.checked_rem(count).map(|index| FIRST_SLOT + index);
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

/// Decides about the parsed frame for `port`, which may be a reply. If it is one, its connection is balanced
/// and has `scratch.key`, or `scratch.entry.peer` is the host's router port.
#[inline(always)]
pub fn find_reply<T: Handshakes>(tables: &T, scratch: &mut Scratch, port: u32) -> Answer {
    let table = tables.conntrack();
    scratch.select(port, Kind::REPLY);
    let is_current =
        scratch.packet.has_flow() && scratch.key.flow.has_ports() && table.find(scratch);
    // Replies open no connection. This is a new one, from a port that was used before.
    if is_current && scratch.packet.is_syn() {
        table.remove(scratch);
    } else if scratch.key.kind == Kind::SERVICE {
        return redispatch::observe(tables, scratch, is_current);
    } else if scratch.packet.is_denial() {
        return Answer::Denial;
    } else if is_current {
        scratch.update(table, Direction::Reply);
        return Answer::Deliver;
    }
    Answer::Unrelated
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

/// Whether the entry's peer is still a task of the service that the parsed frame is for. The address may have
/// gone to another service since. `may_wait` is as for [`tasks::is_task`].
#[inline(always)]
pub fn has_task<T: Handshakes>(
    tables: &T,
    scratch: &mut Scratch,
    mark: u32,
    may_wait: bool,
) -> bool {
    let service = identity(tables, scratch, mark);
    tasks::is_task(
        tables,
        scratch.flow.vni,
        &scratch.entry.peer,
        service,
        may_wait,
    )
}

/// The identity of the service that the parsed frame is for, or 0.
#[inline(always)]
pub(crate) fn identity<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32) -> u32 {
    let vip = tables.fdb(&FdbKey::new(scratch.flow.vni, *scratch.dst_mac()));
    match vip.map_or(0, |vip| vip.identity()) {
        // The gateway stands for all services without a VIP.
        0 => tasks::find_list(tables, &scratch.flow, mark, &mut scratch.target.ip)
            .map_or(0, |head| head.service),
        identity => identity,
    }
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
