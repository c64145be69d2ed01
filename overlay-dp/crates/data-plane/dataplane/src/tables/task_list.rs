//! The slots of a VIP or a published port: its list of ready tasks, and its hash table.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_common::redispatch::hold::Hold;
use overlay_common::redispatch::tasks::{
    CAPACITY, FIRST_SLOT, HEAD_SLOT, HOLD_SLOT, Head, name_of_port,
};
use overlay_common::service::{Peer, SLOTS, SlotKey};
use overlay_common::wire::{Family, Ip16, PROTO_TCP, PROTO_UDP, ip16};
use overlay_core::model::Protocol;
use overlay_core::policy::identity;

use super::updates::MapUpdate;
use crate::maglev;

/// A service's published port, or its range that begins there, in one address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedAt {
    /// The port's protocol.
    pub protocol: Protocol,
    /// The host's port.
    pub host_port: u16,
    /// The tasks' port, or 0 for a range. During an update, a port may have several.
    pub target: u16,
    /// Whether this is about IPv6.
    pub is_ipv6: bool,
}

/// The addresses of the ready tasks behind a published port, sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortTasks {
    /// Whether the client's address alone chooses among them.
    pub is_sticky: bool,
    /// Those that get new connections.
    pub preferred: Vec<IpAddr>,
    /// Those that only get the connections which all preferred tasks have failed.
    pub standby: Vec<IpAddr>,
    /// For how many seconds connections are held while no task accepts them, if at all.
    pub hold: Option<u8>,
}

/// The slots that have the same address in their keys, sorted. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Slots(Arc<[(u32, Peer)]>);

impl PublishedAt {
    /// What stands for a VIP in the keys of its slots.
    pub(super) fn name(self) -> Ip16 {
        let family = if self.is_ipv6 { Family::V6 } else { Family::V4 };
        let protocol = match self.protocol {
            Protocol::Tcp => PROTO_TCP,
            Protocol::Udp => PROTO_UDP,
        };
        name_of_port(family, protocol.into(), self.host_port, self.target)
    }
}

impl Slots {
    /// A hash table, followed by a list of `tasks`. The first `preferred` ones get new connections.
    pub fn new(
        table: Vec<Peer>,
        (tasks, preferred): (&[Peer], usize),
        service: &str,
        is_sticky: bool,
    ) -> Slots {
        let tasks = &tasks[..tasks.len().min(CAPACITY)];
        let head = Head {
            service: identity(service),
            len: tasks.len() as u32,
            preferred: preferred.min(tasks.len()) as u32,
            is_sticky,
        };
        let list = (FIRST_SLOT..).zip(tasks.iter().copied());
        let head = (HEAD_SLOT, head.to_slot());
        Slots((0..).zip(table).chain(list).chain([head]).collect())
    }

    /// The slots of a service's published port. Only sticky clients need a table, so that few of them move
    /// when a task comes or goes.
    pub fn of_port(service: &str, tasks: &PortTasks) -> Slots {
        let peer = |ip: &IpAddr| Peer {
            ip: ip16(*ip),
            ..Peer::default()
        };
        let peers = Vec::from_iter(tasks.preferred.iter().chain(&tasks.standby).map(peer));
        let names = Vec::from_iter(tasks.preferred.iter().map(IpAddr::to_string));
        let len = if tasks.is_sticky && names.len() > 1 {
            SLOTS
        } else {
            0
        };
        let table = maglev::table(&names, len as usize)
            .into_iter()
            .map(|index| peers[index]);
        Slots::new(
            table.collect(),
            (&peers, names.len()),
            service,
            tasks.is_sticky,
        )
    }

    /// Makes the programs hold connections for so many `seconds`. `before` are the slots that these replace.
    pub fn holding(self, seconds: Option<u8>, before: Option<&Slots>, now: u32) -> Slots {
        let Some((seconds, (head, rest))) = seconds.zip(self.0.split_last()) else {
            return self;
        };
        let mut hold = before.and_then(Slots::hold).unwrap_or_default();
        let is_same = before.is_some_and(|before| before.tasks().eq(self.tasks()));
        if hold.seconds == 0 || !is_same {
            hold.recovered = hold.recovery(now);
            hold.ready_since = if self.has_tasks() { now } else { 0 };
        }
        hold.seconds = seconds.into();
        Slots(
            [rest, &[(HOLD_SLOT, hold.to_slot()), *head]]
                .concat()
                .into(),
        )
    }

    /// How connections are held, if at all.
    pub fn hold(&self) -> Option<Hold> {
        self.get(HOLD_SLOT).map(Hold::from_slot)
    }

    pub fn has_tasks(&self) -> bool {
        self.get(FIRST_SLOT).is_some()
    }

    fn tasks(&self) -> impl Iterator<Item = &Peer> {
        (FIRST_SLOT..).map_while(|slot| self.get(slot))
    }

    pub fn get(&self, slot: u32) -> Option<&Peer> {
        let index = self.0.binary_search_by_key(&slot, |(slot, _)| *slot).ok()?;
        Some(&self.0[index].1)
    }

    /// All slots, for the VIP or port with this `name`.
    pub fn entries(self, vni: u32, name: Ip16) -> impl Iterator<Item = (SlotKey, Peer)> + Send {
        (0..self.0.len()).map(move |index| {
            let (slot, peer) = self.0[index];
            (SlotKey::new(vni, name, slot), peer)
        })
    }

    /// The updates that turn `before` into these slots. While one task is added or removed, the list has
    /// each of the others all the time.
    pub fn updates_from(&self, before: &Slots, vni: u32, name: Ip16) -> Vec<MapUpdate> {
        let changed = self
            .0
            .iter()
            .filter(|(slot, peer)| before.get(*slot) != Some(peer));
        let (table, mut list): (Vec<_>, Vec<_>) = changed.partition(|(slot, _)| *slot < FIRST_SLOT);
        if self.0.len() > before.0.len() {
            // Tasks move towards the end: first to the new places, which the head then includes.
            list.sort_by_key(|(slot, _): &&(u32, Peer)| {
                let is_old = before.get(*slot).is_some() || *slot == HEAD_SLOT;
                (is_old, std::cmp::Reverse(*slot))
            });
        }
        // A new VIP's first slots must get room in a full map. Otherwise the list is the more urgent part.
        let sets = match before.get(FIRST_SLOT).is_none() {
            true => [table, list],
            false => [list, table],
        };
        let key = |slot| SlotKey::new(vni, name, slot);
        let sets = sets.into_iter().flatten();
        let sets = sets.map(|(slot, peer)| MapUpdate::SetSlot(key(*slot), *peer));
        let gone = before
            .0
            .iter()
            .rev()
            .filter(|(slot, _)| self.get(*slot).is_none());
        sets.chain(gone.map(|(slot, _)| MapUpdate::DelSlot(key(*slot))))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    struct Map(HashMap<SlotKey, Peer>);

    impl overlay_common::service::Slots for Map {
        fn slot(&self, key: &SlotKey) -> Option<&Peer> {
            self.0.get(key)
        }
    }

    fn list(tasks: &[u8]) -> Slots {
        let peer = |task: &u8| Peer {
            ip: [*task; 16],
            ..Peer::default()
        };
        let peers = Vec::from_iter(tasks.iter().map(peer));
        Slots::new(Vec::new(), (&peers, peers.len()), "web", false)
    }

    #[test]
    fn only_a_successor_that_stays_for_the_limit_ends_an_outage() {
        let (mut slots, began) = (list(&[1]).holding(Some(30), None, 1), 100);
        let mut change = |tasks: &[u8], now| {
            slots = list(tasks).holding(Some(30), Some(&slots), now);
            slots.hold().unwrap()
        };
        let lost = change(&[], began);
        assert!(!lost.has_expired(began, 130) && lost.has_expired(began, 131));
        assert!(change(&[2], 120).has_expired(began, 140));
        assert!(change(&[], 145).has_expired(began, 900), "it has crashed");
        assert!(change(&[3], 1000).has_expired(began, 1030));
        let unchanged = change(&[3], 1020);
        assert!(!unchanged.has_expired(began, 1031));
        assert!(
            unchanged.has_expired(1040, 2000),
            "it has stopped listening"
        );
        change(&[], 2000);
        assert!(!change(&[4], 2005).has_expired(began, 2006));
    }

    #[test]
    fn no_task_is_missing_while_another_comes_or_goes() {
        let (all, name) = ([1, 2, 3, 4], [0; 16]);
        for other in all {
            let rest = Vec::from_iter(all.into_iter().filter(|task| *task != other));
            for (before, after) in [(list(&rest), list(&all)), (list(&all), list(&rest))] {
                let mut map = Map(before.clone().entries(1, name).collect());
                for update in after.updates_from(&before, 1, name) {
                    match update {
                        MapUpdate::SetSlot(key, peer) => map.0.insert(key, peer),
                        MapUpdate::DelSlot(key) => map.0.remove(&key),
                        other => panic!("{other:?}"),
                    };
                    let listed =
                        (FIRST_SLOT..).take(Head::find(&map, 1, &name).unwrap().len as usize);
                    let listed = listed.map(|slot| map.0[&SlotKey::new(1, name, slot)].ip[0]);
                    let listed = Vec::from_iter(listed);
                    assert!(rest.iter().all(|task| listed.contains(task)), "{listed:?}");
                }
                assert_eq!(map.0, after.entries(1, name).collect());
            }
        }
    }
}
