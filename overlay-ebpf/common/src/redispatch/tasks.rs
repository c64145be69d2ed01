//! The ready tasks behind a VIP or a published port, and the order in which a connection tries them.
//!
//! The agent writes each list to the map of [slots](crate::service::SlotKey), in the same order on all
//! hosts. A connection begins at a place that follows from its hash, and goes round the preferred
//! tasks, and then round the others. So a sticky client has the same order everywhere.

use super::Handshakes;
use super::published::Mark;
use crate::conntrack::{FlowKey, Peer, Scratch};
use crate::layout::{FdbKey, NeighbourKey};
use crate::service::{self, SLOTS, SlotKey, Slots};
use crate::verdict::Tables;
use crate::wire::{Family, Ip16, copy_ip, copy_mac, half, mac_eq, put_word, word};

/// The slot with a list's [`Head`]. It sorts after the list's tasks.
pub const HEAD_SLOT: u32 = u32::MAX;
/// The slot with a list's first task.
pub const FIRST_SLOT: u32 = SLOTS;
/// The most tasks that a list has.
pub const CAPACITY: usize = SLOTS as usize;
/// How many places of a list are read to find the next task.
const SEARCH_LIMIT: u32 = 16;

/// Describes a list of tasks.
///
/// Each task is a [`Peer`]. Its port is the one at which it serves a published port, or 0 for any.
/// Only the lists of VIPs have the tasks' MACs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The [identity](crate::layout::FdbEntry::identity) of their service.
    pub service: u32,
    /// The number of tasks.
    pub len: u32,
    /// How many of them, from the first one on, get new connections. The others only stand in.
    pub preferred: u32,
    /// Whether the client's address alone decides the order.
    pub is_sticky: bool,
}

impl Head {
    /// The value of the [`HEAD_SLOT`].
    pub fn to_slot(self) -> Peer {
        let mut slot = Peer::default();
        let words = [
            self.service,
            self.len,
            self.preferred,
            self.is_sticky.into(),
        ];
        for (index, word) in words.into_iter().enumerate() {
            put_word(&mut slot.ip, 4 * index, word);
        }
        slot
    }

    /// Looks up the list of a VIP, or that with a [published port's name](name_of_port).
    #[inline(always)]
    pub fn find<T: Slots>(tables: &T, vni: u32, name: Ip16) -> Option<Head> {
        let slot = &tables.slot(&SlotKey::new(vni, name, HEAD_SLOT))?.ip;
        Some(Head {
            service: word(slot, 0),
            len: word(slot, 4),
            preferred: word(slot, 8),
            is_sticky: word(slot, 12) != 0,
        })
    }

    /// The index of the task at a `position` of the order that begins with `hash`.
    #[inline(always)]
    pub fn index(&self, hash: u32, position: u32) -> Option<u32> {
        let position = position.checked_rem(self.len)?;
        let (first, count) = match position < self.preferred {
            true => (0, self.preferred),
            false => (self.preferred, self.len.wrapping_sub(self.preferred)),
        };
        // Without its highest bit, the sum can't overflow.
        let turn = (hash >> 1).wrapping_add(position);
        Some(first.wrapping_add(turn.checked_rem(count)?))
    }
}

/// What stands for a VIP in the slots of a published port, or of the range that begins there. It is a
/// group address, so no VIP is the same.
#[inline(always)]
pub fn name_of_port(family: Family, protocol: u32, host_port: u16) -> Ip16 {
    let mut name = [0; 16];
    put_word(&mut name, 0, u32::MAX);
    put_word(&mut name, 4, family as u32);
    put_word(&mut name, 8, protocol);
    put_word(&mut name, 12, host_port.into());
    name
}

/// The name of the list for a flow with this [mark](super::Handshake::mark).
#[inline(always)]
pub fn name_for(flow: &FlowKey, mark: u32) -> Ip16 {
    match Mark::parse(mark) {
        Some(mark) => name_of_port(Family::of(&flow.dst), flow.protocol, mark.host_port),
        None => flow.dst,
    }
}

/// The result of one step of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Search {
    /// The task is in `scratch.target`.
    Found,
    /// This task can't have the connection.
    Skipped,
    /// All tasks have been considered.
    Ended,
}

/// Looks for a task that `scratch.handshake` hasn't tried, and leaves it in `scratch.target`.
#[inline(always)]
pub fn find_next<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> bool {
    for step in 0..SEARCH_LIMIT {
        let result = tables.try_next(scratch, step);
        if result != Search::Skipped {
            return result == Search::Found;
        }
    }
    false
}

/// Considers the task at the cursor of `scratch.handshake`, and advances that.
#[inline(always)]
pub fn try_next<T: Handshakes>(tables: &T, scratch: &mut Scratch, step: u32) -> Search {
    let Scratch {
        handshake,
        key,
        target,
        ..
    } = scratch;
    let flow = &key.flow;
    let Some(head) = Head::find(tables, flow.vni, name_for(flow, handshake.mark)) else {
        return Search::Ended;
    };
    let index = head.index(service::hash(flow, head.is_sticky), handshake.cursor);
    let Some(index) = index.filter(|_| step < head.len) else {
        return Search::Ended;
    };
    handshake.cursor = handshake.cursor.wrapping_add(1);
    let slot = FIRST_SLOT.wrapping_add(index);
    let Some(task) = tables.slot(&SlotKey::new(
        flow.vni,
        name_for(flow, handshake.mark),
        slot,
    )) else {
        return Search::Skipped;
    };
    let port = half(&task.port, 0);
    if (port != 0 && port != half(&flow.ports, 2)) || handshake.has_tried(&task.ip) {
        return Search::Skipped;
    }
    copy_ip(&mut target.ip, &task.ip);
    let Some(owner) = tables.neighbour(&NeighbourKey::new(flow.vni, target.ip)) else {
        return Search::Skipped;
    };
    copy_mac(&mut target.mac, &owner.mac);
    match is_reachable(tables, flow.vni, target, head.service) {
        true => Search::Found,
        false => Search::Skipped,
    }
}

/// Whether `peer` is still a task of a service. Its MAC and its address may have gone to another endpoint.
/// `may_wait` says that it counts even while its host is unreachable.
#[inline(always)]
pub fn is_task<T: Tables>(tables: &T, vni: u32, peer: &Peer, service: u32, may_wait: bool) -> bool {
    let Some(task) = tables.sender(&FdbKey::new(vni, peer.mac)) else {
        return false;
    };
    // 0 stands for a VIP whose service is not known.
    let is_task = task.identity() != 0 && (task.identity() == service || service == 0);
    if !is_task || task.is_service() || (task.is_unreachable() && !may_wait) {
        return false;
    }
    let owner = tables.neighbour(&NeighbourKey::new(vni, peer.ip));
    owner.is_some_and(|owner| mac_eq(&owner.mac, &peer.mac))
}

/// Whether `peer` is a task of a service, on a host that answers.
#[inline(always)]
pub fn is_reachable<T: Tables>(tables: &T, vni: u32, peer: &Peer, service: u32) -> bool {
    is_task(tables, vni, peer, service, false)
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use super::*;

    #[test]
    fn each_order_has_all_tasks_and_the_preferred_ones_first() {
        for (len, preferred) in [(1, 1), (8, 8), (8, 1), (5, 3)] {
            let head = Head {
                service: 1,
                len,
                preferred,
                is_sticky: false,
            };
            for hash in [0, 1, 7, u32::MAX - 2, u32::MAX] {
                let mut order = Vec::from_iter((0..len).filter_map(|at| head.index(hash, at)));
                assert_eq!(head.index(hash, len), Some(order[0]));
                order[..preferred as usize].sort_unstable();
                order[preferred as usize..].sort_unstable();
                assert_eq!(order, Vec::from_iter(0..len));
            }
        }
    }
}
