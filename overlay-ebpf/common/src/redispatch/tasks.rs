//! The ready tasks behind a VIP or a published port, and the order in which a connection tries them.
//!
//! The agent writes each list to the map of [slots](crate::service::SlotKey), in the same order on all
//! hosts. A connection's hash shuffles the preferred tasks, and the others after them. So a sticky client
//! has the same order everywhere, and tasks that start together aren't tried one after the other.

use super::{Handshakes, Mark, UNDECIDED, clear};
use crate::conntrack::{FlowKey, Peer, Scratch};
use crate::layout::{FdbKey, NeighbourKey};
use crate::outer::mix;
use crate::service::{self, SLOTS, SlotKey, Slots};
use crate::verdict::Tables;
use crate::wire::{Family, Ip16, copy_ip, copy_mac, half, mac_eq, put_word, word, words};

/// The slot with a list's [`Head`]. It sorts after the list's tasks.
pub const HEAD_SLOT: u32 = u32::MAX;
/// The slot with a list's [`Hold`](super::hold::Hold), if its connections are held.
pub const HOLD_SLOT: u32 = HEAD_SLOT - 1;
/// The slot with a list's first task.
pub const FIRST_SLOT: u32 = SLOTS;
/// The most tasks that a list has.
pub const CAPACITY: usize = SLOTS as usize;
/// How many places of a list are read to find the next task.
const SEARCH_LIMIT: u32 = 16;
/// The rounds of the shuffle. Each one halves the chance that two neighbours stay together.
const ROUNDS: u32 = 8;

/// Describes a list of tasks. Each task is a [`Peer`], and only the lists of VIPs have their MACs.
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
    pub fn find<T: Slots>(tables: &T, vni: u32, name: &Ip16) -> Option<Head> {
        let slot = &tables.slot(&SlotKey::new(vni, *name, HEAD_SLOT))?.ip;
        Some(Head {
            service: word(slot, 0),
            len: word(slot, 4),
            preferred: word(slot, 8),
            is_sticky: word(slot, 12) != 0,
        })
    }

    /// The index of the task at a `position` of the order that follows from `hash`. This is the swap-or-not
    /// shuffle (Hoang, Morris and Rogaway, 2012), which needs no memory for a list of any length.
    #[inline(always)]
    pub fn index(&self, hash: u32, position: u32) -> Option<u32> {
        let position = position.checked_rem(self.len)?;
        let (first, count) = match position < self.preferred {
            true => (0, self.preferred),
            false => (self.preferred, self.len.wrapping_sub(self.preferred)),
        };
        let (mut index, mut key) = (position.wrapping_sub(first), hash);
        for round in 1..=ROUNDS {
            key = mix(key, round);
            // Without its highest bit, the sum can't overflow.
            let partner = ((key >> 1) + count - index).checked_rem(count)?;
            // Both partners get the same bit. It is no branch, which the verifier would have to follow.
            let swaps = mix(key, index.wrapping_mul(partner)) >> 31;
            index ^= (index ^ partner) & swaps.wrapping_neg();
        }
        Some(first + ((hash >> 1) + index).checked_rem(count)?)
    }
}

/// What stands for a VIP in the slots of a published port's tasks with one `target`. A range has its first
/// port, and the target 0. The name is a group address, so no VIP is the same.
#[inline(always)]
pub fn name_of_port(family: Family, protocol: u32, host_port: u16, target: u16) -> Ip16 {
    let mut name = [0; 16];
    put_word(&mut name, 0, u32::MAX);
    put_word(&mut name, 4, family as u32);
    put_word(&mut name, 8, protocol);
    put_word(
        &mut name,
        12,
        u32::from(target) << 16 | u32::from(host_port),
    );
    name
}

/// Looks up the list for a flow with this [mark](super::Handshake::mark), and leaves its name in `name`.
#[inline(always)]
pub fn find_list<T: Slots>(tables: &T, flow: &FlowKey, mark: u32, name: &mut Ip16) -> Option<Head> {
    let Some(Mark { host_port, .. }) = Mark::parse(mark) else {
        copy_ip(name, &flow.dst);
        return Head::find(tables, flow.vni, name);
    };
    let (family, target) = (Family::of(&flow.dst), u16::from_be(half(&flow.ports, 2)));
    *name = name_of_port(family, flow.protocol, host_port, target);
    Head::find(tables, flow.vni, name).or_else(|| {
        *name = name_of_port(family, flow.protocol, host_port, 0);
        Head::find(tables, flow.vni, name)
    })
}

/// The tasks that a search passes over, besides those that have refused. Each includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
#[repr(u32)]
pub enum Avoid {
    /// The one that has got the last packet.
    LastTask,
    /// All that haven't answered the SYN.
    SilentTasks,
    /// The client itself.
    Client,
    /// Those on the same host as the last silent one.
    SilentHost,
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

/// Prepares `scratch.handshake` for searches among the tasks for the parsed frame. Returns their list.
#[inline(always)]
pub fn begin_search<T: Slots>(tables: &T, scratch: &mut Scratch, mark: u32) -> Option<Head> {
    let handshake = &mut scratch.handshake;
    (handshake.winner, handshake.mark, handshake.cursor) = (UNDECIDED, mark, 0);
    (handshake.repetitions, handshake.is_denied) = (0, 0);
    clear(&mut handshake.silent);
    clear(&mut handshake.refused);
    copy_mac(&mut handshake.macs[0], &scratch.macs[0]);
    copy_mac(&mut handshake.macs[1], &scratch.macs[1]);
    let head = find_list(tables, &scratch.flow, mark, &mut handshake.list);
    handshake.service = head.map_or(0, |head| head.service);
    head
}

/// Looks for the next task of `scratch.handshake`, and leaves it in `scratch.target`. It avoids the `most` at
/// first, and less and less until the `least`.
#[inline(always)]
pub fn find_next<T: Handshakes>(
    tables: &T,
    scratch: &mut Scratch,
    most: Avoid,
    least: Avoid,
) -> bool {
    use Avoid::{Client, LastTask, SilentHost, SilentTasks};
    for avoid in [SilentHost, Client, SilentTasks, LastTask] {
        for step in (0..SEARCH_LIMIT).take_while(|_| least <= avoid && avoid <= most) {
            match tables.try_next(scratch, step, avoid) {
                Search::Found => return true,
                Search::Skipped => {}
                Search::Ended => break,
            }
        }
    }
    false
}

/// Replaces `scratch.target` with the next task. Returns false if there is no other one.
#[inline(always)]
pub fn replace_target<T: Handshakes>(tables: &T, scratch: &mut Scratch) -> bool {
    scratch.handshake.task.set(&scratch.target);
    let is_replaced = find_next(tables, scratch, Avoid::LastTask, Avoid::LastTask);
    if !is_replaced {
        scratch.target.set(&scratch.handshake.task);
    }
    is_replaced
}

/// Considers the task at the cursor of `scratch.handshake`, and advances that.
#[inline(always)]
pub fn try_next<T: Handshakes>(
    tables: &T,
    scratch: &mut Scratch,
    step: u32,
    avoid: Avoid,
) -> Search {
    let (handshake, flow) = (&mut scratch.handshake, &scratch.key.flow);
    let Some(head) = Head::find(tables, flow.vni, &handshake.list) else {
        return Search::Ended;
    };
    let index = head.index(service::hash(flow, head.is_sticky), handshake.cursor);
    let Some(index) = index.filter(|_| step < head.len) else {
        return Search::Ended;
    };
    handshake.cursor = handshake.cursor.wrapping_add(1);
    if !read_slot(tables, scratch, FIRST_SLOT.wrapping_add(index)) {
        return Search::Skipped;
    }
    let (handshake, target) = (&scratch.handshake, &scratch.target);
    let task = tag(&target.ip);
    let is_avoided = (task == tag(&handshake.task.ip) || handshake.refused.contains(&task))
        || (avoid >= Avoid::SilentTasks && handshake.silent.contains(&task))
        || (avoid >= Avoid::Client && mac_eq(&target.mac, &handshake.macs[1]))
        || (avoid == Avoid::SilentHost
            && host_of(tables, scratch.flow.vni, target) == handshake.silent_host);
    if is_avoided {
        Search::Skipped
    } else {
        Search::Found
    }
}

/// Makes the task in a slot of the list of `scratch.handshake` the target, if it can take a connection. The
/// list of a published port learns of a change after the other maps.
#[inline(always)]
pub fn read_slot<T: Handshakes>(tables: &T, scratch: &mut Scratch, slot: u32) -> bool {
    let (handshake, target, vni) = (&scratch.handshake, &mut scratch.target, scratch.flow.vni);
    let Some(task) = tables.slot(&SlotKey::new(vni, handshake.list, slot)) else {
        return false;
    };
    copy_ip(&mut target.ip, &task.ip);
    let Some(owner) = tables.neighbour(&NeighbourKey::new(vni, target.ip)) else {
        return false;
    };
    copy_mac(&mut target.mac, &owner.mac);
    is_of_service(tables, vni, target, handshake.service, false)
}

/// Whether `peer` is still a task of a service. Its MAC and its address may have gone to another endpoint.
/// `may_wait` says that it counts even while its host is unreachable.
#[inline(always)]
pub fn is_task<T: Tables>(tables: &T, vni: u32, peer: &Peer, service: u32, may_wait: bool) -> bool {
    let owner = tables.neighbour(&NeighbourKey::new(vni, peer.ip));
    owner.is_some_and(|owner| mac_eq(&owner.mac, &peer.mac))
        && is_of_service(tables, vni, peer, service, may_wait)
}

/// The part of [`is_task`] that is about the MAC.
#[inline(always)]
fn is_of_service<T: Tables>(
    tables: &T,
    vni: u32,
    peer: &Peer,
    service: u32,
    may_wait: bool,
) -> bool {
    tables
        .sender(&FdbKey::new(vni, peer.mac))
        .is_some_and(|task| {
            // 0 stands for a service that is not known.
            let is_task = task.identity() != 0 && (task.identity() == service || service == 0);
            is_task && !task.is_service() && (may_wait || !task.is_unreachable())
        })
}

/// The [tag] of a task's host, or 0 if the task is gone.
#[inline(always)]
pub fn host_of<T: Tables>(tables: &T, vni: u32, task: &Peer) -> u32 {
    let place = tables.sender(&FdbKey::new(vni, task.mac));
    place.map_or(0, |place| tag(place.vtep()))
}

/// Identifies a task or a host by its address. It is never 0.
#[inline(always)]
pub fn tag(ip: &Ip16) -> u32 {
    let [a, b, c, d] = words(ip);
    mix(a ^ b ^ c, d).max(1)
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

    /// Half of 20 tasks don't listen, and they are neighbours in the list.
    #[test]
    fn orders_are_as_good_as_random_ones() {
        let head = Head {
            service: 1,
            len: 20,
            preferred: 20,
            is_sticky: false,
        };
        let (mut refused, mut shares) = (0, [0_u32; 20]);
        for hash in (0..280_000).map(|seed| mix(mix(1, seed), 2)) {
            let mut order = (0..8).filter_map(|at| head.index(hash, at));
            match order.find(|task| *task < 10) {
                Some(task) => shares[task as usize] += 1,
                None => refused += 1,
            }
        }
        // Random orders would have 100.
        assert!(refused < 150, "{refused}");
        assert!(
            shares[..10]
                .iter()
                .all(|share| share.abs_diff(28_000) < 1000),
            "{shares:?}"
        );
    }
}
