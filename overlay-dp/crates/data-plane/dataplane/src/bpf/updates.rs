//! Writes updates to the maps. One that fails waits in a backlog, until it succeeds or a later
//! update of the same entry replaces it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use aya::maps::MapError;
use overlay_common::layout::{FdbKey, FloatingKey, NeighbourKey, names};
use overlay_common::policy::RuleKey;
use overlay_common::prefix::PrefixKey;
use overlay_common::service::{RESERVED_SLOTS, SlotKey};
use overlay_common::underlay::PathKey;
use overlay_common::wire::Ip16;

use super::inspector::TableMaps;
use super::{Bpf, Maps, absent_is_fine};
use crate::tables::{MapContents, MapUpdate};

/// How long to wait for the kernel to refill its stock of map elements: see [`is_out_of_stock`].
const REFILL: Duration = Duration::from_millis(1);
/// How often to wait for it before the update fails.
const REFILLS: u32 = 20;

/// The updates that have failed, by the name of their map.
pub(super) type Backlog = BTreeMap<&'static str, BTreeMap<Target, MapUpdate>>;

/// The key of the entry that an update changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Number(u32),
    Fdb(FdbKey),
    Neighbour(NeighbourKey),
    Floating(FloatingKey),
    Prefix(PrefixKey),
    Path(PathKey),
    Vtep(Ip16),
    Slot(SlotKey),
    Rule(RuleKey),
}

impl Bpf {
    /// Applies one update. Deleting an absent entry succeeds.
    ///
    /// # Errors
    /// Fails if the map is full or the kernel refuses. The update is then tried again later. A slot
    /// for which there is no room is no error, because a reserved one stands in for it.
    pub fn apply(&mut self, update: MapUpdate) -> Result<()> {
        let (map, target) = target(&update);
        match &update {
            MapUpdate::SetFilter(ifindex, filter) => self.note_restriction(*ifindex, filter),
            // This entry would also match what the missing one may deny.
            MapUpdate::SetRule(key, _) if self.lacks_rule_before(key) => {
                self.defer(update);
                bail!("the BPF map {map} is incomplete");
            }
            _ => {}
        }
        let mut done = self.maps.write(&update);
        if let MapUpdate::SetSlot(key, _) = &update
            && done.as_ref().is_err_and(is_full)
        {
            if !key.is_reserved() {
                self.defer(update);
                return Ok(());
            }
            done = self.evict_slot().and_then(|()| self.maps.write(&update));
        }
        if done.is_err() {
            let message = format!("can't write the BPF map {map}, and will try again: {update:?}");
            self.defer(update);
            return done.context(message);
        }
        if let Some(waiting) = self.backlog.get_mut(map) {
            waiting.remove(&target);
            // This update may have made room.
            self.retry_map(map);
        }
        Ok(())
    }

    /// Tries the failed updates again. In each map, it stops at the first that still fails.
    pub fn retry(&mut self) {
        let maps: Vec<_> = self.backlog.keys().copied().collect();
        for map in maps {
            self.retry_map(map);
        }
    }

    /// The number of updates that have failed, and wait to be written.
    pub fn backlog(&self) -> usize {
        self.backlog.values().map(BTreeMap::len).sum()
    }

    /// Whether no update of the FDB map waits to be written.
    pub fn is_fdb_complete(&self) -> bool {
        !self.backlog.contains_key(names::FDB)
    }

    /// Whether no filter and no rule waits to be written.
    pub fn are_policies_complete(&self) -> bool {
        !self.backlog.contains_key(names::FILTERS) && !self.backlog.contains_key(names::RULES)
    }

    /// Whether an entry of the same table with a longer prefix waits to be written.
    fn lacks_rule_before(&self, key: &RuleKey) -> bool {
        let longer = Target::Rule(RuleKey::first(key.table()))..Target::Rule(*key);
        let waiting = self.backlog.get(names::RULES);
        waiting.is_some_and(|waiting| waiting.range(longer).next().is_some())
    }

    fn retry_map(&mut self, map: &str) {
        let Some(waiting) = self.backlog.get_mut(map) else {
            return;
        };
        while let Some(next) = waiting.first_entry() {
            if self.maps.write(next.get()).is_err() {
                return;
            }
            next.remove();
        }
        self.backlog.remove(map);
        tracing::info!("the BPF map {map} is complete again");
    }

    fn defer(&mut self, update: MapUpdate) {
        let (map, target) = target(&update);
        if map == names::SLOTS && !self.backlog.contains_key(map) {
            tracing::warn!(
                "no room for the tables of all VIPs, so some use at most {RESERVED_SLOTS} of their \
                 tasks: remove services, or give this host more memory and no --small-maps"
            );
        }
        self.backlog.entry(map).or_default().insert(target, update);
    }

    /// Moves a slot that isn't reserved from the map to the backlog.
    fn evict_slot(&mut self) -> Result<(), MapError> {
        let slots = &mut self.maps.tables.slots;
        let spare = |key: &SlotKey| !key.is_reserved();
        let Some(key) = slots.keys().map_while(Result::ok).find(spare) else {
            return Ok(());
        };
        let peer = slots.get(&key, 0)?;
        slots.remove(&key)?;
        // What waits for this entry already is newer.
        let waiting = self.backlog.get(names::SLOTS);
        if !waiting.is_some_and(|waiting| waiting.contains_key(&Target::Slot(key))) {
            self.defer(MapUpdate::SetSlot(key, peer));
        }
        Ok(())
    }
}

impl Maps {
    fn write(&mut self, update: &MapUpdate) -> Result<(), MapError> {
        patiently(|| self.tables.write(update))?;
        // The programs cache the entries of these maps: see `names::GENERATION`.
        match target(update).0 {
            names::PORTS
            | names::NETWORKS
            | names::FDB
            | names::VTEPS
            | names::FILTERS
            | names::RULES => self.forget(),
            _ => Ok(()),
        }
    }
}

impl TableMaps {
    fn write(&mut self, update: &MapUpdate) -> Result<(), MapError> {
        match update {
            MapUpdate::SetPort(key, value) => self.ports.insert(key, value, 0),
            MapUpdate::DelPort(key) => absent_is_fine(self.ports.remove(key)),
            MapUpdate::SetNetwork(key, value) => self.networks.insert(key, value, 0),
            MapUpdate::DelNetwork(key) => absent_is_fine(self.networks.remove(key)),
            MapUpdate::SetFdb(key, value) => self.fdb.insert(key, value, 0),
            MapUpdate::DelFdb(key) => absent_is_fine(self.fdb.remove(key)),
            MapUpdate::SetNeighbour(key, value) => self.neighbours.insert(key, value, 0),
            MapUpdate::DelNeighbour(key) => absent_is_fine(self.neighbours.remove(key)),
            MapUpdate::SetFloating(key) => self.floating.insert(key, &MapContents::PRESENT, 0),
            MapUpdate::DelFloating(key) => absent_is_fine(self.floating.remove(key)),
            MapUpdate::SetPrefix(key) => self.prefixes.insert(key, &MapContents::PRESENT, 0),
            MapUpdate::DelPrefix(key) => absent_is_fine(self.prefixes.remove(key)),
            MapUpdate::SetPath(key) => self.paths.insert(key, &MapContents::PRESENT, 0),
            MapUpdate::DelPath(key) => absent_is_fine(self.paths.remove(key)),
            // An unknown next hop never replaces a known one. The old one is the better guess, and
            // after a restart running traffic depends on it.
            MapUpdate::SetVtep(key, value) if value.ifindex == 0 => match self.vteps.get(key, 0) {
                Ok(old) if old.ifindex != 0 => Ok(()),
                _ => self.vteps.insert(key, value, 0),
            },
            MapUpdate::SetVtep(key, value) => self.vteps.insert(key, value, 0),
            MapUpdate::DelVtep(key) => absent_is_fine(self.vteps.remove(key)),
            MapUpdate::SetFilter(key, value) => self.filters.insert(key, value, 0),
            MapUpdate::DelFilter(key) => absent_is_fine(self.filters.remove(key)),
            MapUpdate::SetRule(key, value) => self.rules.insert(key, value, 0),
            MapUpdate::DelRule(key) => absent_is_fine(self.rules.remove(key)),
            MapUpdate::SetSlot(key, value) => self.slots.insert(key, value, 0),
            MapUpdate::DelSlot(key) => absent_is_fine(self.slots.remove(key)),
        }
    }
}

/// The map and the entry that an update changes.
fn target(update: &MapUpdate) -> (&'static str, Target) {
    use MapUpdate as U;
    match *update {
        U::SetPort(key, _) | U::DelPort(key) => (names::PORTS, Target::Number(key)),
        U::SetNetwork(key, _) | U::DelNetwork(key) => (names::NETWORKS, Target::Number(key)),
        U::SetFilter(key, _) | U::DelFilter(key) => (names::FILTERS, Target::Number(key)),
        U::SetRule(key, _) | U::DelRule(key) => (names::RULES, Target::Rule(key)),
        U::SetFdb(key, _) | U::DelFdb(key) => (names::FDB, Target::Fdb(key)),
        U::SetNeighbour(key, _) | U::DelNeighbour(key) => {
            (names::NEIGHBOURS, Target::Neighbour(key))
        }
        U::SetFloating(key) | U::DelFloating(key) => (names::FLOATING, Target::Floating(key)),
        U::SetPrefix(key) | U::DelPrefix(key) => (names::PREFIXES, Target::Prefix(key)),
        U::SetPath(key) | U::DelPath(key) => (names::PATHS, Target::Path(key)),
        U::SetVtep(key, _) | U::DelVtep(key) => (names::VTEPS, Target::Vtep(key)),
        U::SetSlot(key, _) | U::DelSlot(key) => (names::SLOTS, Target::Slot(key)),
    }
}

fn is_full(error: &MapError) -> bool {
    matches!(error, MapError::SyscallError(e) if e.io_error.kind() == ErrorKind::ArgumentListTooLong)
}

/// Writes to a map, and tries again while the kernel [is out of stock](is_out_of_stock).
pub(super) fn patiently(mut write: impl FnMut() -> Result<(), MapError>) -> Result<(), MapError> {
    for _ in 0..REFILLS {
        match write() {
            Err(error) if is_out_of_stock(&error) => std::thread::sleep(REFILL),
            done => return done,
        }
    }
    write()
}

/// Whether the kernel had no memory for a new element. Each CPU has a small stock of them, which
/// the kernel refills asynchronously. On a busy machine, many updates in a row can exhaust it.
fn is_out_of_stock(error: &MapError) -> bool {
    matches!(error, MapError::SyscallError(e) if e.io_error.kind() == ErrorKind::OutOfMemory)
}

#[cfg(test)]
mod tests {
    use std::io;

    use aya::sys::SyscallError;

    use super::*;

    /// How often [`patiently`] writes if the first `failures` writes fail with this error, and
    /// whether it succeeds.
    fn tries(failures: u32, errno: i32) -> (u32, bool) {
        let mut tries = 0;
        let done = patiently(|| {
            tries += 1;
            match tries > failures {
                true => Ok(()),
                false => Err(MapError::SyscallError(SyscallError {
                    call: "bpf_map_update_elem",
                    io_error: io::Error::from_raw_os_error(errno),
                })),
            }
        });
        (tries, done.is_ok())
    }

    #[test]
    fn only_a_lack_of_memory_is_waited_for() {
        assert_eq!(tries(0, libc::ENOMEM), (1, true));
        assert_eq!(tries(3, libc::ENOMEM), (4, true));
        assert_eq!(tries(u32::MAX, libc::ENOMEM), (REFILLS + 1, false));
        assert_eq!(tries(3, libc::E2BIG), (1, false), "the map is full");
    }
}
