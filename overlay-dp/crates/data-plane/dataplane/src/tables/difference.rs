//! The updates that turn one content of the maps into another.

use std::collections::HashMap;
use std::hash::Hash;

use super::{MapContents, MapUpdate as U};

impl MapContents {
    /// The updates that make these contents the `wanted` ones, in an order that is safe under
    /// traffic: unwanted endpoints go before any rule changes, and new ones come after that.
    ///
    /// A VTEP whose next hop is unknown keeps the one that it has, and its paths.
    pub fn updates_to(&self, wanted: &MapContents) -> Vec<U> {
        let has_no_route = |ip| wanted.vteps.get(&ip).is_some_and(|it| it.ifindex == 0);
        let mut all = Vec::new();
        all.extend(surplus(&self.neighbours, &wanted.neighbours).map(U::DelNeighbour));
        all.extend(surplus(&self.fdb, &wanted.fdb).map(U::DelFdb));

        let mut rules: Vec<_> = changed(&self.rules, &wanted.rules).collect();
        // Longer prefixes come first: a shorter one would also match what they deny.
        rules.sort_unstable();
        all.extend(rules.into_iter().map(|(key, it)| U::SetRule(key, it)));
        all.extend(changed(&self.filters, &wanted.filters).map(|(key, it)| U::SetFilter(key, it)));
        all.extend(changed(&self.floating, &wanted.floating).map(|(key, _)| U::SetFloating(key)));
        // No port may have a prefix without the reserved ones.
        let mut prefixes: Vec<_> = changed(&self.prefixes, &wanted.prefixes).collect();
        prefixes.sort_unstable_by_key(|(key, _)| !key.is_reserved());
        all.extend(prefixes.into_iter().map(|(key, _)| U::SetPrefix(key)));
        let vteps = changed(&self.vteps, &wanted.vteps);
        let vteps = vteps.filter(|(ip, _)| !(has_no_route(*ip) && self.vteps.contains_key(ip)));
        all.extend(vteps.map(|(key, it)| U::SetVtep(key, it)));
        all.extend(changed(&self.paths, &wanted.paths).map(|(key, _)| U::SetPath(key)));
        // If there is no room for all slots, each VIP gets its first ones.
        let mut slots: Vec<_> = changed(&self.slots, &wanted.slots).collect();
        slots.sort_unstable_by_key(|(key, _)| key.slot());
        all.extend(slots.into_iter().map(|(key, it)| U::SetSlot(key, it)));
        let networks = changed(&self.networks, &wanted.networks);
        all.extend(networks.map(|(key, it)| U::SetNetwork(key, it)));
        all.extend(changed(&self.ports, &wanted.ports).map(|(key, it)| U::SetPort(key, it)));
        // The entries of local MACs say which ports have a filter.
        let mut fdb: Vec<_> = changed(&self.fdb, &wanted.fdb).collect();
        fdb.sort_unstable_by_key(|(_, entry)| entry.port().is_none());
        all.extend(fdb.into_iter().map(|(key, it)| U::SetFdb(key, it)));
        let neighbours = changed(&self.neighbours, &wanted.neighbours);
        all.extend(neighbours.map(|(key, it)| U::SetNeighbour(key, it)));

        all.extend(surplus(&self.ports, &wanted.ports).map(U::DelPort));
        all.extend(surplus(&self.networks, &wanted.networks).map(U::DelNetwork));
        all.extend(surplus(&self.slots, &wanted.slots).map(U::DelSlot));
        let paths = surplus(&self.paths, &wanted.paths);
        all.extend(paths.filter(|key| !has_no_route(key.ip())).map(U::DelPath));
        all.extend(surplus(&self.vteps, &wanted.vteps).map(U::DelVtep));
        let mut prefixes: Vec<_> = surplus(&self.prefixes, &wanted.prefixes).collect();
        prefixes.sort_unstable_by_key(|key| key.is_reserved());
        all.extend(prefixes.into_iter().map(U::DelPrefix));
        all.extend(surplus(&self.floating, &wanted.floating).map(U::DelFloating));
        all.extend(surplus(&self.filters, &wanted.filters).map(U::DelFilter));
        all.extend(surplus(&self.rules, &wanted.rules).map(U::DelRule));
        all
    }
}

/// The wanted entries that are missing, or have another value.
fn changed<K: Copy + Eq + Hash, V: Copy + PartialEq>(
    have: &HashMap<K, V>,
    wanted: &HashMap<K, V>,
) -> impl Iterator<Item = (K, V)> {
    let changed = wanted.iter().filter(|(key, it)| have.get(key) != Some(it));
    changed.map(|(key, value)| (*key, *value))
}

/// The keys that are not wanted.
fn surplus<K: Copy + Eq + Hash, V>(
    have: &HashMap<K, V>,
    wanted: &HashMap<K, V>,
) -> impl Iterator<Item = K> {
    have.keys().filter(|key| !wanted.contains_key(key)).copied()
}
