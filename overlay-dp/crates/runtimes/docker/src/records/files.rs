//! The records on disk: a snapshot, and a journal of the changes since.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use overlay_storage::{Journal, JsonFile};
use serde::{Deserialize, Serialize};

use super::{DockerEndpoint, FILE, HeldAddress, Records, TrackedMap};

const JOURNAL: &str = "docker.journal";
/// A new snapshot is due when the journal has this many more changes than twice the endpoints.
const SPARE_CHANGES: usize = 256;

/// An entry of the journal. `None` removes a record.
#[derive(Serialize, Deserialize)]
enum Change {
    /// The first entry: the [`Records::snapshot_id`] to which the others apply.
    Snapshot(u64),
    Endpoint(String, Option<DockerEndpoint>),
    Held(String, u32, Option<HeldAddress>),
    Count(u64),
    /// See [`Records::rest`].
    Rest(Box<Records>),
}

/// Both files.
pub struct Files {
    /// Their contents.
    saved: Records,
    snapshot: JsonFile<Records>,
    journal_path: PathBuf,
    /// `None` if the next change has to write a snapshot.
    journal: Option<Journal<Change>>,
}

impl Files {
    /// Reads the files in `dir`, if `resume` is set. Writes nothing.
    pub fn open(dir: &Path, resume: bool) -> Result<Files> {
        let (snapshot, journal_path) = (JsonFile::new(dir, FILE)?, dir.join(JOURNAL));
        let mut saved: Records = if resume {
            snapshot.load()?
        } else {
            Records::default()
        };
        if let Some(id) = saved.snapshot_id {
            let journal = Journal::read(&journal_path).with_context(|| {
                format!(
                    "can't read {}: restore it, or run 'overlay-dp detach --force' to start over",
                    journal_path.display()
                )
            })?;
            let (changes, _) = journal.unwrap_or_default();
            if matches!(changes.first(), Some(Change::Snapshot(base)) if *base == id) {
                changes.into_iter().for_each(|change| saved.apply(change));
            }
        }
        Ok(Files {
            saved,
            snapshot,
            journal_path,
            journal: None,
        })
    }

    /// An indexed copy of the saved records.
    pub fn records(&self) -> Records {
        let mut records = self.saved.clone();
        records.take_changes(&Records::default());
        records
    }

    /// Saves what has changed in that copy. After a failure, the caller must take a new copy.
    pub fn save(&mut self, records: &mut Records) -> Result<()> {
        let changes = records.take_changes(&self.saved);
        if changes.is_empty() {
            return Ok(());
        }
        let limit = 2 * records.endpoints.len() + SPARE_CHANGES;
        match self
            .journal
            .as_mut()
            .filter(|journal| journal.changes() < limit)
        {
            Some(journal) => journal
                .append(&changes)
                .with_context(|| format!("can't write {}", self.journal_path.display()))?,
            None => self.write_snapshot(records)?,
        }
        changes
            .into_iter()
            .for_each(|change| self.saved.apply(change));
        Ok(())
    }

    fn write_snapshot(&mut self, records: &mut Records) -> Result<()> {
        self.journal = None;
        let id = rand::random();
        records.snapshot_id = Some(id);
        self.snapshot.save(records)?;
        // The records are saved, so a failure only makes the next change write another snapshot.
        self.journal = Journal::create(&self.journal_path, &[Change::Snapshot(id)]).ok();
        Ok(())
    }
}

impl Records {
    /// Returns the changes since these records were equal to `before`, and updates the index.
    fn take_changes(&mut self, before: &Records) -> Vec<Change> {
        let mut changes = Vec::new();
        for (id, endpoint) in self.endpoints.take_changes(&before.endpoints) {
            for ip in before.endpoints.get(&id).iter().flat_map(|old| &old.ips) {
                self.by_ip.remove(&(*ip, id.clone()));
            }
            let ips = endpoint.iter().flat_map(|new| &new.ips);
            self.by_ip.extend(ips.map(|ip| (*ip, id.clone())));
            changes.push(Change::Endpoint(id, endpoint));
        }
        for name in before.held.keys() {
            self.held.entry(name.clone()).or_default();
        }
        self.held.retain(|name, held| {
            let changed =
                held.take_changes(before.held.get(name).unwrap_or(&TrackedMap::default()));
            let change = |(offset, address)| Change::Held(name.clone(), offset, address);
            changes.extend(changed.into_iter().map(change));
            !held.is_empty()
        });
        changes.extend((self.count != before.count).then_some(Change::Count(self.count)));
        let rest = self.rest();
        changes.extend((rest != before.rest()).then(|| Change::Rest(Box::new(rest))));
        changes
    }

    /// The part of the records that doesn't change with each container.
    fn rest(&self) -> Records {
        Records {
            socket: self.socket.clone(),
            installed_in: self.installed_in.clone(),
            only_manager_of: self.only_manager_of.clone(),
            swarm_settings: self.swarm_settings.clone(),
            changed_vips: self.changed_vips.clone(),
            is_unreached: self.is_unreached,
            pools: self.pools.clone(),
            networks: self.networks.clone(),
            declined: self.declined.clone(),
            has_policy_labels: self.has_policy_labels,
            // These are listed so that the compiler reports a new field.
            endpoints: Default::default(),
            held: Default::default(),
            count: 0,
            snapshot_id: None,
            by_ip: Default::default(),
        }
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Snapshot(_) => {}
            Change::Endpoint(id, endpoint) => self.endpoints.set(id, endpoint),
            Change::Held(name, offset, address) => {
                self.held.entry(name).or_default().set(offset, address);
                self.held.retain(|_, held| !held.is_empty());
            }
            Change::Count(count) => self.count = count,
            Change::Rest(rest) => {
                let old = std::mem::replace(self, *rest);
                (self.endpoints, self.held, self.count) = (old.endpoints, old.held, old.count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_core::model::MacAddr;

    use super::super::Store;
    use super::*;

    fn add(records: &mut Records, number: u32) -> Result<()> {
        let ip = std::net::Ipv4Addr::from(number);
        let endpoint = serde_json::json!({"network": "n", "ips": [ip], "mac": MacAddr([2; 6])});
        records
            .endpoints
            .insert(number.to_string(), serde_json::from_value(endpoint)?);
        records
            .held
            .entry("net".to_owned())
            .or_default()
            .insert(number, HeldAddress::default());
        records.count += 1;
        Ok(())
    }

    fn contents(store: &Store) -> Records {
        store.read(|records| Records {
            snapshot_id: None,
            ..records.clone()
        })
    }

    #[test]
    fn each_change_survives_a_crash_and_a_failed_one_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), false).unwrap();
        for step in 0..400_u32 {
            let (before, number) = (contents(&store), step % 5);
            let result = store.change(|records| {
                match step % 13 {
                    0 => drop(records.endpoints.remove(&number.to_string())),
                    1 => records.endpoints.retain(|id, _| id != "2"),
                    2 => drop(records.held.remove("net")),
                    3 => records.has_policy_labels ^= true,
                    4 => records
                        .endpoints
                        .get_mut("1")
                        .context("absent")?
                        .ips
                        .clear(),
                    _ => add(records, number)?,
                }
                anyhow::ensure!(step % 7 != 0);
                Ok(())
            });
            assert!(result.is_ok() || contents(&store) == before);
            assert_eq!(
                contents(&store),
                contents(&Store::open(dir.path(), true).unwrap())
            );
        }
        let (changes, _) = Journal::<Change>::read(&dir.path().join(JOURNAL))
            .unwrap()
            .unwrap();
        assert!(changes.len() < SPARE_CHANGES + 15);
    }

    #[test]
    fn a_journal_only_applies_to_its_own_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let file = JsonFile::<Records>::new(dir.path(), FILE).unwrap();
        let store = Store::open(dir.path(), false).unwrap();
        for number in 0..3 {
            store.change(|records| add(records, number)).unwrap();
        }
        assert_eq!(file.load().unwrap().endpoints.len(), 1);
        assert_eq!(
            contents(&Store::open(dir.path(), true).unwrap())
                .endpoints
                .len(),
            3
        );
        // A crash between writing a snapshot and its journal leaves the earlier journal.
        for snapshot_id in [None, Some(1)] {
            file.save(&Records {
                snapshot_id,
                ..Records::default()
            })
            .unwrap();
            assert_eq!(
                contents(&Store::open(dir.path(), true).unwrap()),
                Records::default()
            );
        }
    }
}
