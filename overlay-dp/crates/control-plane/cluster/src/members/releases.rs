//! Keeps track of the versions that other hosts run, and of the hosts that block newer features.
//!
//! A manager must also know the release of a host that is down. So each host stores what it has
//! heard, and managers fetch each other's records. The records are not part of the cluster state,
//! because earlier releases could no longer read that, which would rule out a rollback.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::format::{self, Format};
use overlay_core::model::HostId;
use overlay_gossip::is_valid_release;
use overlay_gossip::swim::Id;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::Members;
use crate::error::Error;

pub mod file;

/// How many hosts an error message names at most.
const MAX_NAMED: usize = 8;

/// What a host has said in a greeting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRelease {
    host: HostId,
    /// The host's incarnation. It orders a host's records, which the release can't after a rollback.
    incarnation: u64,
    /// The number of the connection's format.
    format: u16,
    release: String,
}

impl HostRelease {
    /// The latest format that both the host and this version know.
    fn format(&self) -> Format {
        let known = Format::all().find(|format| format.number() <= self.format);
        known.unwrap_or(Format::FIRST)
    }
}

/// The latest format and release of each host, as last heard. Includes hosts that are down now.
#[derive(Default)]
pub struct Releases {
    table: Mutex<Table>,
    /// Signals that a record may have changed.
    changed: Notify,
}

#[derive(Default)]
struct Table {
    records: BTreeMap<HostId, HostRelease>,
    /// The hosts that have greeted this one since it started.
    greeted: BTreeSet<HostId>,
}

impl Table {
    fn of_greeted(&self, host: HostId) -> Option<&HostRelease> {
        self.records.get(self.greeted.get(&host)?)
    }
}

impl Releases {
    /// Records what a host has said in its greeting.
    pub fn record(&self, id: Id, format: Format, release: &str) {
        let record = HostRelease {
            host: id.host(),
            incarnation: id.life(),
            format: format.number(),
            release: release.to_owned(),
        };
        let mut table = self.table.lock();
        table.greeted.insert(record.host);
        table.records.insert(record.host, record);
        self.changed.notify_one();
    }

    /// Records the format in which a host has joined. Otherwise it would block all newer features until its
    /// first greeting, which replaces this record.
    pub fn record_join(&self, host: HostId, format: Format) {
        self.merge(vec![HostRelease {
            host,
            incarnation: 0,
            format: format.number(),
            release: format.release().to_owned(),
        }]);
    }

    /// The host's release. `None` if it hasn't been heard from since this host started.
    pub fn of(&self, host: HostId) -> Option<String> {
        Some(self.table.lock().of_greeted(host)?.release.clone())
    }

    /// The hosts with an earlier format, among those heard from since this host started.
    pub fn older_than(&self, format: Format) -> Vec<HostId> {
        let table = self.table.lock();
        let heard = table.greeted.iter().filter_map(|id| table.records.get(id));
        let older = heard.filter(|record| record.format() < format);
        older.map(|record| record.host).collect()
    }

    /// The latest format that a host knows. `None` if it hasn't been heard from since this host
    /// started.
    pub fn format_of(&self, host: HostId) -> Option<Format> {
        self.table.lock().of_greeted(host).map(HostRelease::format)
    }

    /// Adds the valid records that are newer than the known ones.
    fn merge(&self, records: Vec<HostRelease>) {
        let order = |record: &HostRelease| (record.incarnation, record.format);
        let mut table = self.table.lock();
        for record in records {
            let known = table.records.get(&record.host).map(order);
            if known < Some(order(&record)) && is_valid_release(&record.release) {
                table.records.insert(record.host, record);
                self.changed.notify_one();
            }
        }
    }
}

impl Members {
    /// The records of the current members, ordered by host.
    pub fn release_records(&self) -> Vec<HostRelease> {
        self.replica.state(|state| {
            let table = self.releases.table.lock();
            let known = state.hosts().filter_map(|host| table.records.get(&host.id));
            known.cloned().collect()
        })
    }

    /// Adds another manager's records, except for connected hosts, whose own greeting counts.
    pub fn merge_releases(&self, mut records: Vec<HostRelease>) {
        records.retain(|record| record.host != self.me && self.links.get(record.host).is_none());
        self.releases.merge(records);
    }

    /// On a manager, refuses a request or command unless all hosts are known to have its format.
    ///
    /// # Errors
    /// Returns an error that names some of the other hosts.
    pub fn check_known_everywhere(&self, wanted: &impl Serialize) -> Result<(), Error> {
        self.check_format(format::needed(wanted), |_| true)
    }

    /// Refuses to send a request whose format a connected host lacks: an older manager couldn't even
    /// receive it. The managers decide about all other hosts, of which a worker's records may be stale.
    ///
    /// # Errors
    /// Returns an error that names some of these hosts.
    pub fn check_known_by_connected(&self, wanted: &impl Serialize) -> Result<(), Error> {
        let needed = format::needed(wanted);
        let older = self.releases.older_than(needed).into_iter();
        let older: BTreeSet<HostId> = older.filter(|id| self.links.get(*id).is_some()).collect();
        self.check_format(needed, |host| older.contains(&host))
    }

    fn check_format(
        &self,
        needed: Format,
        is_checked: impl Fn(HostId) -> bool,
    ) -> Result<(), Error> {
        let mut older = self.hosts_without(needed, is_checked);
        if older.is_empty() {
            return Ok(());
        }
        let more = older.len().saturating_sub(MAX_NAMED);
        if more > 0 {
            older.truncate(MAX_NAMED);
            older.push(format!("{more} more"));
        }
        Err(Error::Older {
            release: needed.release(),
            hosts: older.join(", "),
        })
    }

    /// Names the hosts that don't know `format`, and so keep features that need it from being used.
    /// Returns none once the cluster state uses such features: it is too late then to wait for these
    /// hosts.
    fn hosts_without(&self, format: Format, is_checked: impl Fn(HostId) -> bool) -> Vec<String> {
        if format == Format::FIRST {
            return Vec::new();
        }
        self.replica.state(|state| {
            let table = self.releases.table.lock();
            let others = state
                .hosts()
                .filter(|host| host.id != self.me && is_checked(host.id));
            let others = others.filter_map(|host| match table.records.get(&host.id) {
                Some(record) if record.format() >= format => None,
                Some(record) => Some(format!("{} ({})", host.name, record.release)),
                None => Some(format!(
                    "{} (not heard of: start it, or use 'host rm')",
                    host.name
                )),
            });
            let others: Vec<String> = others.collect();
            // This encodes the whole state, so it comes last.
            if others.is_empty() || format::needed(state) >= format {
                return Vec::new();
            }
            others
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: HostId = HostId(2);

    fn record(incarnation: u64, format: u16, release: &str) -> HostRelease {
        let release = release.to_owned();
        HostRelease {
            host: HOST,
            incarnation,
            format,
            release,
        }
    }

    #[test]
    fn a_join_counts_until_the_first_greeting() {
        let releases = Releases::default();
        let known = || releases.table.lock().records[&HOST].format();
        releases.record_join(HOST, Format::LATEST);
        assert_eq!(known(), Format::LATEST);
        releases.merge(vec![record(1, 6, "0.1.0")]);
        releases.record_join(HOST, Format::LATEST);
        assert_eq!(known(), Format::FIRST);
    }

    #[test]
    fn the_latest_start_counts_even_if_it_is_a_rollback() {
        let (upgraded, rolled_back) = (record(1, 10, "0.5.0"), record(2, 9, "0.4.0"));
        for records in [[&upgraded, &rolled_back], [&rolled_back, &upgraded]] {
            let releases = Releases::default();
            releases.merge(records.into_iter().cloned().collect());
            assert_eq!(releases.table.lock().records[&HOST], rolled_back);
        }
    }

    #[test]
    fn a_greeting_replaces_any_record() {
        let releases = Releases::default();
        releases.merge(vec![record(9, 10, "0.5.0")]);
        assert_eq!(releases.format_of(HOST), None);
        releases.record(Id::new(HOST, 1), Format::FIRST, "0.1.0");
        assert_eq!(releases.format_of(HOST), Some(Format::FIRST));
    }

    #[test]
    fn foreign_records_are_checked() {
        let releases = Releases::default();
        releases.merge(vec![record(1, 10, "\x1b[2J")]);
        assert!(releases.table.lock().records.is_empty());
        assert_eq!(record(1, u16::MAX, "9.0.0").format(), Format::LATEST);
        assert_eq!(record(1, 0, "0.0.0").format(), Format::FIRST);
    }

    #[test]
    fn what_release_0_5_0_wrote_is_read() {
        let file =
            include_str!("../../../../../../tests/released/7095364b/h1/cluster/releases.json");
        let records: Vec<HostRelease> = serde_json::from_str(file).unwrap();
        let worker = HostRelease {
            host: HostId(0x9f1b_ee10_38ee_98b9),
            ..record(1_798_636_878_828_825, 10, "0.5.0")
        };
        assert_eq!(records, [worker]);
    }
}
