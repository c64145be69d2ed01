//! The SPIs that this host has assigned to other hosts. ESP packets with one of them go to the
//! crypt workers. All others on the same port belong to the host's own IPsec.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use aya::maps::{HashMap, Map, MapData};
use overlay_common::layout::names;
use overlay_core::datapath::maps_dir;

use super::absent_is_fine;
use super::updates::patiently;

/// The map of these SPIs, which the programs read. The agent has one `Spis`, the map's only writer.
pub struct Spis {
    map: HashMap<MapData, u32, u32>,
    /// What is in the map.
    known: BTreeSet<u32>,
}

impl Spis {
    /// Opens the map that [`Bpf::load`] has pinned below `pin_dir`. Removes the SPIs of an earlier
    /// agent, because its keys are lost.
    ///
    /// [`Bpf::load`]: super::Bpf::load
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn open(pin_dir: &Path) -> Result<Spis> {
        let mut spis = Spis::as_left(pin_dir)?;
        spis.set(BTreeSet::new())?;
        Ok(spis)
    }

    /// Whether an earlier agent has left any SPIs: it had containers on encrypted networks.
    pub fn are_left(pin_dir: &Path) -> bool {
        Spis::as_left(pin_dir).is_ok_and(|spis| !spis.known.is_empty())
    }

    /// Whether [`Spis::open`] works before the programs are loaded.
    pub fn is_pinned(pin_dir: &Path) -> bool {
        Spis::as_left(pin_dir).is_ok()
    }

    fn as_left(pin_dir: &Path) -> Result<Spis> {
        let pin = maps_dir(pin_dir).join(names::SPIS);
        let open = || -> Result<Spis> {
            let map = HashMap::try_from(Map::HashMap(MapData::from_pin(&pin)?))?;
            let known = map.keys().collect::<Result<_, _>>()?;
            Ok(Spis { map, known })
        };
        open().with_context(|| format!("can't use the BPF map {}", pin.display()))
    }

    /// Replaces all SPIs in the map.
    ///
    /// # Errors
    /// Fails if the map is full or the kernel refuses. The next call does what is left to do.
    pub fn set(&mut self, spis: BTreeSet<u32>) -> Result<()> {
        let on_the_wire: BTreeSet<u32> = spis.into_iter().map(u32::to_be).collect();
        for spi in &self.known - &on_the_wire {
            absent_is_fine(self.map.remove(&spi))?;
            self.known.remove(&spi);
        }
        for spi in &on_the_wire - &self.known {
            patiently(|| self.map.insert(&spi, &1, 0))?;
            self.known.insert(spi);
        }
        Ok(())
    }
}
