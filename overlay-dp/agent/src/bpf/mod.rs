//! Loads the BPF object, writes its maps and reads its counters. The agent is the only writer of
//! the maps that it shares with the programs. Maps are pinned, so a new agent takes over the
//! previous one's.

mod hooks;
mod layouts;
mod programs;
mod resolver;
mod sizes;
mod spis;
mod test_run;

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{Ordering, fence};
use std::time::Duration;

use anyhow::{Context, Result};
use aya::maps::{Array, HashMap, MapData, MapError, PerCpuArray, XskMap};
use aya::{Ebpf, EbpfLoader, Pod};
use overlay_api::instance::{LAYOUT_VERSION, maps_dir};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::{
    Config, CryptFar, FDB_BACKEND, FdbEntry, FdbKey, FloatingKey, NeighbourEntry, NeighbourKey,
    NetworkEntry, PortEntry, VtepEntry, names,
};
use overlay_common::policy::PolicyEntry;
use overlay_common::service::{Peer, SlotKey};
use overlay_common::wire::Ip16;
use overlay_core::tables::{MapContents, MapUpdate, Tables};

use layouts::Late;

pub use hooks::{Site, detach_filter_of};
pub use resolver::{ResolverHook, ResolverProgram};
pub use spis::Spis;
pub use test_run::{Action, TestRunOutput};

/// How long to wait for the kernel to refill its stock of map elements: see [`is_out_of_stock`].
const REFILL: Duration = Duration::from_millis(1);
/// How often to wait for it before the update fails.
const REFILLS: u32 = 20;
/// The subdirectory for pinned links.
const LINKS: &str = "links";

/// Built by `cargo xtask build-ebpf`.
static OBJECT: &[u8] = aya::include_bytes_aligned!("../../../../overlay-ebpf/overlay-ebpf.o");

/// The loaded programs and their maps.
pub struct Bpf {
    ebpf: Ebpf,
    links: PathBuf,
    maps: Maps,
    /// Directories with the pins of agents with other layouts, until [`Bpf::swap`].
    others: Vec<PathBuf>,
    /// Hooks where programs of another layout still run, until [`Bpf::swap`].
    late: Vec<Late>,
}

struct Maps {
    generation: Array<MapData, u64>,
    config: Array<MapData, Config>,
    ports: HashMap<MapData, u32, PortEntry>,
    networks: HashMap<MapData, u32, NetworkEntry>,
    fdb: HashMap<MapData, FdbKey, FdbEntry>,
    neighbours: HashMap<MapData, NeighbourKey, NeighbourEntry>,
    floating: HashMap<MapData, FloatingKey, u32>,
    vteps: HashMap<MapData, Ip16, VtepEntry>,
    slots: HashMap<MapData, SlotKey, Peer>,
    policies: HashMap<MapData, u32, PolicyEntry>,
    drops: PerCpuArray<MapData, u64>,
    stats: PerCpuArray<MapData, u64>,
    xsks: XskMap<MapData>,
}

impl Bpf {
    /// Loads the BPF object. Takes over the maps that are pinned below `pin_dir`, and creates and
    /// pins the missing ones: `small` ones, or as large as this machine allows.
    ///
    /// # Errors
    /// Fails if the kernel refuses the object or a map.
    pub fn load(pin_dir: &Path, log: bool, small: bool, crypt: CryptFar) -> Result<Bpf> {
        let maps_dir = maps_dir(pin_dir);
        let links = pin_dir.join(LAYOUT_VERSION).join(LINKS);
        for dir in [&maps_dir, &links] {
            fs::create_dir_all(dir).with_context(|| format!("can't make {}", dir.display()))?;
        }
        let others = layouts::others(pin_dir)?;
        layouts::share_notes(&others, &maps_dir)?;
        let level: u8 = if log { 5 } else { 0 };
        let single_udp = u8::from(!overlay_host::kernel::has_udp_super_packets()?);
        let mut loader = EbpfLoader::new();
        for (name, entries) in sizes::here(small) {
            loader.map_max_entries(name, entries);
        }
        let mut ebpf = loader
            .default_map_pin_directory(&maps_dir)
            .override_global("AYA_LOG_LEVEL", &level, true)
            .override_global(names::SINGLE_UDP, &single_udp, true)
            .override_global(names::CRYPT_FAR, &crypt, true)
            .load(OBJECT)
            .context("the kernel rejected the eBPF programs")?;
        drop(loader);
        // The loader has parsed the types of the whole kernel.
        overlay_host::memory::give_back();
        let mut maps = Maps::take(&mut ebpf)?;
        // An agent that was killed may have written to a map without invalidating the programs'
        // caches.
        maps.forget()?;
        Ok(Bpf {
            ebpf,
            links,
            maps,
            others,
            late: Vec::new(),
        })
    }

    /// The loaded object, for aya-log.
    pub fn ebpf_mut(&mut self) -> &mut Ebpf {
        &mut self.ebpf
    }

    /// Writes the configuration of the host for the programs.
    pub fn set_config(&mut self, config: Config) -> Result<()> {
        Ok(self.maps.config.set(0, config, 0)?)
    }

    /// Reads the configuration that the programs use.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn config(&self) -> Result<Config> {
        Ok(self.maps.config.get(&0, 0)?)
    }

    /// Sets the agent's AF_XDP socket, which receives punted frames.
    pub fn set_socket(&mut self, socket: &impl std::os::fd::AsRawFd) -> Result<()> {
        Ok(self.maps.xsks.set(0, socket.as_raw_fd(), 0)?)
    }

    /// Applies one update. Deleting an absent entry succeeds.
    ///
    /// # Errors
    /// Fails if the map is full or the kernel refuses.
    pub fn apply(&mut self, update: MapUpdate) -> Result<()> {
        let mut done = patiently(|| self.write(&update));
        if done.is_ok() && is_remembered(&update) {
            done = self.maps.forget();
        }
        done.with_context(|| format!("can't write a BPF map: {update:?}"))
    }

    fn write(&mut self, update: &MapUpdate) -> Result<(), MapError> {
        let maps = &mut self.maps;
        match update {
            MapUpdate::SetPort(key, value) => maps.ports.insert(key, value, 0),
            MapUpdate::DelPort(key) => absent_is_fine(maps.ports.remove(key)),
            MapUpdate::SetNetwork(key, value) => maps.networks.insert(key, value, 0),
            MapUpdate::DelNetwork(key) => absent_is_fine(maps.networks.remove(key)),
            MapUpdate::SetFdb(key, value) => maps.fdb.insert(key, value, 0),
            MapUpdate::DelFdb(key) => absent_is_fine(maps.fdb.remove(key)),
            MapUpdate::SetNeighbour(key, value) => maps.neighbours.insert(key, value, 0),
            MapUpdate::DelNeighbour(key) => absent_is_fine(maps.neighbours.remove(key)),
            MapUpdate::SetFloating(key) => maps.floating.insert(key, MapContents::FLOATING, 0),
            MapUpdate::DelFloating(key) => absent_is_fine(maps.floating.remove(key)),
            // An unknown next hop never replaces a known one. The old one is the better guess, and
            // after a restart running traffic depends on it.
            MapUpdate::SetVtep(key, value) if value.ifindex == 0 => match maps.vteps.get(key, 0) {
                Ok(old) if old.ifindex != 0 => Ok(()),
                _ => maps.vteps.insert(key, value, 0),
            },
            MapUpdate::SetVtep(key, value) => maps.vteps.insert(key, value, 0),
            MapUpdate::DelVtep(key) => absent_is_fine(maps.vteps.remove(key)),
            MapUpdate::SetPolicy(key, value) => maps.policies.insert(key, **value, 0),
            MapUpdate::DelPolicy(key) => absent_is_fine(maps.policies.remove(key)),
            MapUpdate::SetSlot(key, value) => maps.slots.insert(key, value, 0),
            MapUpdate::DelSlot(key) => absent_is_fine(maps.slots.remove(key)),
        }
    }

    /// Reads all entries of the maps.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn contents(&self) -> Result<MapContents> {
        let maps = &self.maps;
        Ok(MapContents {
            ports: maps.ports.iter().collect::<Result<_, _>>()?,
            networks: maps.networks.iter().collect::<Result<_, _>>()?,
            fdb: maps.fdb.iter().collect::<Result<_, _>>()?,
            neighbours: maps.neighbours.iter().collect::<Result<_, _>>()?,
            floating: maps.floating.iter().collect::<Result<_, _>>()?,
            vteps: maps.vteps.iter().collect::<Result<_, _>>()?,
            slots: maps.slots.iter().collect::<Result<_, _>>()?,
            policies: maps.policies.iter().collect::<Result<_, _>>()?,
        })
    }

    /// Removes entries that are not in the tables, except those that lead to a VTEP for which
    /// `keep` returns true.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn sweep(&mut self, wanted: &Tables, keep: impl Fn(&Ip16) -> bool) -> Result<Swept> {
        let swept = self.maps.sweep(wanted, keep);
        self.maps.forget()?;
        Ok(swept?)
    }

    /// Marks the endpoints that an earlier agent has left as [`FDB_BACKEND`], because this host
    /// redirects connections to them. Their hosts may not have announced them yet.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn expect_answers(&mut self) -> Result<()> {
        let fdb = &mut self.maps.fdb;
        let entries: Vec<_> = fdb.iter().collect::<Result<_, _>>()?;
        for (key, entry) in entries {
            let is_endpoint = !(entry.is_router() || entry.is_service() || entry.is_gateway());
            if is_endpoint && !entry.is_backend() {
                fdb.insert(key, entry.with(FDB_BACKEND), 0)?;
            }
        }
        Ok(self.maps.forget()?)
    }

    /// The drop counters, summed over all CPUs.
    pub fn drops(&self) -> Result<Vec<(DropReason, u64)>> {
        DropReason::ALL
            .iter()
            .map(|r| Ok((*r, total(&self.maps.drops, *r as u32)?)))
            .collect()
    }

    /// The event counters, summed over all CPUs.
    pub fn stats(&self) -> Result<Vec<(Stat, u64)>> {
        Stat::ALL
            .iter()
            .map(|s| Ok((*s, total(&self.maps.stats, *s as u32)?)))
            .collect()
    }

    /// Whether an earlier agent has left pinned links below `pin_dir`.
    pub fn is_pinned(pin_dir: &Path) -> bool {
        let has_links = |version: fs::DirEntry| {
            let links = version.path().join(LINKS).read_dir();
            links.is_ok_and(|mut links| links.next().is_some())
        };
        pin_dir
            .read_dir()
            .is_ok_and(|versions| versions.flatten().any(has_links))
    }

    /// Removes every pin below `pin_dir`. This detaches the links, and frees the maps once nothing
    /// uses them.
    ///
    /// # Errors
    /// Fails if a pin can't be removed.
    pub fn unpin_all(pin_dir: &Path) -> Result<()> {
        match fs::remove_dir_all(pin_dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error)
                .with_context(|| format!("can't remove the pins in {}", pin_dir.display())),
            _ => Ok(()),
        }
    }
}

impl Maps {
    fn take(ebpf: &mut Ebpf) -> Result<Maps> {
        let mut map = |name: &str| {
            ebpf.take_map(name)
                .with_context(|| format!("the BPF object has no map {name}"))
        };
        Ok(Maps {
            generation: map(names::GENERATION)?.try_into()?,
            config: map(names::CONFIG)?.try_into()?,
            ports: map(names::PORTS)?.try_into()?,
            networks: map(names::NETWORKS)?.try_into()?,
            fdb: map(names::FDB)?.try_into()?,
            neighbours: map(names::NEIGHBOURS)?.try_into()?,
            floating: map(names::FLOATING)?.try_into()?,
            vteps: map(names::VTEPS)?.try_into()?,
            slots: map(names::SLOTS)?.try_into()?,
            policies: map(names::POLICIES)?.try_into()?,
            drops: map(names::DROPS)?.try_into()?,
            stats: map(names::STATS)?.try_into()?,
            xsks: map(names::XSKS)?.try_into()?,
        })
    }

    fn sweep(&mut self, wanted: &Tables, keep: impl Fn(&Ip16) -> bool) -> Result<Swept, MapError> {
        let mut swept = Swept::default();
        let mut kept_macs = HashSet::new();
        sweep_map(&mut self.fdb, &mut swept, |key, entry| {
            if wanted.fdb_entry(key).is_some() {
                return Stale::No;
            }
            if entry.port().is_some() || !keep(entry.vtep()) {
                return Stale::Yes;
            }
            kept_macs.insert((key.vni(), key.mac()));
            Stale::Kept
        })?;
        sweep_map(&mut self.neighbours, &mut swept, |key, entry| {
            let is_wanted = wanted.neighbour_entry(key.vni(), key.ip()).is_some();
            Stale::new(is_wanted, || kept_macs.contains(&(key.vni(), entry.mac)))
        })?;
        let floating: HashSet<FloatingKey> = wanted.floating().collect();
        sweep_map(&mut self.floating, &mut swept, |key, _| {
            Stale::new(floating.contains(key), || false)
        })?;
        sweep_map(&mut self.slots, &mut swept, |key, peer| {
            let is_wanted = wanted.slot_entry(key).is_some();
            Stale::new(is_wanted, || kept_macs.contains(&(key.vni(), peer.mac)))
        })?;
        sweep_map(&mut self.vteps, &mut swept, |ip, _| {
            Stale::new(wanted.vtep_entry(ip).is_some(), || keep(ip))
        })?;
        sweep_map(&mut self.ports, &mut swept, |ifindex, _| {
            Stale::new(wanted.port_entry(*ifindex).is_some(), || false)
        })?;
        sweep_map(&mut self.policies, &mut swept, |ifindex, _| {
            Stale::new(wanted.policy_entry(*ifindex).is_some(), || false)
        })?;
        sweep_map(&mut self.networks, &mut swept, |vni, _| {
            Stale::new(wanted.network_entry(*vni).is_some(), || false)
        })?;
        Ok(swept)
    }

    /// Invalidates what the programs have cached from the maps: see [`names::GENERATION`].
    fn forget(&mut self) -> Result<(), MapError> {
        // All CPUs must see the new entries before they see the new generation.
        fence(Ordering::SeqCst);
        let count = self.generation.get(&0, 0)?;
        // Never 0, because it turns the cache off.
        self.generation.set(0, count.wrapping_add(1).max(1), 0)
    }
}

/// Whether the update is for a map whose entries the programs cache: see [`names::GENERATION`].
fn is_remembered(update: &MapUpdate) -> bool {
    match update {
        MapUpdate::SetPort(..) | MapUpdate::DelPort(_) => true,
        MapUpdate::SetFdb(..) | MapUpdate::DelFdb(_) => true,
        MapUpdate::SetVtep(..) | MapUpdate::DelVtep(_) => true,
        MapUpdate::SetNetwork(..) | MapUpdate::DelNetwork(_) => false,
        MapUpdate::SetNeighbour(..) | MapUpdate::DelNeighbour(_) => false,
        MapUpdate::SetFloating(_) | MapUpdate::DelFloating(_) => false,
        MapUpdate::SetPolicy(..) | MapUpdate::DelPolicy(_) => false,
        MapUpdate::SetSlot(..) | MapUpdate::DelSlot(_) => false,
    }
}

/// Writes to a map, and tries again while the kernel [is out of stock](is_out_of_stock).
fn patiently(mut write: impl FnMut() -> Result<(), MapError>) -> Result<(), MapError> {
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
    match error {
        MapError::SyscallError(e) => e.io_error.kind() == std::io::ErrorKind::OutOfMemory,
        _ => false,
    }
}

fn absent_is_fine(result: Result<(), MapError>) -> Result<(), MapError> {
    match result {
        Err(MapError::KeyNotFound) => Ok(()),
        Err(MapError::SyscallError(e)) if e.io_error.kind() == std::io::ErrorKind::NotFound => {
            Ok(())
        }
        other => other,
    }
}

/// The result of a sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// Number of removed entries.
    pub removed: usize,
    /// Number of entries that are not in the tables, but were kept.
    pub kept: usize,
}

/// Whether a sweep removes an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stale {
    No,
    Kept,
    Yes,
}

impl Stale {
    fn new(is_wanted: bool, is_kept: impl FnOnce() -> bool) -> Stale {
        match is_wanted {
            true => Stale::No,
            false if is_kept() => Stale::Kept,
            false => Stale::Yes,
        }
    }
}

fn sweep_map<K: Pod, V: Pod>(
    map: &mut HashMap<MapData, K, V>,
    swept: &mut Swept,
    mut judge: impl FnMut(&K, &V) -> Stale,
) -> Result<(), MapError> {
    // Collect the keys first: deleting an entry during the iteration would restart it.
    let mut gone = Vec::new();
    for entry in map.iter() {
        let (key, value) = entry?;
        match judge(&key, &value) {
            Stale::No => {}
            Stale::Kept => swept.kept += 1,
            Stale::Yes => gone.push(key),
        }
    }
    for key in gone {
        absent_is_fine(map.remove(&key))?;
        swept.removed += 1;
    }
    Ok(())
}

fn total(array: &PerCpuArray<MapData, u64>, index: u32) -> Result<u64, MapError> {
    Ok(array.get(&index, 0)?.iter().sum())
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
