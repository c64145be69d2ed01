//! The file that holds the [`LocalState`]. Everything here blocks the thread.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use overlay_dataplane::tables::StaticEntry;
use overlay_storage::{Journal, JsonFile};
use serde::{Deserialize, Serialize};

use super::{Change, ContainerPort, LocalState};

/// The contents of `agent.json`, which is only read if there is no journal yet.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Whole {
    pub ports: Vec<ContainerPort>,
    pub statics: Vec<StaticEntry>,
    pub uplink: Option<String>,
}

/// The journal's name in a state directory.
pub(super) const JOURNAL: &str = "agent.journal";
/// The file that it replaced.
pub(super) const WHOLE: &str = "agent.json";
/// The journal is compacted once it has more than this many times as many changes as there are
/// ports and static entries, plus [`SPARE`].
pub(super) const SLACK: usize = 2;
/// See [`SLACK`].
pub(super) const SPARE: usize = 256;

/// The open journal.
pub(super) struct JournalFile {
    /// The state with all changes, including those that could not be written.
    pub state: LocalState,
    pub journal: Journal<Change>,
    path: PathBuf,
    /// Whether the file lacks changes.
    pub is_behind: bool,
}

impl JournalFile {
    /// Opens the journal in `dir`, or creates it. Removes what the last agent was writing when it
    /// died.
    pub fn open(dir: &Path) -> Result<JournalFile> {
        fs::create_dir_all(dir).with_context(|| format!("can't make {}", dir.display()))?;
        remove_unfinished(dir).with_context(|| format!("can't clean up {}", dir.display()))?;
        let path = dir.join(JOURNAL);
        let (state, journal) = match read(&path)? {
            Some((changes, len)) => {
                let journal = Journal::resume(&path, changes.len(), len);
                (LocalState::from_iter(changes), journal)
            }
            None => {
                let state = LocalState::from_whole(dir)?;
                let journal = Journal::create(&path, &state.changes());
                (state, journal)
            }
        };
        let journal = journal.with_context(|| unwritten(&path))?;
        match fs::remove_file(dir.join(WHOLE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(JournalFile {
                state,
                journal,
                path,
                is_behind: false,
            }),
        }
    }

    /// Writes all of the changes, or none. If that fails, the next call tries to catch up.
    pub fn write(&mut self, changes: &[Change]) -> Result<()> {
        for change in changes {
            self.state.apply(change.clone());
        }
        let items = self.state.ports().len() + self.state.statics().len();
        let is_long = self.journal.changes() + changes.len() > SLACK * items + SPARE;
        if self.is_behind || is_long {
            match self.rewrite() {
                Ok(()) => return Ok(()),
                // There may still be room for one more line.
                Err(error) => tracing::warn!("can't compact {}: {error}", self.path.display()),
            }
        }
        let written = self.journal.append(changes);
        self.is_behind |= written.is_err();
        written.with_context(|| unwritten(&self.path))
    }

    /// Replaces the file with the whole state.
    pub fn rewrite(&mut self) -> std::io::Result<()> {
        self.journal = Journal::create(&self.path, &self.state.changes())?;
        self.is_behind = false;
        Ok(())
    }
}

impl LocalState {
    /// Reads the state in `dir` without changing any file.
    ///
    /// # Errors
    /// Returns an error if there is a file that can't be read or parsed.
    pub fn load(dir: &Path) -> Result<LocalState> {
        match read(&dir.join(JOURNAL))? {
            Some((changes, _)) => Ok(LocalState::from_iter(changes)),
            None => LocalState::from_whole(dir),
        }
    }

    fn from_whole(dir: &Path) -> Result<LocalState> {
        let Whole {
            ports,
            statics,
            uplink,
        } = JsonFile::new(dir, WHOLE)?.load()?;
        let ports = ports.into_iter().map(|port| Change::Port(Box::new(port)));
        let statics = statics.into_iter().map(Change::Static);
        let uplink = uplink.into_iter().map(Change::Uplink);
        Ok(uplink.chain(ports).chain(statics).collect())
    }
}

/// Reads the journal, if there is one. Also returns its length in bytes.
fn read(path: &Path) -> Result<Option<(Vec<Change>, u64)>> {
    Journal::read(path).map_err(|error| {
        let what = match error.kind() {
            ErrorKind::InvalidData => format!(
                "{} is damaged: restore it, or run 'overlay-dp detach --force' to start over",
                path.display()
            ),
            _ => format!("can't read {}", path.display()),
        };
        anyhow::Error::new(error).context(what)
    })
}

fn unwritten(path: &Path) -> String {
    format!("can't write {}", path.display())
}

/// Removes files that were being written when an agent died. [`overlay_storage::replace_file`] gives
/// them this extension.
fn remove_unfinished(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.path().extension() == Some("new".as_ref()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Entry points for the fuzzer.
pub mod fuzzing {
    use overlay_core::model::{MacAddr, Vni};

    use super::{Change, Journal, StaticEntry};

    /// Parses a journal, as a crash or another program may have left it.
    pub fn journal(bytes: &[u8]) {
        let _ = Journal::<Change>::parse(bytes);
    }

    /// Valid journals, as seeds.
    pub fn journals() -> Vec<Vec<u8>> {
        let entry = StaticEntry {
            vni: Vni::MAX,
            mac: MacAddr([2, 0x42, 10, 0, 0, 200]),
            vtep: [192, 0, 2, 7].into(),
            ips: vec![[10, 0, 0, 200].into()],
        };
        let gone = Change::StaticGone(entry.vni, entry.mac);
        let changes = [
            Change::Uplink("eth0".to_owned()),
            Change::Static(entry),
            Change::PortGone("ovp-1".to_owned()),
            gone,
        ];
        Journal::text(&changes).into_iter().collect()
    }
}
