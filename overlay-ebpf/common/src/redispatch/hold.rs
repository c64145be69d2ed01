//! Holds new connections to a service that asks for it, while no task accepts them.
//!
//! The programs drop the SYN or its refusal, and the client retransmits. Each port of the service has one
//! record: when it began to fail. An accepted connection clears that, and so does a [recovery](Hold::recovery).

use super::outcomes::port_key;
use super::tasks::HOLD_SLOT;
use super::{ANSWER_TIMEOUT_MS, Event, Handshakes};
use crate::conntrack::{Conntrack as _, Peer, Scratch};
use crate::layout::FdbKey;
use crate::service::SlotKey;
use crate::wire::{put_word, word};

/// How the connections to a list of tasks are held. Times are seconds of the monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hold {
    /// For how long an outage is bridged.
    pub seconds: u32,
    /// Since when the list has had its current tasks, or 0 if it is empty.
    pub ready_since: u32,
    /// The last [recovery](Hold::recovery) by earlier tasks, or 0.
    pub recovered: u32,
}

impl Hold {
    /// Reads the value of a [`HOLD_SLOT`].
    #[inline(always)]
    pub fn from_slot(slot: &Peer) -> Hold {
        Hold {
            seconds: word(&slot.ip, 0),
            ready_since: word(&slot.ip, 4),
            recovered: word(&slot.ip, 8),
        }
    }

    /// The value of the [`HOLD_SLOT`].
    pub fn to_slot(self) -> Peer {
        let mut slot = Peer::default();
        put_word(&mut slot.ip, 0, self.seconds);
        put_word(&mut slot.ip, 4, self.ready_since);
        put_word(&mut slot.ip, 8, self.recovered);
        slot
    }

    /// When the service last got tasks that then stayed ready for as long as the limit. Outages that began
    /// until then are over, even if this host has had no client that could show it.
    #[inline(always)]
    pub fn recovery(self, now: u32) -> u32 {
        let has_lasted = self.ready_since != 0 && now.wrapping_sub(self.ready_since) > self.seconds;
        if has_lasted {
            self.ready_since
        } else {
            self.recovered
        }
    }

    /// Whether an outage that began at `since` has outlasted the limit, without a recovery.
    #[inline(always)]
    pub fn has_expired(self, since: u32, now: u32) -> bool {
        since > self.recovery(now) && now.wrapping_sub(since) > self.seconds
    }
}

/// Returns true if `scratch.handshake`, which no task accepts, is held. The caller must then store it.
#[inline(always)]
pub fn try_hold<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> bool {
    let is_held = tables.may_redispatch() && tables.hold(scratch);
    if is_held && scratch.handshake.is_held == 0 {
        scratch.handshake.is_held = 1;
        tables.count_event(scratch.handshake.service, Event::Held);
    }
    is_held
}

/// The part of [`try_hold`] that calls no further function, for which Linux 6.1's stack has no room.
#[inline(always)]
pub fn hold<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> bool {
    let (vni, handshake) = (scratch.flow.vni, &scratch.handshake);
    let client = tables.sender(&FdbKey::new(vni, handshake.macs[1]));
    // A task that asks its own service whether a member runs would wait for itself.
    if client.is_some_and(|client| client.identity() == handshake.service) {
        return false;
    }
    let Some(slot) = tables.slot(&SlotKey::new(vni, handshake.list, HOLD_SLOT)) else {
        return false;
    };
    let (hold, port, now) = (
        Hold::from_slot(slot),
        port_key(scratch),
        tables.conntrack().now(),
    );
    match tables.outage(port) {
        Some(since) if hold.has_expired(since, now) => return false,
        Some(since) if since > hold.recovery(now) => {}
        _ => tables.set_outage(port, Some(now)),
    }
    let (handshake, now_ms) = (&mut scratch.handshake, tables.now_ms());
    // TCP at most doubles its interval. A client that misses this deadline has given up, which is a failure.
    if handshake.is_pending(now_ms) {
        let waited = now_ms.wrapping_sub(handshake.began_ms);
        handshake.deadline_ms = now_ms.wrapping_add(waited).wrapping_add(ANSWER_TIMEOUT_MS);
    }
    true
}
