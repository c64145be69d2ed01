//! Writes the state of the underlay: see [`overlay_common::underlay`].

use std::time::Duration;

use anyhow::Result;
use overlay_common::underlay::Underlay;
use rustix::time::{ClockId, clock_gettime};

use super::{Bpf, absent_is_fine};
use crate::tables::Tables;

impl Bpf {
    /// Makes the programs use the next hops in the map for this long from now.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn lease_next_hops(&mut self, lease: Duration) -> Result<()> {
        let now = Duration::try_from(clock_gettime(ClockId::Monotonic))?;
        let lease_ns = u64::try_from((now + lease).as_nanos())?;
        self.change_underlay(|it| Underlay { lease_ns, ..it })
    }

    /// Sets whether the programs only accept tunnel packets on a path to their sender.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn check_paths(&mut self, on: bool) -> Result<()> {
        let checks_paths = on.into();
        self.change_underlay(|it| Underlay { checks_paths, ..it })
    }

    /// Changes [`Underlay::ipsec_device`].
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn change_ipsec_device(&mut self, change: impl FnOnce(u32) -> u32) -> Result<()> {
        self.change_underlay(|it| Underlay {
            ipsec_device: change(it.ipsec_device),
            ..it
        })
    }

    /// Removes the paths that are not in the tables, except those of VTEPs without a route.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn sweep_paths(&mut self, wanted: &Tables) -> Result<()> {
        let paths = &mut self.maps.tables.paths;
        // Collect the keys first: deleting an entry during the iteration would restart it.
        let keys: Vec<_> = paths.keys().collect::<Result<_, _>>()?;
        for key in keys.iter().filter(|it| wanted.has_path(it) == Some(false)) {
            absent_is_fine(paths.remove(key))?;
        }
        Ok(())
    }

    fn change_underlay(&mut self, change: impl FnOnce(Underlay) -> Underlay) -> Result<()> {
        let map = &mut self.maps.underlay;
        Ok(map.set(0, &change(map.get(&0, 0)?), 0)?)
    }
}
