//! The BPF object, and what the kernel keeps of it between agents.
//!
//! Parsing and verifying the programs takes most of a second. So they are pinned, with the maps that
//! only they share, in a directory whose name is a hash of all that they depend on: the object, its
//! settings, and the ids of the layout's maps. An agent that finds it needs neither step.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use aya::maps::{Map, MapData, MapInfo};
use aya::{Ebpf, EbpfLoader};
use overlay_common::layout::names;
use overlay_core::datapath::MAPS;

use super::{Bpf, adapt, conntrack, sizes};

/// Built by `cargo xtask build-ebpf`.
pub(super) static OBJECT: &[u8] =
    aya::include_bytes_aligned!("../../../../../../overlay-ebpf/overlay-ebpf.o");

/// The subdirectory with the hashed directory, beside that of the layout's maps.
const PROGRAMS: &str = "programs";
/// The hashed directory's name until it is complete.
const INCOMPLETE: &str = "new";

/// What is fixed when the programs are loaded.
#[derive(Hash)]
pub(super) struct Settings {
    pub log_level: u8,
    pub single_udp: u8,
    pub crypt_far: u32,
    pub redispatch: u8,
    pub keeps_tunnel_gso: u8,
    pub has_small_maps: bool,
    pub conntrack_capacity: u32,
}

/// The object with its settings. All its maps exist and are pinned.
pub(super) struct Object {
    settings: Settings,
    /// The directory of the layout's maps.
    shared: PathBuf,
    /// The hashed directory.
    dir: PathBuf,
    /// `None` while everything that was needed was pinned.
    parsed: Option<Ebpf>,
}

impl Object {
    /// Creates the maps that are missing. `shared` is the directory of the layout's maps.
    pub fn open(shared: PathBuf, settings: Settings) -> Result<Object> {
        let mut object = Object {
            dir: hashed_dir(&shared, &settings)?,
            settings,
            shared,
            parsed: None,
        };
        if !object.dir.exists() {
            object.create()?;
        }
        Ok(object)
    }

    /// See [`names::KEEPS_TUNNEL_GSO`].
    pub fn keeps_tunnel_gso(&self) -> bool {
        self.settings.keeps_tunnel_gso != 0
    }

    /// Opens a map.
    pub fn map(&self, name: &str) -> Result<Map> {
        let shared = Some(self.shared.join(name)).filter(|pin| pin.exists());
        let pin = shared.unwrap_or_else(|| self.dir.join(MAPS).join(name));
        let map = MapData::from_pin(&pin);
        let map = map.with_context(|| format!("can't open {}", pin.display()))?;
        Ok(Map::from_map_data(map)?)
    }

    /// Where a program is pinned once it is loaded.
    pub fn program_pin(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// The parsed object, whose programs use the pinned maps.
    pub fn parsed(&mut self) -> Result<&mut Ebpf> {
        let parsed = match self.parsed.take() {
            Some(parsed) => parsed,
            None => {
                // The loader would replace a missing map with one that the agent doesn't write.
                ensure!(
                    hashed_dir(&self.shared, &self.settings)? == self.dir,
                    "somebody has changed the pins in {}: restart the agent",
                    self.shared.display()
                );
                self.parse(&pins(&self.dir.join(MAPS))?)?
            }
        };
        Ok(self.parsed.insert(parsed))
    }

    /// Replaces the directory of other programs. Those that are attached keep running.
    fn create(&mut self) -> Result<()> {
        let parsed = self.parse(&BTreeMap::new())?;
        let incomplete = self.dir.with_file_name(INCOMPLETE);
        Bpf::unpin_all(&self.shared.with_file_name(PROGRAMS))?;
        fs::create_dir_all(incomplete.join(MAPS))?;
        for (name, map) in parsed.maps() {
            // Sections such as `.rodata` are constant, so each program can have its own.
            if !name.starts_with('.') && !self.shared.join(name).exists() {
                map.pin(incomplete.join(MAPS).join(name))?;
            }
        }
        self.dir = hashed_dir(&self.shared, &self.settings)?;
        fs::rename(incomplete, &self.dir)?;
        self.parsed = Some(parsed);
        Ok(())
    }

    /// `private` has the pins of the programs' own maps. Without, these are created.
    fn parse(&self, private: &BTreeMap<OsString, PathBuf>) -> Result<Ebpf> {
        let (settings, shared) = (&self.settings, pins(&self.shared)?);
        let mut loader = EbpfLoader::new();
        conntrack::configure(&mut loader, &settings.conntrack_capacity);
        for (name, entries) in sizes::here(settings.has_small_maps) {
            loader.map_max_entries(name, entries);
        }
        // A pinned map keeps its size, and the loader refuses it unless it expects that one.
        for (name, pin) in &shared {
            if let Ok(map) = MapInfo::from_pin(pin) {
                loader.map_max_entries(name.to_str().unwrap_or_default(), map.max_entries());
            }
        }
        for (name, pin) in private {
            loader.map_pin_path(name.to_str().unwrap_or_default(), pin.as_path());
        }
        let parsed = loader
            .default_map_pin_directory(&self.shared)
            .override_global("AYA_LOG_LEVEL", &settings.log_level, true)
            .override_global(names::SINGLE_UDP, &settings.single_udp, true)
            .override_global(names::CRYPT_FAR, &settings.crypt_far, true)
            .override_global(names::REDISPATCH, &settings.redispatch, true)
            .override_global(names::KEEPS_TUNNEL_GSO, &settings.keeps_tunnel_gso, true)
            .load(&adapt::for_this_kernel(OBJECT)?)
            .context("the kernel rejected the eBPF programs")?;
        // Parsing and relocating the object has left much free memory behind.
        overlay_host::memory::give_back();
        Ok(parsed)
    }
}

/// Pinned programs keep their maps alive, so no other map can get one of these ids.
fn hashed_dir(shared: &Path, settings: &Settings) -> Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    (OBJECT, settings).hash(&mut hasher);
    for (name, pin) in pins(shared)? {
        (name, MapInfo::from_pin(pin).ok().map(|map| map.id())).hash(&mut hasher);
    }
    let name = format!("{:016x}", hasher.finish());
    Ok(shared.with_file_name(PROGRAMS).join(name))
}

/// The pins in a directory, by name.
fn pins(dir: &Path) -> Result<BTreeMap<OsString, PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("can't read {}", dir.display()))?;
    let pin = |entry: fs::DirEntry| (entry.file_name(), entry.path());
    Ok(entries.map(|it| it.map(pin)).collect::<Result<_, _>>()?)
}
