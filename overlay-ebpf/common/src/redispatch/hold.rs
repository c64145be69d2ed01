//! Holds new connections while their service has no task that accepts them.
//!
//! A held SYN gets no answer. Its handshake stays, and the agent has it [tried again](Handshakes::retry_later)
//! several times a second. The client's retransmissions do the same, so the programs need no agent to connect
//! it or to refuse it in time. Each attempt begins like a new connection.
//!
//! A host only knows the ports at which it has seen the service accept, and records for each when its outage began.
//! Until it has seen any, one record stands for all ports.

use super::outcomes::{port_key, unknown_ports_key};
use super::tasks::HEAD_SLOT;
use super::{Event, Handshakes, Syn};
use crate::conntrack::{Peer, Scratch};
use crate::service::{self, SlotKey};
use crate::wire::{put_word, word, zero_ip};

/// The number of connections that a host holds during one outage of a port. Further ones are refused.
pub const CAPACITY: u32 = 1024;
/// How often the agent repeats a held SYN that a task ignores. All come at once, which overflows a short backlog.
pub const REPETITIONS: u16 = 50;
/// Stands for the beginning of an outage while there is none.
pub const ACCEPTING: u32 = 0;

/// The [`Handshake::hold`](super::Handshake::hold) of a connection that has never been held.
pub const NOT_HELD: u32 = 0;
/// The same for one whose SYN no task has.
pub const WAITING: u32 = 1;
/// The same for one that is being tried again.
pub const RESUMED: u32 = 2;

/// How the connections to a list of tasks are held. It shares the slot of the list's [`Head`](super::tasks::Head).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    /// For how long an outage is bridged. 0 turns holding off.
    pub seconds: u8,
    /// Whether an outage also begins when all tasks refuse, and not only when the last one goes.
    pub begins_with_refusal: bool,
    /// When the list has last become empty, or 0 if that isn't known: see [`Handshakes::now_ms`].
    pub lost_ms: u32,
}

impl Hold {
    /// Reads it from a [`HEAD_SLOT`].
    #[inline(always)]
    pub fn read(slot: &Peer) -> Hold {
        Hold {
            seconds: slot.mac[4],
            begins_with_refusal: slot.mac[5] != 0,
            lost_ms: word(&slot.mac, 0),
        }
    }

    /// Adds it to a [`HEAD_SLOT`].
    pub fn write(self, slot: &mut Peer) {
        put_word(&mut slot.mac, 0, self.lost_ms);
        (slot.mac[4], slot.mac[5]) = (self.seconds, self.begins_with_refusal.into());
    }

    /// Whether an outage that began at `since_ms` is still bridged at `now_ms`.
    #[inline(always)]
    pub fn covers(self, since_ms: u32, now_ms: u32) -> bool {
        since_ms != ACCEPTING && now_ms.wrapping_sub(since_ms) < u32::from(self.seconds) * 1000
    }
}

/// Decides whether `scratch.handshake`, which no task accepts, is held. If so, the caller must store it.
#[inline(always)]
pub fn try_hold<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> bool {
    let was_held = scratch.handshake.hold != NOT_HELD;
    let is_held = tables.hold(scratch);
    if is_held && !was_held {
        tables.count_event(scratch.handshake.service, Event::Held);
    }
    is_held
}

/// The part of [`try_hold`] that calls no further function, for which Linux 6.1's stack has no room.
#[inline(always)]
pub fn hold<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> bool {
    let Some(head) = find_head(tables, scratch) else {
        return false;
    };
    let (hold, now) = (Hold::read(head), tables.now_ms());
    if hold.seconds == 0 || !tables.may_redispatch() {
        return false;
    }
    let since = find_outage(tables, scratch, hold, is_empty(head));
    let handshake = &mut scratch.handshake;
    // Without an agent, the next attempt is a retransmission, after twice the last interval. That must not be too late.
    if !hold.covers(since, now.wrapping_add(handshake.interval_ms << 1)) {
        return false;
    }
    let outage = u64::from(handshake.service) << 32 | u64::from(since);
    if handshake.hold == NOT_HELD && tables.take_turn(outage, 0) >= CAPACITY {
        return false;
    }
    (handshake.hold, handshake.began_ms) = (WAITING, now);
    tables.retry_later(&scratch.key);
    true
}

/// Returns when the outage of the selected port began, and records a new one. Returns [`ACCEPTING`] if the
/// connection's failure is no outage.
#[inline(always)]
fn find_outage<T: Handshakes>(tables: &T, scratch: &Scratch, hold: Hold, is_empty: bool) -> u32 {
    let (mut key, now) = (port_key(scratch), tables.now_ms());
    let is_recent = hold.covers(hold.lost_ms, now);
    let since = match tables.outage(key) {
        Some(ACCEPTING) if is_empty && hold.lost_ms != 0 => hold.lost_ms,
        Some(ACCEPTING) if is_empty || hold.begins_with_refusal => now,
        Some(ACCEPTING) if is_recent => hold.lost_ms,
        Some(known) => return known,
        None => {
            key = unknown_ports_key(scratch.handshake.service);
            match tables.outage(key) {
                None if is_recent => hold.lost_ms,
                known => return known.unwrap_or(ACCEPTING),
            }
        }
    };
    tables.set_outage(key, Some(since));
    since
}

/// Claims `scratch.handshake`, which is [`WAITING`], for a further attempt with the parsed SYN.
#[inline(always)]
pub fn resume<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> Syn {
    // The agent and the client may try at the same time. Only one of them may replace the handshake.
    scratch.handshake.winner = u64::MAX;
    if !tables.update_handshake(scratch) {
        return Syn::Late;
    }
    let handshake = &mut scratch.handshake;
    handshake.interval_ms = tables.now_ms().wrapping_sub(handshake.began_ms);
    handshake.hold = RESUMED;
    tables.retry_later(&scratch.key);
    Syn::First
}

/// Holds or refuses the parsed SYN, for which [`service::pick`] has found no task.
#[inline(always)]
pub fn hold_or_refuse<T: Handshakes>(tables: &T, scratch: &mut Scratch, mark: u32) -> Syn {
    let was_held = scratch.handshake.hold != NOT_HELD;
    let service = service::identity(tables, scratch, mark);
    let is_held = try_hold(tables, scratch);
    if is_held {
        let handshake = &mut scratch.handshake;
        (handshake.sequence, handshake.data_len) = (scratch.packet.tcp_sequence(), 0);
        handshake.task.ip = zero_ip();
        tables.add_handshake(scratch);
    }
    if !was_held {
        tables.count_event(service, Event::Opened);
    }
    if is_held {
        return Syn::Late;
    }
    tables.remove_handshake(scratch);
    tables.count_event(service, Event::Refused);
    // Otherwise the map may be incomplete, which only the agent can tell.
    match was_held || find_head(tables, scratch).is_some_and(is_empty) {
        true => Syn::Refused,
        false => Syn::NoTask,
    }
}

#[inline(always)]
fn find_head<'t, T: Handshakes>(tables: &'t T, scratch: &Scratch) -> Option<&'t Peer> {
    let name = scratch.handshake.list;
    tables.slot(&SlotKey::new(scratch.flow.vni, name, HEAD_SLOT))
}

/// Whether the list with this [`HEAD_SLOT`] has no task.
#[inline(always)]
pub fn is_empty(head: &Peer) -> bool {
    word(&head.ip, 4) == 0
}
