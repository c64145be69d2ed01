//! Read-only access to maps and hooks for other threads, so that the maps' writer needn't wait for
//! a check of all of them.

use std::ffi::CString;
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use anyhow::Result;
use aya::Pod;
use aya::maps::{HashMap, IterableMap as _, Map, MapData};
use aya::programs::{ProgramInfo, SchedClassifier, TcAttachType};
use overlay_common::layout::{
    FdbEntry, FdbKey, FloatingKey, NeighbourEntry, NeighbourKey, NetworkEntry, PortEntry, VtepEntry,
};
use overlay_common::policy::{Filter, RuleKey};
use overlay_common::prefix::PrefixKey;
use overlay_common::service::{Peer, SlotKey};
use overlay_common::underlay::PathKey;
use overlay_common::wire::Ip16;
use overlay_core::datapath::{Hook, HookKind};
use overlay_host::XdpAttachment;

use crate::bpf::hooks::{kind_of, pinned};
use crate::bpf::layouts::other_pins;
use crate::bpf::{Bpf, Site};
use crate::tables::MapContents;

/// The maps that follow the tables.
pub(super) struct TableMaps {
    pub ports: HashMap<MapData, u32, PortEntry>,
    pub networks: HashMap<MapData, u32, NetworkEntry>,
    pub fdb: HashMap<MapData, FdbKey, FdbEntry>,
    pub neighbours: HashMap<MapData, NeighbourKey, NeighbourEntry>,
    pub floating: HashMap<MapData, FloatingKey, u32>,
    pub prefixes: HashMap<MapData, PrefixKey, u32>,
    pub paths: HashMap<MapData, PathKey, u32>,
    pub vteps: HashMap<MapData, Ip16, VtepEntry>,
    pub slots: HashMap<MapData, SlotKey, Peer>,
    pub filters: HashMap<MapData, u32, Filter>,
    pub rules: HashMap<MapData, RuleKey, u64>,
}

/// Reads the maps that follow the tables.
pub struct MapInspector(TableMaps);

/// Checks whether programs are still attached.
pub struct HookInspector {
    links: PathBuf,
    others: Vec<PathBuf>,
}

impl Bpf {
    /// Opens the maps again, for another thread.
    ///
    /// # Errors
    /// Fails if the process has too many open files.
    pub fn map_inspector(&self) -> Result<MapInspector> {
        let maps = &self.maps.tables;
        Ok(MapInspector(TableMaps {
            ports: reopen(&maps.ports)?,
            networks: reopen(&maps.networks)?,
            fdb: reopen(&maps.fdb)?,
            neighbours: reopen(&maps.neighbours)?,
            floating: reopen(&maps.floating)?,
            prefixes: reopen(&maps.prefixes)?,
            paths: reopen(&maps.paths)?,
            vteps: reopen(&maps.vteps)?,
            slots: reopen(&maps.slots)?,
            filters: reopen(&maps.filters)?,
            rules: reopen(&maps.rules)?,
        }))
    }

    /// Lets another thread check the hooks.
    pub fn hook_inspector(&self) -> HookInspector {
        HookInspector {
            links: self.links.clone(),
            others: self.others.clone(),
        }
    }
}

impl MapInspector {
    /// Reads all entries. One that is written meanwhile may be missed.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn contents(&self) -> Result<MapContents> {
        Ok(MapContents {
            ports: self.0.ports.iter().collect::<Result<_, _>>()?,
            networks: self.0.networks.iter().collect::<Result<_, _>>()?,
            fdb: self.0.fdb.iter().collect::<Result<_, _>>()?,
            neighbours: self.0.neighbours.iter().collect::<Result<_, _>>()?,
            floating: self.0.floating.iter().collect::<Result<_, _>>()?,
            prefixes: self.0.prefixes.iter().collect::<Result<_, _>>()?,
            paths: self.0.paths.iter().collect::<Result<_, _>>()?,
            vteps: self.0.vteps.iter().collect::<Result<_, _>>()?,
            slots: self.0.slots.iter().collect::<Result<_, _>>()?,
            filters: self.0.filters.iter().collect::<Result<_, _>>()?,
            rules: self.0.rules.iter().collect::<Result<_, _>>()?,
        })
    }
}

impl HookInspector {
    /// Whether the program of a hook is still attached. `xdp` is the XDP program that the interface
    /// has now. Always true for clsact filters, which can't be checked.
    pub fn is_attached(&self, hook: &Hook, xdp: Option<XdpAttachment>) -> bool {
        let Some(kind) = kind_of(hook) else {
            return true;
        };
        let pin = format!("{}-{}-{kind}", hook.site, hook.ifindex);
        let pin = self.links.join(pin);
        // Before the swap of an upgrade, the link may be pinned in another layout's directory.
        let pin = other_pins(&self.others, &pin).next().unwrap_or(pin);
        // The pin of a link that was detached by force still shows the program. So compare it with
        // what is attached to the interface.
        let info = match pinned(&pin) {
            Ok(Some(link)) => link.info(),
            Ok(None) | Err(_) => return false,
        };
        let Ok(program) = info.map(|info| info.program_id()) else {
            return false;
        };
        match kind {
            HookKind::Xdp => xdp.is_some_and(|xdp| {
                xdp.mode == overlay_host::XdpMode::Multiple || xdp.prog_id == program
            }),
            HookKind::Tcx => {
                let site = Site::named(&hook.site);
                let direction = site.map_or(TcAttachType::Ingress, Site::direction);
                let chain = tcx_chain(&hook.interface, direction);
                chain.iter().any(|other| other.id() == program)
            }
        }
    }
}

/// An interface's tcx programs in their order; none if the kernel has no tcx, or no such interface.
fn tcx_chain(interface: &str, direction: TcAttachType) -> Vec<ProgramInfo> {
    let name = CString::new(interface).unwrap_or_default();
    SchedClassifier::query_tcx(&name, direction).map_or(Vec::new(), |(_, chain)| chain)
}

/// Describes the programs that run before that of a hook. `xdp` is the interface's XDP program. clsact
/// filters are not listed.
pub fn earlier_programs(hook: &Hook, xdp: Option<XdpAttachment>) -> Vec<String> {
    if kind_of(hook) == Some(HookKind::Xdp) {
        return Vec::new();
    }
    let interface = &hook.interface;
    let direction = Site::named(&hook.site).map_or(TcAttachType::Ingress, Site::direction);
    let chain = tcx_chain(interface, direction);
    let tcx = chain.iter().map_while(|program| {
        let (name, id) = (program.name_as_str().unwrap_or_default(), program.id());
        (name != hook.program).then(|| format!("tcx program '{name}' (id {id}) on {interface}"))
    });
    let xdp = xdp.map(|xdp| format!("XDP program {} on {interface}", xdp.prog_id));
    xdp.into_iter().chain(tcx).collect()
}

pub(super) fn reopen<K: Pod, V: Pod>(
    map: &HashMap<MapData, K, V>,
) -> Result<HashMap<MapData, K, V>> {
    let fd = map.map().fd().as_fd().try_clone_to_owned()?;
    Ok(Map::HashMap(MapData::from_fd(fd)?).try_into()?)
}
