//! A stand-in for the BPF maps that notices forbidden updates.

use overlay_common::policy::{Filter, RuleKey};
use overlay_dataplane::tables::{MapContents, MapUpdate, Tables};

/// Applies all pending updates, and compares the result with the snapshot. Returns the updates.
pub fn drain(tables: &mut Tables, maps: &mut MapContents) -> Vec<MapUpdate> {
    let updates: Vec<MapUpdate> = std::iter::from_fn(|| tables.poll_update()).collect();
    for update in &updates {
        apply(maps, update.clone());
        check_references(maps, update);
    }
    assert_eq!(*maps, tables.snapshot());
    updates
}

/// Every update must change something.
pub fn apply(maps: &mut MapContents, update: MapUpdate) {
    let changed = match update {
        MapUpdate::SetPort(key, entry) => maps.ports.insert(key, entry) != Some(entry),
        MapUpdate::DelPort(key) => maps.ports.remove(&key).is_some(),
        MapUpdate::SetNetwork(key, entry) => maps.networks.insert(key, entry) != Some(entry),
        MapUpdate::DelNetwork(key) => maps.networks.remove(&key).is_some(),
        MapUpdate::SetFdb(key, entry) => maps.fdb.insert(key, entry) != Some(entry),
        MapUpdate::DelFdb(key) => maps.fdb.remove(&key).is_some(),
        MapUpdate::SetNeighbour(key, entry) => maps.neighbours.insert(key, entry) != Some(entry),
        MapUpdate::DelNeighbour(key) => maps.neighbours.remove(&key).is_some(),
        MapUpdate::SetFloating(key) => maps.floating.insert(key, MapContents::PRESENT).is_none(),
        MapUpdate::DelFloating(key) => maps.floating.remove(&key).is_some(),
        MapUpdate::SetPrefix(key) => maps.prefixes.insert(key, MapContents::PRESENT).is_none(),
        MapUpdate::DelPrefix(key) => maps.prefixes.remove(&key).is_some(),
        MapUpdate::SetPath(key) => maps.paths.insert(key, MapContents::PRESENT).is_none(),
        MapUpdate::DelPath(key) => maps.paths.remove(&key).is_some(),
        MapUpdate::SetVtep(key, entry) => maps.vteps.insert(key, entry) != Some(entry),
        MapUpdate::DelVtep(key) => maps.vteps.remove(&key).is_some(),
        MapUpdate::SetSlot(key, peer) => maps.slots.insert(key, peer) != Some(peer),
        MapUpdate::DelSlot(key) => maps.slots.remove(&key).is_some(),
        MapUpdate::SetFilter(key, entry) => maps.filters.insert(key, entry) != Some(entry),
        MapUpdate::DelFilter(key) => maps.filters.remove(&key).is_some(),
        MapUpdate::SetRule(key, value) => maps.rules.insert(key, value) != Some(value),
        MapUpdate::DelRule(key) => maps.rules.remove(&key).is_some(),
    };
    assert!(changed, "{update:?} changes nothing");
}

/// No entry may ever refer to a missing one.
fn check_references(maps: &MapContents, update: &MapUpdate) {
    for id in maps.filters.values().flat_map(Filter::ids) {
        let is_whole = |table| maps.rules.contains_key(&RuleKey::any(table));
        let mut tables = maps.rules.iter().filter(|(key, _)| key.table() == id);
        let is_whole = is_whole(id) && tables.all(|(_, table)| is_whole(*table));
        assert!(is_whole, "a rule set is incomplete after {update:?}");
    }
    // A port or MAC that is marked as policed needs a filter.
    let policed = |ifindex| maps.filters.contains_key(&ifindex);
    if let Some((ifindex, _)) = maps
        .ports
        .iter()
        .find(|(i, p)| p.is_policed() && !policed(**i))
    {
        panic!("port {ifindex} has no policies after {update:?}");
    }
    let mut places = maps.fdb.values().filter(|entry| entry.is_policed());
    assert!(
        places.all(|entry| entry.port().is_some_and(policed)),
        "a MAC has no policies after {update:?}"
    );
    // Only these updates can break a reference.
    if matches!(
        update,
        MapUpdate::SetFdb(..) | MapUpdate::DelVtep(_) | MapUpdate::DelPort(_)
    ) {
        for (key, entry) in &maps.fdb {
            match entry.port() {
                Some(ifindex) => assert!(
                    maps.ports
                        .get(&ifindex)
                        .is_some_and(|port| port.vni == key.vni()),
                    "no port for {key:?} after {update:?}"
                ),
                None if entry.is_service() => {}
                None => assert!(
                    maps.vteps.contains_key(entry.vtep()),
                    "no VTEP for {key:?} after {update:?}"
                ),
            }
        }
    }
}
