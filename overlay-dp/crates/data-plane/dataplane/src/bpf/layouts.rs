//! Takes over from an agent of another version whose maps have another layout.
//!
//! This agent can't write the maps of the old programs. So these continue to run with their maps
//! unchanged, while the new maps are filled with the current state of the cluster. Then each new
//! program replaces the old one behind the same link, without a gap, and the old maps are removed.
//! Maps that the programs write themselves are shared by both versions, because nothing else has
//! that state.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use aya::maps::{MapData, MapInfo};
use overlay_common::conntrack::{Entry, FragmentKey, Key, Kind};
use overlay_common::layout::names;
use overlay_core::datapath::{HookKind, LAYOUT_VERSION, MAPS};

use super::hooks::Site;
use super::{Bpf, LINKS};

/// Maps that the programs write, with the sizes of their keys and values. Versions share them by
/// name, so a map whose layout changes needs a new name.
const NOTES: [(&str, usize, usize); 8] = [
    (names::CT_TCP, size_of::<Key>(), size_of::<Entry>()),
    (names::CT_ANSWERED, size_of::<Key>(), size_of::<Entry>()),
    (names::CT_TRANSIENT, size_of::<Key>(), size_of::<Entry>()),
    (names::CT_DIRECT, size_of::<u32>(), size_of::<u32>()),
    (names::CT_SWEEP, 0, size_of::<(Key, u32)>()),
    (names::CT_COUNT, size_of::<u32>(), size_of::<i64>()),
    (
        names::CT_QUOTAS,
        size_of::<u32>(),
        size_of::<[i64; Kind::QUOTAS]>(),
    ),
    (
        names::CT_FRAGMENTS,
        size_of::<FragmentKey>(),
        size_of::<[u8; 4]>(),
    ),
];

/// A hook where a program of another layout still runs.
pub(super) struct Late {
    pub site: Site,
    pub kind: HookKind,
    pub interface: String,
    pub ifindex: u32,
}

/// The directories with pins of other layouts.
///
/// # Errors
/// Fails if `root` can't be read.
pub(super) fn others(root: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(root).with_context(|| format!("no {}", root.display()))?;
    let mut others = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name() != LAYOUT_VERSION {
            others.push(entry.path());
        }
    }
    Ok(others)
}

/// Pins the maps that the programs of another layout write for this layout as well, so that both
/// use them.
///
/// # Errors
/// Fails if a map can't be pinned.
pub(super) fn share_notes(others: &[PathBuf], maps: &Path) -> Result<()> {
    for (name, key_size, value_size) in NOTES {
        let ours = maps.join(name);
        if ours.exists() {
            continue;
        }
        let fits = |theirs: &PathBuf| {
            MapInfo::from_pin(theirs).is_ok_and(|map| {
                (map.key_size() as usize, map.value_size() as usize) == (key_size, value_size)
            })
        };
        let theirs = others.iter().map(|other| other.join(MAPS).join(name));
        if let Some(theirs) = theirs.into_iter().find(fits) {
            MapData::from_pin(&theirs)?
                .pin(&ours)
                .with_context(|| format!("can't pin {}", ours.display()))?;
        }
    }
    Ok(())
}

/// The pins in the directories `others` for the link that has `pin` in the current layout.
pub(super) fn other_pins<'a>(
    others: &'a [PathBuf],
    pin: &Path,
) -> impl Iterator<Item = PathBuf> + use<'a> {
    let name = pin.file_name().map(PathBuf::from).unwrap_or_default();
    let pins = others.iter().map(move |it| it.join(LINKS).join(&name));
    pins.filter(|pin| pin.exists())
}

impl Bpf {
    /// Whether an agent with another layout has left pins, which [`Bpf::swap`] removes.
    pub fn has_other_layouts(&self) -> bool {
        !self.others.is_empty()
    }

    /// Whether programs of another layout still handle traffic.
    pub fn has_late_hooks(&self) -> bool {
        !self.late.is_empty()
    }

    /// Replaces the programs of other layouts with the current ones, and removes the pins of these
    /// layouts. If a program can't be replaced, this is only logged.
    ///
    /// # Errors
    /// Fails if a pin can't be removed.
    pub fn swap(&mut self) -> Result<()> {
        self.has_taken_over |= self.has_late_hooks();
        for late in std::mem::take(&mut self.late) {
            let interface = &late.interface;
            if let Err(error) = self.attach_now(late.site, late.kind, interface, late.ifindex) {
                tracing::error!(%interface, "can't replace another version's program: {error:#}");
            }
        }
        for other in std::mem::take(&mut self.others) {
            Bpf::unpin_all(&other)?;
        }
        Ok(())
    }

    /// Moves the link's pin from another layout's directory, if there is one. The link keeps its
    /// program.
    pub(super) fn adopt(&self, pin: &Path) -> Result<()> {
        if pin.exists() {
            return Ok(());
        }
        match other_pins(&self.others, pin).next() {
            Some(old) => fs::rename(&old, pin)
                .with_context(|| format!("can't make {} {}", old.display(), pin.display())),
            None => Ok(()),
        }
    }
}
