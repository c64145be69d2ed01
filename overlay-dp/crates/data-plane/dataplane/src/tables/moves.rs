//! Notices when an address gets another MAC, so that the slow path can announce it.
//!
//! Containers keep a neighbour entry long after its endpoint is gone. So the last MAC of a freed
//! address is remembered. An address that is new, or returns with the same MAC, costs no frame.

use std::collections::{HashMap, VecDeque};

use overlay_common::layout::NeighbourKey;
use overlay_common::wire::Mac;
use overlay_core::model::MacAddr;

use super::Tables;

/// At least this many freed addresses are remembered, and at most twice as many. For older ones,
/// containers depend on their own neighbour unreachability detection.
const GENERATION: usize = 32_768;

#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The last MAC of addresses that have none now.
    recent: HashMap<NeighbourKey, Mac>,
    older: HashMap<NeighbourKey, Mac>,
    moved: VecDeque<NeighbourKey>,
}

impl Moves {
    /// Notes a change of an address's neighbour entry.
    pub fn note(&mut self, key: NeighbourKey, before: Option<Mac>, now: Option<Mac>) {
        let remembered = self.recent.remove(&key).or(self.older.remove(&key));
        match (before.or(remembered), now) {
            (Some(before), Some(now)) if before != now => self.moved.push_back(key),
            // A link-local address that is derived from the MAC can't get another one.
            (Some(before), None) if key.ip() != MacAddr(before).link_local().octets() => {
                if self.recent.len() >= GENERATION {
                    self.older = std::mem::take(&mut self.recent);
                }
                self.recent.insert(key, before);
            }
            _ => {}
        }
    }
}

impl Tables {
    /// The next address that has got another MAC. Pass it to
    /// [`SlowPath::announce`](crate::slowpath::SlowPath::announce) once the maps are up to date.
    pub fn poll_moved(&mut self) -> Option<NeighbourKey> {
        self.updates.moves.moved.pop_front()
    }

    /// Notes that containers may have learnt this MAC for an address from elsewhere: from an
    /// earlier agent, or from the announcement of a floating address.
    pub fn neighbour_seen(&mut self, key: NeighbourKey, mac: Mac) {
        let now = self.neighbour_entry(key.vni(), key.ip());
        let now = now.map(|entry| entry.mac);
        self.updates.moves.note(key, Some(mac), now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_addresses_are_forgotten() {
        let mut moves = Moves::default();
        let key = |number: usize| NeighbourKey::new(1, (number as u128).to_be_bytes());
        for number in 0..=2 * GENERATION {
            moves.note(key(number), Some([2; 6]), None);
        }
        for number in [0, GENERATION, 2 * GENERATION] {
            moves.note(key(number), None, Some([4; 6]));
        }
        assert_eq!(moves.moved, [key(GENERATION), key(2 * GENERATION)]);
    }
}
