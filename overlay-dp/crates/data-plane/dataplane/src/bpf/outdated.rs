//! Recognises a running data path that is too old to be taken over.
//!
//! The pinned maps can't tell: they outlive upgrades and rollbacks, so a host may have those of any
//! release since its boot. The program on the punt link can. Every agent replaces it at its start,
//! and it has a pinned link on every kernel.

use std::fs;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use aya::maps::MapInfo;
use aya::programs::loaded_programs;
use overlay_common::layout::names;

use super::LINKS;
use super::hooks::{Site, pinned};

/// A map that the punt link's program uses since release 0.8.0.
const WITNESS: &str = names::LAST_ERROR;

/// Checks that the data path below `pin_dir`, if there is one, can be taken over. Changes nothing.
///
/// # Errors
/// Fails if its programs are those of release 0.7.0 or earlier, or can't be read.
pub fn check_takeover(pin_dir: &Path) -> Result<()> {
    let is_outdated = is_outdated(pin_dir)
        .with_context(|| format!("can't read the programs in {}", pin_dir.display()))?;
    ensure!(
        !is_outdated,
        "this host runs the data path of release 0.7.0 or earlier, which this agent can't take over: \
         upgrade to 0.8.0 first, or stop the agents of all hosts and reboot these, which keeps their stored state"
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
    let program = loaded_programs()
        .flatten()
        .find(|program| program.id() == id);
    let program = program.with_context(|| format!("the program {id} is not listed"))?;
    for map in program.map_ids()?.unwrap_or_default() {
        if MapInfo::from_id(map)?.name_as_str() == Some(WITNESS) {
            return Ok(false);
        }
    }
    Ok(true)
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
