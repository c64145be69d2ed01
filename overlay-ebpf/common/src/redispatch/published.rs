//! Redispatch at the published ports of services.
//!
//! nftables chooses a connection's first task, and the host's conntrack translates to that task for
//! as long as the connection lasts. If another task gets it, the router port's program translates once
//! more, as if the first task's address were a VIP. Such a connection is *moved*. The host and its
//! firewall notice nothing of that.
//!
//! The program can't see at which port a packet has arrived, nor tell it from one that the host sends
//! to a task itself. So the table gives a [`Mark`] to unanswered SYNs and to all datagrams.

use super::tasks::{self, Head};
use super::{Answer, Handshakes, Syn};
use crate::conntrack::{Conntrack, Direction, Entry, Kind, Scratch, State};
use crate::counters::DropReason;
use crate::layout::{FdbKey, MARK_ADMITTED, MARK_BALANCED, MARK_FROM_HOST};
use crate::source_port::{self, Sockets};
use crate::wire::{Mac, copy_ip, copy_mac, half, ip_eq, put_half, put_word, word};

/// The bit of a [`Mark`] that stands for [`MARK_FROM_HOST`].
const FROM_HOST: u32 = 1 << 16;
/// A moved connection's entry has no VIP. In place of its MAC, it has these bytes, with which no endpoint's
/// MAC begins, and its service's identity.
const MOVED: [u8; 2] = [0xff; 2];

/// What the host's table says about a packet to a published port of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The published port, or the first one of its range.
    pub host_port: u16,
    /// Whether the host itself is the client.
    pub is_from_host: bool,
}

impl Mark {
    /// Reads a packet mark. Returns `None` if it is of another kind.
    #[inline(always)]
    pub const fn parse(mark: u32) -> Option<Mark> {
        if mark & !(FROM_HOST | u16::MAX as u32) != MARK_BALANCED {
            return None;
        }
        Some(Mark {
            host_port: mark as u16,
            is_from_host: mark & FROM_HOST != 0,
        })
    }

    /// Whether a packet mark is one of these, and the host's own.
    #[inline(always)]
    pub const fn is_from_host(mark: u32) -> bool {
        mark & !(u16::MAX as u32) == MARK_BALANCED | FROM_HOST
    }

    /// The packet mark.
    pub const fn encode(self) -> u32 {
        MARK_BALANCED | self.host_port as u32 | if self.is_from_host { FROM_HOST } else { 0 }
    }

    /// The mark that the packet would have at any other port.
    pub const fn admission(self) -> u32 {
        match self.is_from_host {
            true => MARK_FROM_HOST,
            false => MARK_ADMITTED,
        }
    }
}

/// The identity of the service, if this is the entry of a moved connection.
#[inline(always)]
pub fn moved_within(entry: &Entry) -> Option<u32> {
    (half(&entry.vip_mac, 0) == half(&MOVED, 0)).then(|| word(&entry.vip_mac, 2))
}

/// Handles the parsed frame from the host's port `router`, which has the packet mark `mark`. Returns
/// true if it must be translated to `scratch.entry.peer`.
///
/// # Errors
/// Refuses a SYN that no task may have, or for which there is no source port or no room in conntrack.
#[inline(always)]
pub fn steer<T: Handshakes, S: Sockets>(
    tables: &T,
    sockets: &S,
    scratch: &mut Scratch,
    (router, mark): (u32, u32),
) -> Result<bool, DropReason> {
    let table = tables.conntrack();
    scratch.select(router, Kind::SERVICE);
    if !scratch.packet.has_flow() {
        return Ok(false);
    }
    let is_marked = Mark::parse(mark).is_some();
    let has_entry = table.tracks_direct(router) && table.find(scratch);
    let is_moved = has_entry && moved_within(&scratch.entry).is_some();
    let mut state = State::NEW;
    if is_marked && scratch.packet.is_syn() {
        choose(tables, scratch, mark, is_moved)?;
        if is_moved {
            table.remove(scratch);
        }
        if ip_eq(&scratch.target.ip, &scratch.flow.dst) {
            return Ok(false);
        }
    } else if is_marked
        && has_entry
        && scratch.packet.has_header()
        && scratch.entry.state.is_refused()
        && let Some(head) = head(tables, scratch, mark)
    {
        state = super::move_flow(tables, scratch, mark);
        scratch.handshake.service = head.service;
        // A flow that returns to its first task keeps an entry too, or it would never try a third one.
        table.remove(scratch);
    } else {
        return Ok(is_moved && follow(tables, scratch, is_marked));
    }
    // Other ports may be in use by the same client's connections that are not moved, and so not tracked.
    put_half(&mut scratch.target.port, 0, half(&scratch.flow.ports, 0));
    source_port::allocate(table, sockets, scratch, router)?;
    table.set_tracks_direct(router);
    tables.keep_neighbour(scratch);
    scratch.select(router, Kind::SERVICE);
    scratch.entry.peer.set(&scratch.target);
    set_moved(&mut scratch.entry.vip_mac, scratch.handshake.service);
    scratch.create_from(table, state).map(|()| true)
}

/// Decides about the parsed frame for the host's port `router`, which is no reply to a translated
/// connection. So it comes from the task that nftables has chosen, if from any.
#[inline(always)]
pub fn observe<T: Handshakes>(tables: &T, scratch: &mut Scratch, router: u32) -> Answer {
    let table = tables.conntrack();
    let is_refusal = scratch.packet.is_reset() || scratch.is_icmp_refusal();
    if !is_refusal && !scratch.packet.is_syn_ack() {
        return Answer::Deliver;
    }
    scratch.select_reversed(router, Kind::SERVICE);
    if table.tracks_direct(router) && table.find(scratch) {
        // Once the other task is gone, the first one gets the client's packets, and resets it.
        let is_late = scratch.flow.is_tcp() && is_alive(tables, scratch);
        return if is_late {
            Answer::Late
        } else {
            Answer::Deliver
        };
    }
    copy_ip(&mut scratch.target.ip, &scratch.flow.src);
    if !scratch.flow.is_tcp() {
        if !tables.may_redispatch() {
            return Answer::Deliver;
        }
        // This entry translates nothing. It only records the refusal.
        table.set_tracks_direct(router);
        scratch
            .entry
            .peer
            .set_vip(&scratch.key.flow, &scratch.macs[1]);
        copy_mac(&mut scratch.entry.vip_mac, &scratch.macs[1]);
        (scratch.entry.state, scratch.entry.last_seen) = (State::NEW, table.now());
    }
    super::observe(tables, scratch)
}

/// Leaves the task for the parsed SYN in `scratch.target`. If that isn't its destination, the service is
/// in `scratch.handshake`.
#[inline(always)]
fn choose<T: Handshakes>(
    tables: &T,
    scratch: &mut Scratch,
    mark: u32,
    is_moved: bool,
) -> Result<(), DropReason> {
    match tables.repeat(scratch) {
        Syn::Target => return Ok(()),
        Syn::Nowhere => return Err(DropReason::UnknownDestination),
        // The handshake has just been answered, or was displaced from its table.
        Syn::Unknown
            if is_moved && scratch.entry.state.is_opening() && is_alive(tables, scratch) =>
        {
            scratch.target.set(&scratch.entry.peer);
            scratch.handshake.service = word(&scratch.entry.vip_mac, 2);
            return Ok(());
        }
        Syn::Unknown | Syn::New => {}
    }
    scratch.target_destination();
    let Some(Head { service, .. }) = head(tables, scratch, mark) else {
        return Ok(());
    };
    match tables.sender(&FdbKey::new(scratch.flow.vni, scratch.target.mac)) {
        // Another program has translated the same port.
        Some(task) if task.identity() != service => return Ok(()),
        Some(task) if !task.is_unreachable() => {}
        // nftables learns of a change after the maps.
        _ => {
            scratch.handshake.reset(&scratch.target, mark);
            if !tables.may_redispatch() || !tasks::find_next(tables, scratch) {
                scratch.target_destination();
            }
        }
    }
    tables.begin(scratch, service, mark);
    Ok(())
}

/// Whether the parsed frame goes to the task of the moved connection in `scratch.entry`.
#[inline(always)]
fn follow<T: Handshakes>(tables: &T, scratch: &mut Scratch, is_marked: bool) -> bool {
    let (table, packet) = (tables.conntrack(), &scratch.packet);
    let is_another_flow = match scratch.flow.is_tcp() {
        true => packet.is_syn() && !scratch.entry.state.is_open(),
        false => packet.has_header() && !is_marked,
    };
    if !is_another_flow && is_alive(tables, scratch) {
        scratch.update(table, Direction::Original);
        return true;
    }
    // The agent needs a TCP connection's entry to see that it has lost its task.
    if is_another_flow || !scratch.flow.is_tcp() {
        table.remove(scratch);
    }
    false
}

/// Whether `scratch.entry` is that of a moved connection whose task still exists.
#[inline(always)]
fn is_alive<T: Handshakes>(tables: &T, Scratch { flow, entry, .. }: &Scratch) -> bool {
    moved_within(entry).is_some_and(|service| {
        tasks::is_task(tables, flow.vni, &entry.peer, service, flow.is_tcp())
    })
}

#[inline(always)]
fn head<T: Handshakes>(tables: &T, Scratch { flow, .. }: &Scratch, mark: u32) -> Option<Head> {
    Head::find(tables, flow.vni, tasks::name_for(flow, mark))
}

#[inline(always)]
fn set_moved(mac: &mut Mac, service: u32) {
    put_half(mac, 0, half(&MOVED, 0));
    put_word(mac, 2, service);
}
