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

/// What the programs must know about conntrack when they are loaded.
#[derive(Hash)]
pub(super) struct Setup {
    /// How many established connections there is room for.
    pub capacity: u32,
}

impl Setup {
    /// A table that is pinned in `maps_dir` keeps its size. A new one gets room for `connections`.
    pub fn new(maps_dir: &Path, connections: u32) -> Setup {
        let pinned = MapInfo::from_pin(maps_dir.join(names::CT_TCP));
        Setup {
            capacity: pinned.map_or(connections, |map| map.max_entries() / sizes::established(1)),
        }
    }

    pub fn configure<'a>(&'a self, loader: &mut EbpfLoader<'a>) {
        loader
            .map_max_entries(names::CT_TCP, sizes::established(self.capacity))
            .map_max_entries(names::CT_SWEEP, sizes::sweep_queue(self.capacity))
            .map_max_entries(names::CT_ORPHANS, self.capacity / QUOTA_DIVISOR)
            .override_global(names::CT_CAPACITY, &self.capacity, true);
    }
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
            .insert(port, id.unwrap_or(CURRENT_NETNS), 0)?)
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
