//! Chooses the source ports that servers see, so that no two connections of a client look alike.
//!
//! A client may connect from one port both to a VIP and to its task. As in Linux's NAT, the
//! connection that comes later gives way: it gets a port with which its addresses and ports are not
//! in use. Translated connections are found in conntrack. Direct ones are found among the client's
//! [`Sockets`], so they need no tracking, and may be older than the programs.
//!
//! The kernel has no sockets for a virtual machine, or for clients behind NAT in a container. Once
//! such a client has used a VIP, its direct connections to tasks get entries that reserve their
//! ports.

use crate::conntrack::{Conntrack, Direction, Key, Kind, Scratch, State};
use crate::counters::DropReason;
use crate::ingress::is_for_task;
use crate::layout::PORT_ROUTER;
use crate::outer::mix;
use crate::policy::EPHEMERAL;
use crate::verdict::Tables;
use crate::wire::{copy_mac, half, ip_eq, word};

/// How many ports are tried for one packet. Its retransmission tries others.
const ATTEMPTS: u32 = 16;
/// Servers may trust clients with ports below this one.
const UNPRIVILEGED: u32 = 1024;
/// The lowest port that replaces a privileged one. Linux's NAT has the same bound.
const FIRST_RESERVED: u32 = 600;

/// The socket that a packet would reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Socket {
    /// There is none, or the namespace is unknown.
    None,
    /// A TCP listener, or a UDP socket without a peer.
    Unconnected,
    /// One with the packet's source as its peer.
    Connected,
    /// What remains of such a socket after its owner has closed it first.
    TimeWait,
}

/// The sockets in containers' network namespaces.
pub trait Sockets: Sized {
    /// Looks up the receiver of `scratch.key`'s flow, behind that key's port.
    fn socket(&self, scratch: &mut Scratch) -> Socket;

    /// Calls [`find_free`]. The programs make this a function of its own.
    fn find_free<C: Conntrack>(&self, table: &C, scratch: &mut Scratch, port: u32) -> bool {
        find_free(table, self, scratch, port)
    }
}

/// The port that a connection through a VIP tries first. Linux prefers every second port for
/// clients, so the adjacent one is usually free. A privileged port stays the same.
#[inline(always)]
pub const fn adjacent([high, low]: [u8; 2]) -> [u8; 2] {
    [high, low ^ (high >= (UNPRIVILEGED >> 8) as u8) as u8]
}

/// Changes the port of `scratch.target` until the client behind `port` has no other connection with
/// the same replies.
///
/// # Errors
/// Refuses the packet if all ports that it has tried are in use.
#[inline(always)]
pub fn allocate<C: Conntrack, S: Sockets>(
    table: &C,
    sockets: &S,
    scratch: &mut Scratch,
    port: u32,
) -> Result<(), DropReason> {
    match sockets.find_free(table, scratch, port) {
        true => Ok(()),
        false => Err(DropReason::ConntrackFull),
    }
}

/// The search of [`allocate`]. Returns whether it has found a port.
#[inline(always)]
pub fn find_free<C: Conntrack, S: Sockets>(
    table: &C,
    sockets: &S,
    scratch: &mut Scratch,
    port: u32,
) -> bool {
    for attempt in 0..ATTEMPTS {
        scratch.select_replies(port);
        let has_socket = match sockets.socket(scratch) {
            Socket::None => false,
            // At the client's own port, this is the sender.
            Socket::Unconnected => is_moved(scratch),
            Socket::Connected | Socket::TimeWait => true,
        };
        if !has_socket && !is_taken(table, scratch) {
            return true;
        }
        scratch.target.port = candidate(scratch, mix(attempt, table.now()));
    }
    false
}

/// Whether the selected replies are those of a connection, or of another one's attempt that may yet succeed.
#[inline(always)]
fn is_taken<C: Conntrack>(table: &C, scratch: &mut Scratch) -> bool {
    let is_found = table.find(scratch);
    let (Key { kind, flow, .. }, own, entry) = (&scratch.key, &scratch.flow, &scratch.entry);
    let is_own = ip_eq(&flow.dst, &own.dst) && word(&flow.ports, 0) == word(&own.ports, 0);
    match is_found {
        true => !(is_own && is_predecessor(scratch)),
        false => *kind == Kind::SERVICE && entry.state.is_syn_sent() && !is_own,
    }
}

/// Whether the parsed frame's own entry is that of a finished connection through a VIP to `scratch.target`. A new
/// connection may take over that entry and its replies.
#[inline(always)]
pub fn is_predecessor(scratch: &Scratch) -> bool {
    let (entry, task) = (&scratch.entry, &scratch.target.ip);
    entry.state.has_ended() && ip_eq(&entry.peer.ip, task) && !ip_eq(task, &scratch.flow.dst)
}

/// Keeps the direct connection of the parsed frame from `port` apart from translated ones. Returns
/// true if its source port must be replaced with that of `scratch.entry.peer`.
///
/// # Errors
/// Refuses a new connection that needs another port, if there is none or conntrack has no room.
#[inline(always)]
pub fn translate_direct<T: Tables, S: Sockets>(
    tables: &T,
    sockets: &S,
    scratch: &mut Scratch,
    port: u32,
) -> Result<bool, DropReason> {
    let table = tables.conntrack();
    let mut has_port = false;
    if find_direct(table, scratch, port) {
        if !scratch.packet.is_handshake() {
            copy_mac(&mut scratch.entry.vip_mac, &scratch.macs[0]);
            scratch.update(table, Direction::Original);
            return Ok(!scratch.entry.peer.is_destination_of(&scratch.flow));
        }
        // A SYN may be a retransmission, so it keeps the port.
        scratch.target.set(&scratch.entry.peer);
        has_port = scratch.packet.is_syn() && scratch.entry.state.is_open();
        table.remove(scratch);
    }
    if !has_port {
        if !scratch.packet.may_begin_flow() {
            return Ok(false);
        }
        scratch.target_destination();
        scratch.select_replies(port);
        // If the MAC is the peer's, the host has redirected this very frame.
        if is_taken(table, scratch) && !scratch.is_from_peer() {
            allocate(table, sockets, scratch, port)?;
            table.set_tracks_direct(port);
        } else if !table.tracks_direct(port)
            || (is_router(tables, port) && !is_for_task(tables, scratch))
            || has_socket(sockets, scratch, port)
        {
            return Ok(false);
        }
    }
    let created = create(table, scratch, port);
    match is_moved(scratch) {
        true => created.map(|()| true),
        false => Ok(false),
    }
}

/// Finds the entry of the direct connection to which the parsed frame from `port` belongs.
#[inline(always)]
pub fn find_direct<C: Conntrack>(table: &C, scratch: &mut Scratch, port: u32) -> bool {
    if !table.tracks_direct(port) || !scratch.packet.has_flow() {
        return false;
    }
    scratch.select(port, Kind::SERVICE);
    // Connections through a VIP have the same kind, but another peer than their destination.
    table.find(scratch) && ip_eq(&scratch.entry.peer.ip, &scratch.flow.dst)
}

/// Starts to track the direct connections of `port` if the parsed frame begins a flow, and its socket
/// can't be found.
#[inline(always)]
pub fn detect_hidden_sockets<C: Conntrack, S: Sockets>(
    table: &C,
    sockets: &S,
    scratch: &mut Scratch,
    port: u32,
) {
    if scratch.packet.may_begin_flow() && !has_socket(sockets, scratch, port) {
        table.set_tracks_direct(port);
    }
}

/// Creates the entry that translates the parsed frame's connection to `scratch.target`.
///
/// # Errors
/// Refuses a SYN for which conntrack has no room.
#[inline(always)]
pub fn create<C: Conntrack>(table: &C, scratch: &mut Scratch, port: u32) -> Result<(), DropReason> {
    create_from(table, scratch, port, State::NEW)
}

/// Like [`create`], with the state before the parsed frame.
///
/// # Errors
/// The same.
#[inline(always)]
pub fn create_from<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    port: u32,
    state: State,
) -> Result<(), DropReason> {
    scratch.select(port, Kind::SERVICE);
    scratch.entry.peer.set(&scratch.target);
    copy_mac(&mut scratch.entry.vip_mac, &scratch.macs[0]);
    scratch.create_from(table, state)
}

/// Whether the target has another port than the parsed frame's source.
#[inline(always)]
pub fn is_moved(scratch: &Scratch) -> bool {
    half(&scratch.target.port, 0) != half(&scratch.flow.ports, 0)
}

/// Whether the socket that has sent the parsed frame can be found.
#[inline(always)]
fn has_socket<S: Sockets>(sockets: &S, scratch: &mut Scratch, port: u32) -> bool {
    scratch.select_reversed(port, Kind::REPLY);
    sockets.socket(scratch) != Socket::None
}

/// Whether this is the host's router port.
#[inline(always)]
pub fn is_router<T: Tables>(tables: &T, port: u32) -> bool {
    tables
        .port(port)
        .is_some_and(|it| it.flags & PORT_ROUTER != 0)
}

/// A pseudo-random port that Linux doesn't give to clients. It is privileged if the client's is.
#[inline(always)]
fn candidate(Scratch { flow, .. }: &Scratch, seed: u32) -> [u8; 2] {
    let hash = mix(seed, word(&flow.ports, 0));
    let (first, end) = match u32::from(u16::from_be(half(&flow.ports, 0))) {
        ..UNPRIVILEGED => (FIRST_RESERVED, UNPRIVILEGED),
        _ => (UNPRIVILEGED, EPHEMERAL.into()),
    };
    ((first + hash % (end - first)) as u16).to_be_bytes()
}
