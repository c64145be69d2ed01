//! Flows from outside, on the host of the container that they are for.
//!
//! Such a flow enters the network through a host's router, its entrance. Only that host can
//! translate the replies. So a [`Kind::INGRESS`] entry records the entrance, and replies go back
//! there. The entry follows a flow that moves to another entrance.
//!
//! A client may use one port for connections to several hosts. If these lead to the same task of a
//! service, they have the same addresses and ports there. So the task sees the later TCP
//! connections come from another port, an alias. Their entries have the alias in the key, and the
//! client's own port in the peer. An alias is one of a few ports that are derived from the client's
//! port and the entrance, so it is found again without a second entry.
//!
//! UDP gets no aliases: without a SYN, a new flow can't be told from one that has moved.
//!
//! # TIME-WAIT
//!
//! A task may still have the client's port in TIME-WAIT from a connection through another host. The
//! client's sequence numbers and timestamps for the two hosts are unrelated, so the task refuses
//! every second such SYN with an ACK. The client would answer with a RST and repeat its SYN
//! (RFC 9293, section 3.5.1). The programs save the SYN, and do both in the client's place.
//! Aliases can't solve this: a busy load balancer keeps all of its ports in TIME-WAIT.

use crate::conntrack::{Conntrack, Direction, Kind, Part, Scratch};
use crate::counters::DropReason;
use crate::layout::FdbKey;
use crate::outer::mix;
use crate::verdict::{Tables, is_outside4, is_outside6};
use crate::wire::{Mac, copy_ip, half, put_half, unmap_v4, word};

/// The number of ports that a connection may get as its alias.
const ALIAS_CANDIDATES: u32 = 4;
/// The bits in which an alias may differ from the client's port. So a port stays on its side of
/// 1024, which servers rely on.
const ALIAS_BITS: u16 = 0x3ff;

/// The router through which a flow has entered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entrance {
    /// The router's MAC.
    pub mac: Mac,
    /// Whether the container sees an alias in place of the client's port.
    pub aliased: bool,
    /// Whether the container has refused the flow's SYN, which was saved.
    pub refused: bool,
}

/// What a tracked frame needs before the container gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tracked {
    /// Nothing.
    Unchanged,
    /// It is a SYN, whose port may have been used through another entrance: see [TIME-WAIT](self#time-wait).
    Opened,
    /// The client's port must be replaced with that of `scratch.entry.peer`. A SYN is also `Opened`.
    Aliased,
}

/// Tracks the parsed frame, which a router has sent to `port`, if it is from outside. `local` says
/// that this is the host's own router. Its flows need no entry for their replies, so only new TCP
/// connections to tasks get one, which reserves their port.
///
/// # Errors
/// Refuses a new connection for which there is no alias, or no room in conntrack.
#[inline(always)]
pub fn track<T: Tables>(
    tables: &T,
    scratch: &mut Scratch,
    port: u32,
    local: bool,
) -> Result<Tracked, DropReason> {
    if !is_from_outside(tables, scratch) {
        return Ok(Tracked::Unchanged);
    }
    let table = tables.conntrack();
    let client = half(&scratch.flow.ports, 0);
    scratch.select_reversed(port, Kind::INGRESS);
    let found = table.find(scratch);
    if found && is_own(scratch, 0) && !scratch.packet.is_syn() {
        scratch.update(table, Direction::Original);
        return Ok(Tracked::Unchanged);
    }
    if found && is_own(scratch, 0) && scratch.entry.state.has_ended() {
        // Busy clients reuse their ports, and an entry is cheaper to overwrite than to replace.
        return match scratch.create(table) {
            Err(reason) if !local => Err(reason),
            _ => Ok(Tracked::Unchanged),
        };
    }
    let is_taken = found && !is_own(scratch, 0) && !scratch.entry.state.has_ended();
    // A connection that moves here must not displace another one's alias.
    let is_reserved = is_taken && is_aliased(scratch);
    let may_collide = scratch.flow.is_tcp() && client != 0 && is_for_task(tables, scratch);
    let is_new = may_collide && scratch.packet.is_syn();
    // A repeated SYN can only have an alias if another connection has had its port.
    let is_free = is_new && (!found || is_own(scratch, 0));
    if may_collide && !is_free && find_alias(table, scratch) {
        if is_new {
            create(table, scratch, client)?;
        } else {
            scratch.update(table, Direction::Original);
        }
        return Ok(use_alias(scratch));
    }
    if is_new && is_taken {
        select_free_alias(table, scratch)?;
        create(table, scratch, client)?;
        return Ok(use_alias(scratch));
    }
    let creates = matches!(scratch.packet.part, Part::Header | Part::Hidden);
    if !creates || is_reserved || (local && !found && !is_new) {
        return Ok(Tracked::Unchanged);
    }
    put_half(&mut scratch.key.flow.ports, 2, client);
    if local && !may_collide {
        table.remove(scratch);
        return Ok(Tracked::Unchanged);
    }
    match create(table, scratch, 0) {
        Err(reason) if !local => Err(reason),
        _ if is_new => Ok(Tracked::Opened),
        _ => Ok(Tracked::Unchanged),
    }
}

/// Looks up the flow from outside to which the parsed frame from `port` is a reply.
#[inline(always)]
pub fn find_entrance<C: Conntrack>(
    table: &C,
    scratch: &mut Scratch,
    port: u32,
) -> Option<Entrance> {
    if !scratch.packet.has_flow() && scratch.packet.part != Part::Hidden {
        return None;
    }
    scratch.select(port, Kind::INGRESS);
    if !table.find(scratch) {
        return None;
    }
    let refused = scratch.entry.state.is_syn_sent() && table.refuses_saved_syn(scratch);
    if !refused {
        scratch.update(table, Direction::Reply);
    }
    Some(Entrance {
        mac: scratch.entry.peer.mac,
        aliased: is_aliased(scratch),
        refused,
    })
}

#[inline(always)]
fn is_from_outside<T: Tables>(tables: &T, scratch: &Scratch) -> bool {
    let Scratch { flow, packet, .. } = scratch;
    if !packet.has_flow() && packet.part != Part::Hidden {
        return false;
    }
    let network = tables.cached_network(flow.vni);
    network.is_some_and(|network| match packet.is_v4() {
        true => is_outside4(network, unmap_v4(&flow.src)),
        false => is_outside6(network, &flow.src),
    })
}

/// Whether the parsed frame is for a service's task. Only services are published on several hosts.
#[inline(always)]
pub fn is_for_task<T: Tables>(tables: &T, scratch: &Scratch) -> bool {
    let endpoint = tables.fdb(&FdbKey::new(scratch.flow.vni, *scratch.dst_mac()));
    endpoint.is_some_and(|endpoint| endpoint.identity() != 0)
}

#[inline(always)]
fn is_aliased(scratch: &Scratch) -> bool {
    half(&scratch.entry.peer.port, 0) != 0
}

/// Whether the entry is for the parsed frame's entrance, and replaces the client's port `replaced`.
/// That is 0 for an entry without an alias.
#[inline(always)]
fn is_own(scratch: &Scratch, replaced: u16) -> bool {
    scratch.is_from_peer() && half(&scratch.entry.peer.port, 0) == replaced
}

/// Puts one of the parsed frame's possible aliases into the key. These are odd, because Linux
/// prefers even ports for clients.
#[inline(always)]
fn select_alias(scratch: &mut Scratch, candidate: u32) {
    let client = u16::from_be(half(&scratch.flow.ports, 0));
    let hash = mix(mix(candidate, word(scratch.src_mac(), 2)), client.into());
    let alias = (client & !ALIAS_BITS) | (hash as u16 & ALIAS_BITS) | 1;
    put_half(&mut scratch.key.flow.ports, 2, alias.to_be());
}

/// Finds the entry of the parsed frame's connection, if that has an alias.
#[inline(always)]
fn find_alias<C: Conntrack>(table: &C, scratch: &mut Scratch) -> bool {
    for candidate in 0..ALIAS_CANDIDATES {
        select_alias(scratch, candidate);
        if table.find(scratch) && is_own(scratch, half(&scratch.flow.ports, 0)) {
            return true;
        }
    }
    false
}

/// Selects an alias that no open connection uses.
#[inline(always)]
fn select_free_alias<C: Conntrack>(table: &C, scratch: &mut Scratch) -> Result<(), DropReason> {
    for candidate in 0..ALIAS_CANDIDATES {
        select_alias(scratch, candidate);
        if !table.find(scratch) || scratch.entry.state.has_ended() {
            return Ok(());
        }
    }
    Err(DropReason::ConntrackFull)
}

/// Creates or replaces the selected entry. `replaced` is as for [`is_own`].
#[inline(always)]
fn create<C: Conntrack>(table: &C, scratch: &mut Scratch, replaced: u16) -> Result<(), DropReason> {
    if table.find(scratch) {
        table.remove(scratch);
    }
    scratch.entry.peer.set_router(&scratch.macs[1]);
    put_half(&mut scratch.entry.peer.port, 0, replaced);
    scratch.create(table)
}

/// Makes the peer the translation to the selected alias, which keeps the task's address.
#[inline(always)]
fn use_alias(Scratch { key, entry, .. }: &mut Scratch) -> Tracked {
    copy_ip(&mut entry.peer.ip, &key.flow.src);
    put_half(&mut entry.peer.port, 0, half(&key.flow.ports, 2));
    Tracked::Aliased
}
