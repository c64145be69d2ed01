//! Loads the BPF object, writes its maps and reads its counters. The agent is the only writer of
//! the maps that it shares with the programs. Maps are pinned, so a new agent takes over the
//! previous one's.

mod adapt;
mod audit;
mod conntrack;
mod counters;
mod crypt_flows;
mod features;
mod filters;
mod held;
mod hooks;
mod inspector;
mod ip_only;
mod layouts;
mod monitor;
mod object;
mod orphans;
mod outdated;
mod programs;
mod redispatch;
mod resolver;
mod sizes;
mod spis;
mod test_run;
pub(crate) mod tracker;
mod underlay;
mod unwrapper;
mod updates;
mod xdp_refusal;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{Ordering, fence};

use anyhow::{Context, Result, bail};
use aya::maps::{Array, HashMap, Map, MapData, MapError, MapInfo, PerCpuArray, RingBuf, XskMap};
use aya::programs::Program;
use aya::{Ebpf, Pod};
use overlay_common::conntrack::Kind;
use overlay_common::layout::{Config, names};
use overlay_common::policy::audit::AuditKey;
use overlay_common::underlay::Underlay;
use overlay_core::datapath::{LAYOUT_VERSION, maps_dir};

use inspector::TableMaps;
use layouts::Late;
use object::{Object, Settings};
use tracker::ConntrackMaps;
use updates::Backlog;

pub use crypt_flows::CryptFlows;
pub use features::require_features;
pub use held::HeldFrames;
pub use hooks::{Site, detach_uplink_filters};
pub use inspector::{HookInspector, MapInspector, earlier_programs};
pub use ip_only::IpOnlyFilter;
pub use orphans::Orphans;
pub use outdated::check_takeover;
pub use redispatch::{Redispatch, Refusal};
pub use resolver::{ResolverDeadline, ResolverHook, ResolverProgram};
pub use spis::Spis;
pub use test_run::{Action, TestRunOutput};
pub use tracker::{Restricted, Tracker};

/// The subdirectory for pinned links.
const LINKS: &str = "links";

/// What is chosen when the programs are loaded.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadOptions {
    /// Whether the programs log.
    pub has_log: bool,
    /// Whether new maps are small, and not as large as this machine allows.
    pub has_small_maps: bool,
    /// Whether each connection stays with its first task.
    pub no_redispatch: bool,
    /// Whether the programs leave the tunnel's GSO type in packets, as they must on older kernels.
    pub keeps_tunnel_gso: bool,
    /// The ifindex of the crypt link's far end, or 0 if there is none.
    pub crypt_far: u32,
}

/// The loaded programs and their maps.
pub struct Bpf {
    object: Object,
    /// The programs that are loaded, by name.
    programs: BTreeMap<&'static str, Program>,
    links: PathBuf,
    maps: Maps,
    /// Directories with the pins of agents with other layouts, until [`Bpf::swap`].
    others: Vec<PathBuf>,
    /// Hooks where programs of another layout still run, until [`Bpf::swap`].
    late: Vec<Late>,
    backlog: Backlog,
    /// How many established connections conntrack has room for.
    conntrack_capacity: u32,
    fdb_capacity: u32,
    /// See [`Bpf::take_restricted`].
    restricted: BTreeSet<u32>,
    /// Whether other programs may have tracked connections since [`Bpf::take_restricted`].
    has_taken_over: bool,
}

struct Maps {
    generation: Array<MapData, u64>,
    config: Array<MapData, Config>,
    tables: TableMaps,
    underlay: Array<MapData, Underlay>,
    conntrack: ConntrackMaps,
    conntrack_sweep: MapData,
    orphans: MapData,
    quotas: HashMap<MapData, u32, [i64; Kind::QUOTAS]>,
    namespaces: HashMap<MapData, u32, i32>,
    monitor: Array<MapData, u64>,
    dropped: RingBuf<MapData>,
    audited: HashMap<MapData, AuditKey, u8>,
    connections: Array<MapData, i64>,
    drops: PerCpuArray<MapData, u64>,
    stats: PerCpuArray<MapData, u64>,
    last_error: Array<MapData, u32>,
    /// `None` if the kernel has no AF_XDP.
    xsks: Option<XskMap<MapData>>,
    punt_passes: Array<MapData, u32>,
}

impl Bpf {
    /// Loads the BPF object. Takes over the maps that are pinned below `pin_dir`, and creates and
    /// pins the missing ones.
    ///
    /// # Errors
    /// Fails if the kernel refuses the object or a map.
    pub fn load(pin_dir: &Path, options: LoadOptions) -> Result<Bpf> {
        let small = options.has_small_maps;
        let maps_dir = maps_dir(pin_dir);
        let links = pin_dir.join(LAYOUT_VERSION).join(LINKS);
        for dir in [&maps_dir, &links] {
            fs::create_dir_all(dir).with_context(|| format!("can't make {}", dir.display()))?;
        }
        let others = layouts::others(pin_dir)?;
        layouts::share_notes(&others, &maps_dir)?;
        let conntrack_capacity = conntrack::capacity(&maps_dir, sizes::connections(small));
        let old_drops = counters::unpin_short_drops(&maps_dir)?;
        let settings = Settings {
            log_level: if options.has_log { 5 } else { 0 },
            single_udp: u8::from(!overlay_host::kernel::has_udp_super_packets()?),
            crypt_far: options.crypt_far,
            redispatch: u8::from(!options.no_redispatch),
            keeps_tunnel_gso: u8::from(
                options.keeps_tunnel_gso || !overlay_host::kernel::can_clear_tunnel_gso()?,
            ),
            has_small_maps: small,
            conntrack_capacity,
        };
        let object = Object::open(maps_dir.clone(), settings)?;
        let mut maps = Maps::open(&object)?;
        for (index, values) in (0..).zip(old_drops) {
            maps.drops.set(index, values, 0)?;
        }
        // An agent that was killed may have written to a map without invalidating the programs'
        // caches.
        maps.forget()?;
        Ok(Bpf {
            object,
            programs: BTreeMap::new(),
            links,
            maps,
            others,
            late: Vec::new(),
            backlog: Backlog::new(),
            conntrack_capacity,
            fdb_capacity: MapInfo::from_pin(maps_dir.join(names::FDB))?.max_entries(),
            restricted: BTreeSet::new(),
            has_taken_over: true,
        })
    }

    /// The number of entries that the FDB map has room for.
    pub fn fdb_capacity(&self) -> u32 {
        self.fdb_capacity
    }

    /// The parsed object, for aya-log.
    ///
    /// # Errors
    /// Fails if the kernel refuses it.
    pub fn ebpf_mut(&mut self) -> Result<&mut Ebpf> {
        self.object.parsed()
    }

    /// Writes the configuration of the host for the programs.
    pub fn set_config(&mut self, config: Config) -> Result<()> {
        Ok(self.maps.config.set(0, &config, 0)?)
    }

    /// Reads the configuration that the programs use.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn config(&self) -> Result<Config> {
        Ok(self.maps.config.get(&0, 0)?)
    }

    /// Sets the agent's AF_XDP socket, which receives punted frames. With `None`, they pass on to its packet socket.
    pub fn set_socket(&mut self, socket: Option<BorrowedFd<'_>>) -> Result<()> {
        if let Some((xsks, socket)) = self.maps.xsks.as_mut().zip(socket) {
            xsks.set(0, socket, 0)?;
        }
        Ok(self
            .maps
            .punt_passes
            .set(0, &u32::from(socket.is_none()), 0)?)
    }

    /// Leaves the programs without a socket, so that they [hold](HeldFrames) DNS frames.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn unset_socket(&mut self) -> Result<()> {
        self.maps.punt_passes.set(0, &0, 0)?;
        Ok(self
            .maps
            .xsks
            .iter_mut()
            .try_for_each(|xsks| xsks.unset(0))?)
    }

    /// Whether an earlier agent has left pinned links below `pin_dir`. Also true if that can't be
    /// read, so that no caller removes a running data path.
    pub fn is_pinned(pin_dir: &Path) -> bool {
        use std::io::ErrorKind::{NotADirectory, NotFound};
        let may_exist = |error: std::io::Error| !matches!(error.kind(), NotFound | NotADirectory);
        let has_links = |version: fs::DirEntry| {
            let links = version.path().join(LINKS).read_dir();
            links.map_or_else(may_exist, |mut links| links.next().is_some())
        };
        pin_dir.read_dir().map_or_else(may_exist, |mut versions| {
            versions.any(|version| version.map_or(true, has_links))
        })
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
    fn open(object: &Object) -> Result<Maps> {
        let map = |name| object.map(name);
        Ok(Maps {
            generation: map(names::GENERATION)?.try_into()?,
            config: map(names::CONFIG)?.try_into()?,
            tables: TableMaps {
                ports: map(names::PORTS)?.try_into()?,
                networks: map(names::NETWORKS)?.try_into()?,
                fdb: map(names::FDB)?.try_into()?,
                neighbours: map(names::NEIGHBOURS)?.try_into()?,
                floating: map(names::FLOATING)?.try_into()?,
                prefixes: by_whole_keys(map(names::PREFIXES)?)?,
                paths: map(names::PATHS)?.try_into()?,
                vteps: map(names::VTEPS)?.try_into()?,
                slots: map(names::SLOTS)?.try_into()?,
                filters: map(names::FILTERS)?.try_into()?,
                rules: by_whole_keys(map(names::RULES)?)?,
            },
            underlay: map(names::UNDERLAY)?.try_into()?,
            conntrack: ConntrackMaps {
                established: map(names::CT_TCP)?.try_into()?,
                answered: map(names::CT_ANSWERED)?.try_into()?,
                transient: map(names::CT_TRANSIENT)?.try_into()?,
            },
            conntrack_sweep: queue(map(names::CT_SWEEP)?)?,
            orphans: queue(map(names::CT_ORPHANS)?)?,
            quotas: map(names::CT_QUOTAS)?.try_into()?,
            namespaces: map(names::NAMESPACES)?.try_into()?,
            monitor: map(names::MONITOR)?.try_into()?,
            dropped: map(names::DROPPED)?.try_into()?,
            audited: map(names::AUDITED)?.try_into()?,
            connections: map(names::CT_COUNT)?.try_into()?,
            drops: map(names::DROPS)?.try_into()?,
            stats: map(names::STATS)?.try_into()?,
            last_error: map(names::LAST_ERROR)?.try_into()?,
            xsks: map(names::XSKS)?.try_into().ok(),
            punt_passes: map(names::PUNT_PASSES)?.try_into()?,
        })
    }

    /// Invalidates what the programs have cached from the maps: see [`names::GENERATION`].
    fn forget(&mut self) -> Result<(), MapError> {
        // All CPUs must see the new entries before they see the new generation.
        fence(Ordering::SeqCst);
        let count = self.generation.get(&0, 0)?;
        // Never 0, because it turns the cache off.
        self.generation.set(0, &count.wrapping_add(1).max(1), 0)
    }
}

/// With whole keys, a trie is read and written by the same system calls as a hash map.
fn by_whole_keys<K: Pod, V: Pod>(map: Map) -> Result<HashMap<MapData, K, V>> {
    match map {
        Map::LpmTrie(trie) => Ok(Map::HashMap(trie).try_into()?),
        _ => bail!("a map of the BPF object is not a trie"),
    }
}

/// A queue stays untyped, because only then can it be opened again for another thread.
fn queue(map: Map) -> Result<MapData> {
    match map {
        Map::Queue(queue) => Ok(queue),
        _ => bail!("a map of the BPF object is not a queue"),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pins_that_cant_be_read_may_exist() {
        assert!(!Bpf::is_pinned("/dev/null/pins".as_ref()));
        let too_long = "x".repeat(5000);
        assert!(Bpf::is_pinned(too_long.as_ref()));
    }
}
