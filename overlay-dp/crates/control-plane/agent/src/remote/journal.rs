//! The files with other hosts' endpoints, one for each host, so that neither a change nor a
//! compaction costs more in a larger cluster.
//!
//! They only have to last as long as the BPF maps, which is until the next boot. So they are below
//! `/run`, and are never synced. A file may lack endpoints, but never has one that the agent has
//! seen go: after an error it is removed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use overlay_cluster::{Announcements, Event};
use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;
use serde::{Deserialize, Serialize};

/// The file with the incarnation of the agent that keeps the others up to date.
const OWNER: &str = "incarnation";
/// A file is compacted after as many changes as it had entries, plus this many.
const SPARE: usize = 64;

type Lines = overlay_storage::Journal<Change>;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Change {
    Up(Endpoint),
    Down(Vni, String),
    Groups(Vni, BTreeSet<Group>),
}

/// The directory of the files.
pub struct Journal {
    dir: PathBuf,
    /// How many changes may be appended to each file before it is compacted.
    room: HashMap<HostId, usize>,
    /// The hosts whose files could not be written, and why.
    failed: BTreeMap<HostId, io::Error>,
}

impl Journal {
    /// Opens the directory for the agent with incarnation `current`. It is emptied unless the
    /// `previous` agent has written it, because it is outdated otherwise.
    ///
    /// # Errors
    /// Returns an error if the directory can't be written.
    pub fn open(dir: PathBuf, previous: Option<u64>, current: u64) -> Result<Journal> {
        let owner = dir.join(OWNER);
        let written_by = fs::read_to_string(&owner).ok();
        let is_current = previous.is_some_and(|it| written_by == Some(it.to_string()));
        let open = || {
            if !is_current && dir.exists() {
                fs::remove_dir_all(&dir)?;
            }
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            replace(&owner, current.to_string().as_bytes())
        };
        open().with_context(|| format!("can't write {}", dir.display()))?;
        Ok(Journal {
            dir,
            room: HashMap::new(),
            failed: BTreeMap::new(),
        })
    }

    /// Reads all files. One that is damaged counts as empty.
    pub fn read(&self) -> BTreeMap<HostId, Announcements> {
        let files = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let hosts = files.filter_map(|file| file.file_name().to_str()?.parse().ok());
        let read = |host: HostId| {
            let path = self.path(host);
            let changes = Lines::read(&path).unwrap_or_else(|error| {
                tracing::warn!(%error, "ignoring {}", path.display());
                None
            });
            (host, replay(changes.unwrap_or_default().0))
        };
        hosts.map(HostId).map(read).collect()
    }

    /// Records an event. `announced` returns all that a host has, including this event.
    pub fn add(&mut self, event: &Event, announced: impl FnOnce(HostId) -> Announcements) {
        if let Event::MemberLeft(host) = event {
            return self.remove(*host);
        }
        let Some((host, change)) = change_of(event) else {
            return;
        };
        let path = self.path(host);
        if let Some(room @ 1..) = self.room.get_mut(&host)
            && append(&path, &change).is_ok()
        {
            *room -= 1;
            return;
        }
        self.rewrite(host, announced(host));
    }

    /// Replaces a host's file.
    pub fn rewrite(&mut self, host: HostId, Announcements { endpoints, groups }: Announcements) {
        let groups = groups.into_iter().map(|(vni, it)| Change::Groups(vni, it));
        let changes: Vec<Change> = endpoints
            .into_iter()
            .map(Change::Up)
            .chain(groups)
            .collect();
        match Lines::text(&changes).and_then(|text| replace(&self.path(host), &text)) {
            Ok(()) => {
                self.room.insert(host, changes.len() + SPARE);
                self.failed.remove(&host);
            }
            Err(error) => {
                let is_first = self.failed.is_empty();
                self.remove(host);
                self.failed.insert(host, error);
                if let Some(problem) = self.problem().filter(|_| is_first) {
                    tracing::error!("{problem}");
                }
            }
        }
    }

    /// Removes a host's file.
    pub fn remove(&mut self, host: HostId) {
        self.room.remove(&host);
        self.failed.remove(&host);
        let path = self.path(host);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::error!(%error, "can't remove {}", path.display());
        }
    }

    /// The hosts whose files could not be written.
    pub fn failed_hosts(&self) -> Vec<HostId> {
        self.failed.keys().copied().collect()
    }

    /// Why there are such hosts, and what follows from it.
    pub fn problem(&self) -> Option<String> {
        let error = self.failed.values().next()?;
        Some(format!(
            "can't write {} ({error}), so the next agent may not know the names of other hosts' \
             containers: make room there",
            self.dir.display()
        ))
    }

    fn path(&self, host: HostId) -> PathBuf {
        self.dir.join(host.0.to_string())
    }
}

/// The host whose file an event changes.
pub fn host_of(event: &Event) -> Option<HostId> {
    change_of(event).map(|(host, _)| host)
}

fn change_of(event: &Event) -> Option<(HostId, Change)> {
    Some(match event {
        Event::EndpointUp { host, endpoint } | Event::EndpointChanged { host, endpoint } => {
            (*host, Change::Up(endpoint.clone()))
        }
        Event::EndpointDown { host, endpoint } => {
            (*host, Change::Down(endpoint.vni, endpoint.name.clone()))
        }
        Event::Groups { host, vni, groups } => (*host, Change::Groups(*vni, groups.clone())),
        _ => return None,
    })
}

fn replay(changes: Vec<Change>) -> Announcements {
    let (mut endpoints, mut groups) = (BTreeMap::new(), BTreeMap::new());
    for change in changes {
        match change {
            Change::Up(it) => drop(endpoints.insert((it.vni, it.name.clone()), it)),
            Change::Down(vni, name) => drop(endpoints.remove(&(vni, name))),
            Change::Groups(vni, all) => drop(groups.insert(vni, all)),
        }
    }
    groups.retain(|_, all| !all.is_empty());
    Announcements {
        endpoints: endpoints.into_values().collect(),
        groups,
    }
}

fn append(path: &Path, change: &Change) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    file.write_all(&Lines::line(change)?)
}

/// Like [`overlay_storage::replace_file`], but without waiting for a disk.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_file_name("new");
    let written = fs::write(&new, content).and_then(|()| fs::rename(&new, path));
    written.inspect_err(|_| drop(fs::remove_file(&new)))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::local;
    use crate::samples;

    const HOST: HostId = HostId(u64::MAX);

    /// A journal, and what it should have.
    struct Rig {
        dir: TempDir,
        journal: Journal,
        known: Announcements,
    }

    impl Rig {
        fn new() -> Rig {
            let dir = tempfile::tempdir().unwrap();
            let journal = Journal::open(dir.path().join("j"), None, 1).unwrap();
            let known = Announcements::default();
            Rig {
                dir,
                journal,
                known,
            }
        }

        fn toggle(&mut self, number: u8) {
            let (host, endpoint) = (HOST, local::tests::port(number, 1).endpoint);
            let all = &mut self.known.endpoints;
            let event = match all.binary_search_by_key(&&endpoint.name, |it| &it.name) {
                Ok(at) => {
                    all.remove(at);
                    Event::EndpointDown { host, endpoint }
                }
                Err(at) => {
                    all.insert(at, endpoint.clone());
                    Event::EndpointUp { host, endpoint }
                }
            };
            self.journal.add(&event, |_| self.known.clone());
        }

        fn reopen(&mut self, previous: Option<u64>, current: u64) -> Option<Announcements> {
            self.journal = Journal::open(self.dir.path().join("j"), previous, current).unwrap();
            self.journal.read().remove(&HOST)
        }
    }

    #[test]
    fn the_file_follows_each_change_and_stays_short() {
        let mut rig = Rig::new();
        for step in 0..500_u32 {
            rig.toggle((step * step % 7) as u8);
            assert_eq!(rig.journal.read()[&HOST], rig.known, "{step}");
            let text = fs::read_to_string(rig.journal.path(HOST)).unwrap();
            assert!(text.lines().count() <= 1 + 2 * 4 + SPARE, "{step}");
        }
        rig.journal
            .add(&Event::MemberLeft(HOST), |_| unreachable!());
        assert_eq!(rig.journal.read(), BTreeMap::new());
    }

    #[test]
    fn only_the_direct_predecessor_is_believed() {
        // Another agent has run in between, or the maps are gone.
        for previous in [Some(3), None] {
            let mut rig = Rig::new();
            rig.toggle(1);
            assert_eq!(rig.reopen(Some(1), 2), Some(rig.known.clone()));
            assert_eq!(rig.reopen(previous, 4), None);
        }
    }

    #[test]
    fn a_file_that_cannot_be_written_keeps_no_outdated_endpoint() {
        let mut rig = Rig::new();
        rig.toggle(1);
        rig.toggle(2);
        let obstacle = rig.journal.dir.join("new");
        fs::create_dir(&obstacle).unwrap();
        rig.journal.room.clear();
        rig.toggle(1);
        assert_eq!(rig.journal.read(), BTreeMap::new());
        assert_eq!(rig.journal.failed_hosts(), [HOST]);
        fs::remove_dir(&obstacle).unwrap();
        rig.toggle(3);
        assert_eq!(rig.journal.read()[&HOST], rig.known);
        assert_eq!(rig.journal.problem(), None);
    }

    #[test]
    fn a_damaged_file_counts_as_empty() {
        let mut rig = Rig::new();
        rig.toggle(1);
        fs::write(rig.journal.path(HOST), "\0\0").unwrap();
        assert_eq!(rig.reopen(Some(1), 2), Some(Announcements::default()));
    }

    #[test]
    fn what_release_0_4_0_wrote_is_read() {
        let copy = samples::copy("16816d0b/endpoints");
        let journal = Journal::open(copy.path().into(), Some(1_798_546_201_896_383), 1).unwrap();
        let worker = &journal.read()[&HostId(0xa44a_010d_70b6_f75b)];
        let names: Vec<_> = worker.endpoints.iter().map(|it| &it.name[..]).collect();
        assert_eq!(names, ["h2.gw", "web.2", "h2.gw"]);
    }

    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        let copy = samples::copy("7095364b/endpoints");
        let journal = Journal::open(copy.path().into(), Some(1_798_636_877_104_919), 1).unwrap();
        let endpoints = &journal.read()[&HostId(0x9f1b_ee10_38ee_98b9)].endpoints;
        let task = endpoints
            .iter()
            .find(|it| it.is_task_of("updating"))
            .unwrap();
        assert_eq!(endpoints.len(), 6);
        assert_eq!(
            (task.assigned, task.unready),
            (Some(1_798_636_916_845), false)
        );
    }

    #[test]
    fn what_release_0_9_0_wrote_is_read() {
        let copy = samples::copy("761af549/endpoints");
        let journal = Journal::open(copy.path().into(), Some(1_799_549_185_849_553), 1).unwrap();
        let endpoints = &journal.read()[&HostId(0xe94f_c1db_ef58_a471)].endpoints;
        let task = endpoints
            .iter()
            .find(|endpoint| endpoint.is_task_of("shop_web"));
        assert!(task.unwrap().stack.is("shop"));
    }

    #[test]
    fn what_release_0_8_0_wrote_is_read() {
        let copy = samples::copy("32db2f02/endpoints");
        let journal = Journal::open(copy.path().into(), Some(1_799_057_701_453_183), 1).unwrap();
        let endpoints = &journal.read()[&HostId(9_158_013_856_653_690_491)].endpoints;
        let task = endpoints.iter().find(|it| it.is_task_of("shop_web"));
        let spec = task.unwrap().task_spec.as_ref().unwrap();
        assert_eq!(endpoints.len(), 3);
        assert_eq!(spec.aliases, ["www", "web"]);
        assert_eq!(spec.hostname.as_deref(), Some("front"));
        assert_eq!(spec.first_vip, Some([10, 0, 1, 2].into()));
        let ports = spec.ports.iter().map(|it| (it.host_port, it.port));
        assert_eq!(Vec::from_iter(ports), [(8080, 80)]);
    }
}
