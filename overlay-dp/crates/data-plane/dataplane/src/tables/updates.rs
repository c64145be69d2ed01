//! The tables as BPF maps: their contents and changes.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::hash::Hash;

use overlay_common::layout::{
    FdbEntry, FdbKey, FloatingKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::policy::{Filter, RuleKey};
use overlay_common::prefix::PrefixKey;
use overlay_common::service::{Peer, SlotKey};
use overlay_common::underlay::PathKey;
use overlay_common::wire::Ip16;
use overlay_core::model::Vni;

use super::moves::Moves;

/// One change of one BPF map. Deleting a missing entry is not an error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "each is the map operation that its name says")]
pub enum MapUpdate {
    SetPort(u32, PortEntry),
    DelPort(u32),
    SetNetwork(u32, NetworkEntry),
    DelNetwork(u32),
    SetFdb(FdbKey, FdbEntry),
    DelFdb(FdbKey),
    SetNeighbour(NeighbourKey, NeighbourEntry),
    DelNeighbour(NeighbourKey),
    SetFloating(FloatingKey),
    DelFloating(FloatingKey),
    SetPrefix(PrefixKey),
    DelPrefix(PrefixKey),
    SetPath(PathKey),
    DelPath(PathKey),
    SetVtep(Ip16, VtepEntry),
    DelVtep(Ip16),
    SetSlot(SlotKey, Peer),
    DelSlot(SlotKey),
    SetFilter(u32, Filter),
    DelFilter(u32),
    SetRule(RuleKey, u64),
    DelRule(RuleKey),
}

impl MapUpdate {
    /// Whether this deletes an entry.
    pub fn is_deletion(&self) -> bool {
        use MapUpdate as U;
        matches!(
            self,
            U::DelPort(_)
                | U::DelNetwork(_)
                | U::DelFdb(_)
                | U::DelNeighbour(_)
                | U::DelFloating(_)
                | U::DelPrefix(_)
                | U::DelPath(_)
                | U::DelVtep(_)
                | U::DelSlot(_)
                | U::DelFilter(_)
                | U::DelRule(_)
        )
    }
}

/// The whole content of each BPF map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapContents {
    /// By ifindex.
    pub ports: HashMap<u32, PortEntry>,
    /// By VNI.
    pub networks: HashMap<u32, NetworkEntry>,
    /// Where each MAC is.
    pub fdb: HashMap<FdbKey, FdbEntry>,
    /// The MAC of each address.
    pub neighbours: HashMap<NeighbourKey, NeighbourEntry>,
    /// The floating addresses that ports may use.
    pub floating: HashMap<FloatingKey, u32>,
    /// The prefixes that ports may send from, and the reserved ones.
    pub prefixes: HashMap<PrefixKey, u32>,
    /// The interfaces over which tunnels may run.
    pub paths: HashMap<PathKey, u32>,
    /// How to reach VTEPs.
    pub vteps: HashMap<Ip16, VtepEntry>,
    /// Which backend has which slot of a service's table.
    pub slots: HashMap<SlotKey, Peer>,
    /// What restricts the traffic of ports, by ifindex.
    pub filters: HashMap<u32, Filter>,
    /// The rule sets of these filters.
    pub rules: HashMap<RuleKey, u64>,
}

impl MapContents {
    /// The value of all keys in the maps that are sets: floating addresses, prefixes and paths.
    pub const PRESENT: u32 = 1;

    /// The update that gives the entry which `update` changes its value in these contents.
    pub fn update_for(&self, update: &MapUpdate) -> MapUpdate {
        use MapUpdate as U;
        fn of<K: Copy + Eq + Hash, V: Copy>(
            map: &HashMap<K, V>,
            key: K,
            set: impl FnOnce(K, V) -> U,
            delete: impl FnOnce(K) -> U,
        ) -> U {
            map.get(&key)
                .map_or_else(|| delete(key), |value| set(key, *value))
        }
        match *update {
            U::SetPort(key, _) | U::DelPort(key) => of(&self.ports, key, U::SetPort, U::DelPort),
            U::SetNetwork(key, _) | U::DelNetwork(key) => {
                of(&self.networks, key, U::SetNetwork, U::DelNetwork)
            }
            U::SetFdb(key, _) | U::DelFdb(key) => of(&self.fdb, key, U::SetFdb, U::DelFdb),
            U::SetNeighbour(key, _) | U::DelNeighbour(key) => {
                of(&self.neighbours, key, U::SetNeighbour, U::DelNeighbour)
            }
            U::SetFloating(key) | U::DelFloating(key) => {
                let set = |key, _| U::SetFloating(key);
                of(&self.floating, key, set, U::DelFloating)
            }
            U::SetPrefix(key) | U::DelPrefix(key) => of(
                &self.prefixes,
                key,
                |key, _| U::SetPrefix(key),
                U::DelPrefix,
            ),
            U::SetPath(key) | U::DelPath(key) => {
                of(&self.paths, key, |key, _| U::SetPath(key), U::DelPath)
            }
            U::SetVtep(key, _) | U::DelVtep(key) => of(&self.vteps, key, U::SetVtep, U::DelVtep),
            U::SetSlot(key, _) | U::DelSlot(key) => of(&self.slots, key, U::SetSlot, U::DelSlot),
            U::SetFilter(key, _) | U::DelFilter(key) => {
                of(&self.filters, key, U::SetFilter, U::DelFilter)
            }
            U::SetRule(key, _) | U::DelRule(key) => of(&self.rules, key, U::SetRule, U::DelRule),
        }
    }
}

/// The queue keeps memory for at most this many updates.
const ROOM: usize = 4096;

/// Updates that wait to be carried out.
#[derive(Debug, Default)]
pub(super) struct Updates {
    queue: VecDeque<MapUpdate>,
    taken: u64,
    /// The addresses that these updates give another MAC.
    pub moves: Moves,
    /// The services whose backends have changed, by network and name.
    pub services: BTreeSet<(Vni, String)>,
}

impl Updates {
    pub fn push(&mut self, update: MapUpdate) {
        self.queue.push_back(update);
    }

    pub fn extend(&mut self, updates: impl Iterator<Item = MapUpdate>) {
        self.queue.extend(updates);
    }

    pub fn pop(&mut self) -> Option<MapUpdate> {
        let Some(update) = self.queue.pop_front() else {
            // Attaching a large network leaves a queue with more room than it will soon need again.
            if self.queue.capacity() > ROOM {
                self.queue = VecDeque::new();
            }
            return None;
        };
        self.taken += 1;
        Some(update)
    }

    /// Number of updates that were ever queued.
    pub fn queued(&self) -> u64 {
        self.taken + self.queue.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_that_was_needed_once_is_given_back() {
        let mut updates = Updates::default();
        updates.extend((0..100_000).map(MapUpdate::DelPort));
        while updates.pop().is_some() {}
        assert!(updates.queue.capacity() <= ROOM);
        assert_eq!(updates.queued(), 100_000);
        updates.push(MapUpdate::DelPort(1));
        assert_eq!(updates.pop(), Some(MapUpdate::DelPort(1)));
        assert_eq!(updates.queued(), 100_001);
    }
}
