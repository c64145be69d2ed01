//! This host's own logs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use overlay_core::model::{Endpoint, Vni};
use overlay_core::multicast::Group;

use super::{ByName, MAX_BYTES, MAX_ENDPOINTS, cost};
use crate::wire::{LogEntry, Position};

/// A follower that is at most this many changes behind gets them; others get a snapshot.
pub(super) const RECENT: usize = 256;

#[derive(Default)]
struct OwnLog {
    seq: u64,
    /// [`OwnLogs::moves`] as of this log's last change.
    moved: u64,
    endpoints: BTreeSet<ByName>,
    /// Groups with members on this host. `None` until the agent has said which.
    groups: Option<Arc<[Group]>>,
    /// The latest changes; the newest has sequence number `seq`.
    recent: VecDeque<LogEntry>,
}

/// This host's own endpoints.
pub struct OwnLogs {
    incarnation: u64,
    settled: bool,
    logs: BTreeMap<Vni, OwnLog>,
    count: usize,
    bytes: usize,
    moves: u64,
    /// The logs by their last change, as counted by [`OwnLogs::moves`].
    moved: BTreeMap<u64, Vni>,
    /// [`OwnLogs::moves`] when the logs settled.
    settled_at: u64,
}

/// What a follower needs to bring one log up to date.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LogUpdate {
    Nothing,
    Changes {
        first: u64,
        changes: Vec<LogEntry>,
    },
    Snapshot {
        settled: bool,
        endpoints: Vec<Arc<Endpoint>>,
        groups: Option<Arc<[Group]>>,
    },
}

impl OwnLogs {
    /// `incarnation` must be at least 1, and higher than at any earlier start.
    pub fn new(incarnation: u64) -> OwnLogs {
        OwnLogs {
            incarnation,
            settled: false,
            logs: BTreeMap::new(),
            count: 0,
            bytes: 0,
            moves: 0,
            moved: BTreeMap::new(),
            settled_at: 0,
        }
    }

    /// A log's current position. If it was never written to, `seq` is 1 once the host has settled,
    /// else 0.
    pub fn position(&self, vni: Vni) -> Position {
        let seq = self
            .logs
            .get(&vni)
            .map_or(self.settled.into(), |log| log.seq);
        Position {
            incarnation: self.incarnation,
            seq,
        }
    }

    /// This host's endpoints in one network.
    pub fn endpoints(&self, vni: Vni) -> impl Iterator<Item = &Endpoint> {
        let log = self.logs.get(&vni).into_iter();
        log.flat_map(|log| log.endpoints.iter().map(|endpoint| &*endpoint.0))
    }

    /// This host's endpoint with this name in one network.
    pub fn named(&self, vni: Vni, name: &str) -> Option<&Endpoint> {
        let found = self.logs.get(&vni)?.endpoints.get(name)?;
        Some(&found.0)
    }

    /// The networks in which this host has endpoints.
    pub fn networks(&self) -> impl Iterator<Item = Vni> {
        let used = self
            .logs
            .iter()
            .filter(|(_, log)| !log.endpoints.is_empty());
        used.map(|(vni, _)| *vni)
    }

    /// Whether other hosts might refuse more endpoints from this one.
    pub fn is_full(&self) -> bool {
        self.count >= MAX_ENDPOINTS || self.bytes > MAX_BYTES - MAX_BYTES / 16
    }

    /// Returns false if the same endpoint is already published.
    pub fn publish(&mut self, endpoint: Endpoint) -> bool {
        let (vni, endpoint) = (endpoint.vni, Arc::new(endpoint));
        let log = self.log(vni);
        let before = log.endpoints.replace(ByName(endpoint.clone()));
        if before.as_ref().is_some_and(|before| before.0 == endpoint) {
            return false;
        }
        self.count += usize::from(before.is_none());
        self.bytes += cost(&endpoint);
        self.bytes -= before.map_or(0, |before| cost(&before.0));
        self.push(vni, LogEntry::Up(endpoint));
        true
    }

    /// Withdraws an endpoint. Before the logs settle, this includes those that only an earlier
    /// start published.
    pub fn withdraw(&mut self, vni: Vni, name: &str) {
        let settled = self.settled;
        let held = self.log(vni).endpoints.take(name);
        self.count -= usize::from(held.is_some());
        self.bytes -= held.as_ref().map_or(0, |held| cost(&held.0));
        if held.is_some() || !settled {
            self.push(vni, LogEntry::Down(name.to_owned()));
        }
    }

    /// Sets which groups have members in a network. Returns false if nothing changed.
    pub fn set_groups(&mut self, vni: Vni, groups: &BTreeSet<Group>) -> bool {
        let log = self.log(vni);
        let said = log.groups.as_ref();
        if said.is_some_and(|said| said.iter().eq(groups)) {
            return false;
        }
        let groups: Arc<[Group]> = groups.iter().copied().collect();
        log.groups = Some(Arc::clone(&groups));
        // Followers only need the latest list, so earlier changes share it instead of keeping their
        // own.
        for change in &mut log.recent {
            if let LogEntry::Groups(before) = change {
                *before = Arc::clone(&groups);
            }
        }
        self.push(vni, LogEntry::Groups(groups));
        true
    }

    /// The groups with members in a network, as last set.
    pub fn groups(&self, vni: Vni) -> impl Iterator<Item = Group> {
        let log = self.logs.get(&vni).into_iter();
        let groups = log.flat_map(|log| log.groups.iter());
        groups.flat_map(|groups| groups.iter().copied())
    }

    /// The networks that have groups with members.
    pub fn networks_with_groups(&self) -> impl Iterator<Item = Vni> {
        let some = |log: &OwnLog| log.groups.as_ref().is_some_and(|g| !g.is_empty());
        let logs = self.logs.iter().filter(move |(_, log)| some(log));
        logs.map(|(vni, _)| *vni)
    }

    /// Whether [`OwnLogs::settle`] has been called.
    pub fn is_settled(&self) -> bool {
        self.settled
    }

    /// Everything that outlived a restart has been published again. Returns false if the logs had
    /// already settled.
    pub fn settle(&mut self) -> bool {
        if self.settled {
            return false;
        }
        let written: Vec<Vni> = self.logs.keys().copied().collect();
        for vni in written {
            self.push(vni, LogEntry::Settled);
        }
        self.settled = true;
        self.moves += 1;
        self.settled_at = self.moves;
        true
    }

    fn log(&mut self, vni: Vni) -> &mut OwnLog {
        let settled = self.settled;
        self.logs.entry(vni).or_insert_with(|| OwnLog {
            seq: settled.into(),
            recent: settled.then_some(LogEntry::Settled).into_iter().collect(),
            ..OwnLog::default()
        })
    }

    fn push(&mut self, vni: Vni, change: LogEntry) {
        self.moves += 1;
        let moves = self.moves;
        let log = self.log(vni);
        let before = std::mem::replace(&mut log.moved, moves);
        log.seq += 1;
        log.recent.push_back(change);
        if log.recent.len() > RECENT {
            log.recent.pop_front();
        }
        self.moved.remove(&before);
        self.moved.insert(moves, vni);
    }

    /// Counts the changes of all logs.
    pub(crate) fn moves(&self) -> u64 {
        self.moves
    }

    /// The networks whose logs changed after change number `seen`; `None` if all may have.
    pub(crate) fn moved_since(&self, seen: u64) -> Option<impl Iterator<Item = Vni>> {
        (self.settled_at <= seen).then(|| self.moved.range(seen + 1..).map(|(_, vni)| *vni))
    }

    pub(crate) fn since(&self, vni: Vni, have: Position) -> LogUpdate {
        let Position { incarnation, seq } = self.position(vni);
        let behind = seq
            .checked_sub(have.seq)
            .filter(|_| have.incarnation == incarnation);
        let log = self.logs.get(&vni);
        let recent = log.map_or(0, |log| log.recent.len() as u64);
        match (behind, log) {
            (Some(0), _) => LogUpdate::Nothing,
            (Some(behind), Some(log)) if behind <= recent => LogUpdate::Changes {
                first: have.seq + 1,
                changes: log
                    .recent
                    .iter()
                    .skip((recent - behind) as usize)
                    .cloned()
                    .collect(),
            },
            // The only change in a log that was never written to.
            (Some(_), None) => LogUpdate::Changes {
                first: 1,
                changes: vec![LogEntry::Settled],
            },
            _ => LogUpdate::Snapshot {
                settled: self.settled,
                endpoints: log.map_or_else(Vec::new, |log| {
                    log.endpoints.iter().map(|e| e.0.clone()).collect()
                }),
                groups: log.and_then(|log| log.groups.clone()),
            },
        }
    }
}
