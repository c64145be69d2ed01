//! Another host's log of one network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::{Group, MAX_GROUPS};

use super::{ByName, MAX_BYTES, MAX_ENDPOINTS, MAX_WAITING, cost, cost_of_groups, well_formed};
use crate::wire::{LogEntry, Position, Reflected};

/// Totals over all logs followed from one host.
#[derive(Debug, Default)]
pub(crate) struct Account {
    pub records: usize,
    pub bytes: usize,
    /// Records that the cluster state doesn't allow (yet).
    pub waiting: usize,
    /// Records and group lists refused as malformed or over a limit.
    pub refused: u64,
}

/// An endpoint as visible before and after a change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Diff {
    pub old: Option<Arc<Endpoint>>,
    pub new: Option<Arc<Endpoint>>,
}

impl Diff {
    fn between(old: Option<Arc<Endpoint>>, new: Option<Arc<Endpoint>>) -> Option<Diff> {
        (old != new).then_some(Diff { old, new })
    }
}

/// Changes in between are missing: ask the owner for them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Gap;

#[derive(Clone, Copy, Debug)]
struct Mark {
    /// The cluster state allows this endpoint.
    visible: bool,
    /// From an earlier incarnation; the current one has neither published nor withdrawn it yet.
    before: bool,
}

#[derive(Debug)]
pub(crate) struct PeerLog {
    vni: Vni,
    /// Tells this log from earlier ones of the same host and network.
    number: u64,
    have: Position,
    records: BTreeMap<ByName, Mark>,
    waiting: usize,
    /// Something was left out for lack of room. Only reading the log from its start brings it back.
    lacks: bool,
    /// Groups that have members there, according to the owner.
    groups: BTreeSet<Group>,
    /// `groups` has changed since the last [`PeerLog::take_news_of_groups`].
    news_of_groups: bool,
    /// The owner has said which groups it has.
    has_groups: bool,
    /// The owner has published everything again that outlived its restart.
    settled: bool,
}

impl PeerLog {
    pub fn new(vni: Vni, number: u64) -> PeerLog {
        PeerLog {
            vni,
            number,
            have: Position::default(),
            records: BTreeMap::new(),
            waiting: 0,
            lacks: false,
            groups: BTreeSet::new(),
            news_of_groups: false,
            has_groups: false,
            settled: false,
        }
    }

    pub fn number(&self) -> u64 {
        self.number
    }

    pub fn renumber(&mut self, number: u64) {
        self.number = number;
    }

    /// How much of the log is known.
    pub fn have(&self) -> Position {
        self.have
    }

    /// Whether everything is known that the owner had when it last spoke.
    pub fn is_complete(&self) -> bool {
        self.settled && self.have != Position::default()
    }

    pub fn visible(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        let visible = self.records.iter().filter(|(_, mark)| mark.visible);
        visible.map(|(record, _)| &record.0)
    }

    /// The groups that have members there, according to the owner.
    pub fn groups(&self) -> &BTreeSet<Group> {
        &self.groups
    }

    /// The groups, if they have changed since the last call.
    pub fn take_news_of_groups(&mut self) -> Option<&BTreeSet<Group>> {
        std::mem::take(&mut self.news_of_groups).then_some(&self.groups)
    }

    /// The visible endpoint with this name.
    pub fn named(&self, name: &str) -> Option<&Arc<Endpoint>> {
        let (record, mark) = self.records.get_key_value(name)?;
        mark.visible.then_some(&record.0)
    }

    /// The whole log, as its owner `host` would send it.
    pub fn reflect(&self, host: HostId) -> Reflected {
        let current = self.records.iter().filter(|(_, mark)| !mark.before);
        Reflected::Log {
            host,
            vni: self.vni,
            at: self.have,
            settled: self.settled,
            endpoints: current.map(|(record, _)| record.0.clone()).collect(),
            groups: (self.has_groups).then(|| self.groups.iter().copied().collect()),
        }
    }

    /// Applies changes. Skips known ones, since the same change may arrive on two connections.
    pub fn changes(
        &mut self,
        incarnation: u64,
        first: u64,
        changes: Vec<LogEntry>,
        account: &mut Account,
        allowed: impl Fn(&Endpoint) -> bool,
    ) -> Result<Vec<Diff>, Gap> {
        if incarnation < self.have.incarnation {
            return Ok(Vec::new());
        }
        let next = self.have.seq.checked_add(1).ok_or(Gap)?;
        if incarnation > self.have.incarnation || first > next {
            return Err(Gap);
        }
        let known = usize::try_from(next - first).unwrap_or(usize::MAX);
        let mut diffs = Vec::new();
        for change in changes.into_iter().skip(known) {
            self.have.seq = self.have.seq.saturating_add(1);
            match change {
                LogEntry::Up(endpoint) => diffs.extend(self.up(endpoint, account, &allowed)),
                LogEntry::Down(name) => diffs.extend(self.down(&name, account)),
                LogEntry::Settled => diffs.extend(self.settle(account)),
                LogEntry::Groups(groups) => self.set_groups(&groups, account),
            }
        }
        Ok(diffs)
    }

    /// Replaces what is known, unless that is at least as new.
    pub fn snapshot(
        &mut self,
        at: Position,
        settled: bool,
        (endpoints, groups): (Vec<Arc<Endpoint>>, Option<Arc<[Group]>>),
        account: &mut Account,
        allowed: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Diff> {
        if at <= self.have {
            return Vec::new();
        }
        if let Some(groups) = groups {
            self.set_groups(&groups, account);
        }
        let restarted = at.incarnation > self.have.incarnation;
        self.have = at;
        self.settled = settled;
        self.lacks = false;
        let mut diffs = Vec::new();
        if restarted {
            self.records
                .values_mut()
                .for_each(|mark| mark.before = true);
        } else {
            // What the snapshot lacks was withdrawn in this incarnation.
            let listed: BTreeSet<&str> = endpoints.iter().map(|e| e.name.as_str()).collect();
            diffs = self.down_if(account, |name, mark| !mark.before && !listed.contains(name));
        }
        for endpoint in endpoints {
            diffs.extend(self.up(endpoint, account, &allowed));
        }
        if settled {
            diffs.extend(self.settle(account));
        }
        diffs
    }

    /// Adds an endpoint that was known before this host's restart, unless the owner has said better
    /// since. Like those of an earlier incarnation, it stays until the owner has settled.
    pub fn restore(
        &mut self,
        endpoint: Arc<Endpoint>,
        account: &mut Account,
        allowed: impl Fn(&Endpoint) -> bool,
    ) -> Option<Diff> {
        if self.is_complete() || self.records.contains_key(endpoint.name.as_str()) {
            return None;
        }
        let mark = Mark {
            visible: allowed(&endpoint),
            before: true,
        };
        Diff::between(None, self.insert(endpoint, mark, account))
    }

    /// The same for the groups that had members.
    pub fn restore_groups(&mut self, groups: &[Group], account: &mut Account) {
        if !self.has_groups {
            self.set_groups(groups, account);
            // They are not the owner's word, so a reflector must not pass them on.
            self.has_groups = false;
        }
    }

    /// Drops everything. A snapshot brings it back.
    pub fn forget(&mut self, account: &mut Account) -> Vec<Diff> {
        self.have = Position::default();
        self.lacks = false;
        self.set_groups(&[], account);
        self.has_groups = false;
        self.down_if(account, |_, _| true)
    }

    /// Checks the endpoints that `touched` selects against a changed cluster state. If `show` is
    /// set, those that are now allowed appear; if not, those that no longer are disappear.
    pub fn recheck(
        &mut self,
        show: bool,
        touched: impl Fn(&Endpoint) -> bool,
        account: &mut Account,
        allowed: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Diff> {
        if self.lacks {
            // What was left out may be allowed now. This position won't match the owner's next
            // digest, so the follower asks for the whole log again.
            self.have.seq = 0;
            self.lacks = false;
        }
        if show && self.waiting == 0 {
            return Vec::new();
        }
        let mut diffs = Vec::new();
        for (record, mark) in &mut self.records {
            if mark.visible == show || !touched(&record.0) {
                continue;
            }
            if allowed(&record.0) == show {
                mark.visible = show;
                let endpoint = Some(record.0.clone());
                if show {
                    self.waiting -= 1;
                    account.waiting -= 1;
                    diffs.extend(Diff::between(None, endpoint));
                } else {
                    self.waiting += 1;
                    account.waiting += 1;
                    diffs.extend(Diff::between(endpoint, None));
                }
            }
        }
        diffs
    }

    /// A list over the limits counts as empty.
    fn set_groups(&mut self, groups: &[Group], account: &mut Account) {
        self.has_groups = true;
        let before = cost_of_groups(self.groups.len());
        let bytes = account.bytes + cost_of_groups(groups.len());
        let refused = groups.len() > MAX_GROUPS || bytes > MAX_BYTES + before;
        account.refused += u64::from(refused);
        let groups: BTreeSet<Group> = match refused {
            true => BTreeSet::new(),
            false => groups.iter().copied().collect(),
        };
        if self.groups != groups {
            self.news_of_groups = true;
            account.bytes += cost_of_groups(groups.len());
            account.bytes -= before;
            self.groups = groups;
        }
    }

    fn settle(&mut self, account: &mut Account) -> Vec<Diff> {
        self.settled = true;
        self.down_if(account, |_, mark| mark.before)
    }

    /// Removes the records that `select` picks by their name and mark.
    fn down_if(&mut self, account: &mut Account, select: impl Fn(&str, Mark) -> bool) -> Vec<Diff> {
        let records = self.records.iter();
        let selected = records.filter(|(record, mark)| select(record.0.name.as_str(), **mark));
        let names: Vec<String> = selected.map(|(record, _)| record.0.name.clone()).collect();
        let gone = names.iter().filter_map(|name| self.down(name, account));
        gone.collect()
    }

    fn up(
        &mut self,
        endpoint: Arc<Endpoint>,
        account: &mut Account,
        allowed: impl Fn(&Endpoint) -> bool,
    ) -> Option<Diff> {
        let old = self.remove(&endpoint.name, account);
        if endpoint.vni != self.vni || !well_formed(&endpoint) {
            account.refused += 1;
            return Diff::between(old, None);
        }
        let mark = Mark {
            visible: allowed(&endpoint),
            before: false,
        };
        Diff::between(old, self.insert(endpoint, mark, account))
    }

    /// Returns the endpoint if there was room for it, and it is visible.
    fn insert(
        &mut self,
        endpoint: Arc<Endpoint>,
        mark: Mark,
        account: &mut Account,
    ) -> Option<Arc<Endpoint>> {
        let bytes = account.bytes + cost(&endpoint);
        let full = account.records >= MAX_ENDPOINTS || bytes > MAX_BYTES;
        if full || (!mark.visible && account.waiting >= MAX_WAITING) {
            account.refused += 1;
            self.lacks = true;
            return None;
        }
        account.records += 1;
        account.bytes = bytes;
        account.waiting += usize::from(!mark.visible);
        self.waiting += usize::from(!mark.visible);
        self.records.insert(ByName(endpoint.clone()), mark);
        mark.visible.then_some(endpoint)
    }

    fn down(&mut self, name: &str, account: &mut Account) -> Option<Diff> {
        Diff::between(self.remove(name, account), None)
    }

    /// Returns the endpoint if it was visible.
    fn remove(&mut self, name: &str, account: &mut Account) -> Option<Arc<Endpoint>> {
        let (record, mark) = self.records.remove_entry(name)?;
        account.records -= 1;
        account.bytes -= cost(&record.0);
        account.waiting -= usize::from(!mark.visible);
        self.waiting -= usize::from(!mark.visible);
        mark.visible.then_some(record.0)
    }
}
