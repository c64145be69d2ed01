//! Reads the programs' counters, and keeps them when a release adds drop reasons.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use aya::maps::{Map, MapData, MapError, MapInfo, PerCpuArray, PerCpuValues};
use overlay_common::counters::{DropReason, Stat};
use overlay_common::layout::names;
use overlay_common::source_line::SourceLine;

use super::Bpf;

type Counters = PerCpuArray<MapData, u64>;

impl Bpf {
    /// The drop counters, summed over all CPUs.
    pub fn drops(&self) -> Result<Vec<(DropReason, u64)>> {
        DropReason::ALL
            .iter()
            .map(|r| Ok((*r, total(&self.maps.drops, *r as u32)?)))
            .collect()
    }

    /// Where the programs' last internal error arose, if they had one.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn last_error(&self) -> Result<Option<SourceLine>> {
        Ok(SourceLine::from_word(self.maps.last_error.get(&0, 0)?))
    }

    /// The event counters, summed over all CPUs.
    pub fn stats(&self) -> Result<Vec<(Stat, u64)>> {
        Stat::ALL
            .iter()
            .map(|s| Ok((*s, total(&self.maps.stats, *s as u32)?)))
            .collect()
    }
}

/// Unpins the drop counters if they lack reasons, so that the loader creates a longer array.
/// Returns their values. An earlier release can use the longer one, too.
pub(super) fn unpin_short_drops(maps_dir: &Path) -> Result<Vec<PerCpuValues<u64>>> {
    let pin = maps_dir.join(names::DROPS);
    let is_short = |map: MapInfo| (map.max_entries() as usize) < DropReason::COUNT;
    if !MapInfo::from_pin(&pin).is_ok_and(is_short) {
        return Ok(Vec::new());
    }
    let old: Counters = Map::PerCpuArray(MapData::from_pin(&pin)?).try_into()?;
    let values = old.iter().collect::<Result<_, _>>()?;
    fs::remove_file(&pin).with_context(|| format!("can't remove {}", pin.display()))?;
    Ok(values)
}

fn total(array: &Counters, index: u32) -> Result<u64, MapError> {
    Ok(array.get(&index, 0)?.iter().sum())
}
