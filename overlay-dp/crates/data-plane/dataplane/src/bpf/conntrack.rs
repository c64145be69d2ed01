//! Sets up the conntrack maps, and reads how full they are.

use std::path::Path;

use anyhow::Result;
use aya::EbpfLoader;
use aya::maps::MapInfo;
use overlay_common::conntrack::QUOTA_DIVISOR;
use overlay_common::layout::names;
use overlay_common::sizes;
use overlay_core::datapath::ConntrackStatus;

use super::{Bpf, absent_is_fine};

/// `BPF_F_CURRENT_NETNS`
const CURRENT_NETNS: i32 = -1;

/// How many established connections there is room for. A table that is pinned in `maps_dir` keeps its
/// size. A new one gets room for `connections`.
pub(super) fn capacity(maps_dir: &Path, connections: u32) -> u32 {
    let pinned = MapInfo::from_pin(maps_dir.join(names::CT_TCP));
    pinned.map_or(connections, |map| map.max_entries() / sizes::established(1))
}

/// Sizes the maps for this [`capacity`], and tells it to the programs.
pub(super) fn configure<'a>(loader: &mut EbpfLoader<'a>, capacity: &'a u32) {
    loader
        .map_max_entries(names::CT_TCP, sizes::established(*capacity))
        .map_max_entries(names::CT_SWEEP, sizes::sweep_queue(*capacity))
        .map_max_entries(names::CT_ORPHANS, capacity / QUOTA_DIVISOR)
        .override_global(names::CT_CAPACITY, capacity, true);
}

impl Bpf {
    /// Sets the id of the network namespace in which the programs look for a port's sockets. `None`
    /// stands for the host's.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn set_namespace(&mut self, port: u32, id: Option<i32>) -> Result<()> {
        Ok(self
            .maps
            .namespaces
            .insert(&port, &id.unwrap_or(CURRENT_NETNS), 0)?)
    }

    /// Forgets the namespace of a port that is gone.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn remove_namespace(&mut self, port: u32) -> Result<()> {
        Ok(absent_is_fine(self.maps.namespaces.remove(&port))?)
    }

    /// How many established connections are tracked, and how many may be.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn conntrack(&self) -> Result<ConntrackStatus> {
        let count = self.maps.connections.get(&0, 0)?;
        Ok(ConntrackStatus {
            established: count.try_into().unwrap_or(0),
            capacity: self.conntrack_capacity,
            quota: self.conntrack_capacity / QUOTA_DIVISOR,
        })
    }
}
