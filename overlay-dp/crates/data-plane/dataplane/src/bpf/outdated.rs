//! Recognises a running data path that is too old to be taken over.
//!
//! The pinned maps can't tell: they outlive upgrades and rollbacks, so a host may have those of any
//! release since its boot. The programs on the punt link can, because every agent replaces them at its
//! start. Only the one on the far end has a pinned link on every kernel, so the other one is found through it.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use aya::maps::MapInfo;
use aya::programs::{ProgramInfo, loaded_programs};
use overlay_common::layout::names;

use super::LINKS;
use super::hooks::{Site, pinned};

/// A map that the far end's program uses since release 0.8.0.
const FAR_WITNESS: &str = names::LAST_ERROR;
/// A map that the near end's program uses since release 0.9.0.
const NEAR_WITNESS: &str = names::OUTAGES;
/// The map with the constants, which only the programs share that were loaded together.
const CONSTANTS: &str = ".rodata";

/// Checks that the data path below `pin_dir`, if there is one, can be taken over. Changes nothing.
///
/// # Errors
/// Fails if its programs are those of release 0.8.0 or earlier, or can't be read.
pub fn check_takeover(pin_dir: &Path) -> Result<()> {
    let is_outdated = is_outdated(pin_dir)
        .with_context(|| format!("can't read the programs in {}", pin_dir.display()))?;
    ensure!(
        !is_outdated,
        "this host runs the data path of release 0.8.0 or earlier, which this agent can't take over: \
         upgrade to 0.9.0 first, or stop the agents of all hosts and reboot these, which keeps their stored state"
    );
    Ok(())
}

fn is_outdated(pin_dir: &Path) -> Result<bool> {
    let link = punt_link(pin_dir)?.map(|pin| pinned(&pin)).transpose()?;
    let Some(link) = link.flatten() else {
        return Ok(false);
    };
    let id = link.info()?.program_id();
    // Other programs may be unloaded while they are listed.
    let programs = Vec::from_iter(loaded_programs().flatten());
    let far = programs.iter().find(|program| program.id() == id);
    let far = maps_of(far.with_context(|| format!("the program {id} is not listed"))?)?;
    let mut near_ends = programs
        .iter()
        .filter(|program| program.name_as_str() == Some(names::AGENT_TC))
        .filter_map(|program| maps_of(program).ok());
    let near = near_ends.find(|near| near.get(CONSTANTS) == far.get(CONSTANTS));
    Ok(!far.contains_key(FAR_WITNESS) || near.is_some_and(|near| !near.contains_key(NEAR_WITNESS)))
}

/// The ids of a program's maps, by their names.
fn maps_of(program: &ProgramInfo) -> Result<BTreeMap<String, u32>> {
    let named = |id| {
        let map = MapInfo::from_id(id)?;
        Ok((map.name_as_str().unwrap_or_default().to_owned(), id))
    };
    let ids = program.map_ids()?.unwrap_or_default();
    ids.into_iter().map(named).collect()
}

/// The pin of the link on the punt link's far end, in any layout. If that interface was created again, the
/// pins of its predecessors are still there, with lower ifindexes.
fn punt_link(pin_dir: &Path) -> Result<Option<PathBuf>> {
    let mut pins = Vec::new();
    for layout in entries(pin_dir)? {
        pins.extend(entries(&layout.join(LINKS))?);
    }
    let with_ifindex = |pin: PathBuf| Some((Site::PuntFar.ifindex_of(&pin)?, pin));
    let newest = pins.into_iter().filter_map(with_ifindex).max();
    Ok(newest.map(|(_, pin)| pin))
}

/// The paths in a directory, which need not exist.
fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}
