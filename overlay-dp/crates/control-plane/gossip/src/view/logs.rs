//! How the view takes in other hosts' logs, and tells the agent what has changed in them.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;

use super::ClusterView;
use crate::Event;
use crate::log::{Diff, Gap, PeerLog, is_valid};
use crate::wire::{LogEntry, Position};

impl ClusterView {
    /// Applies changes to `host`'s log.
    pub(crate) fn changes(
        &mut self,
        host: HostId,
        vni: Vni,
        incarnation: u64,
        first: u64,
        changes: Vec<LogEntry>,
    ) -> Result<(), Gap> {
        let state = self.state.clone();
        if let Some(peer) = self.peers.get_mut(&host)
            && let Some(log) = peer.logs.get_mut(&vni)
        {
            let allowed = |endpoint: &Endpoint| state.check_addresses(host, endpoint).is_ok();
            let (had, copy) = (log.have().seq, changes.clone());
            let diffs = log.changes(incarnation, first, changes, &mut peer.account, allowed)?;
            let applied = (first..=log.have().seq).zip(copy);
            for (seq, change) in applied.filter(|(seq, _)| *seq > had) {
                let at = Position { incarnation, seq };
                self.moved(host, vni, is_valid(&change).then_some((at, change)));
            }
            self.tell(host, vni, diffs);
        }
        Ok(())
    }

    /// Applies a snapshot of `host`'s log.
    pub(crate) fn snapshot(
        &mut self,
        host: HostId,
        vni: Vni,
        at: Position,
        settled: bool,
        (endpoints, groups): (Vec<Arc<Endpoint>>, Option<Arc<[Group]>>),
    ) {
        let state = self.state.clone();
        if let Some(peer) = self.peers.get_mut(&host)
            && let Some(log) = peer.logs.get_mut(&vni)
        {
            let allowed = |endpoint: &Endpoint| state.check_addresses(host, endpoint).is_ok();
            let (is_newer, records) = (at > log.have(), (endpoints, groups));
            let diffs = log.snapshot(at, settled, records, &mut peer.account, allowed);
            if is_newer {
                self.moved(host, vni, None);
            }
            self.tell(host, vni, diffs);
        }
    }

    pub(super) fn tell(&mut self, host: HostId, vni: Vni, diffs: Vec<Diff>) {
        if !self.attached.contains(&vni) {
            return;
        }
        let copy = |endpoint: Arc<Endpoint>| Endpoint::clone(&endpoint);
        for Diff { old, new } in diffs {
            if let (Some(old), Some(new)) = (&old, &new)
                && (old.mac, &old.ips) == (new.mac, &new.ips)
            {
                let endpoint = Endpoint::clone(new);
                self.report(Event::EndpointChanged { host, endpoint });
                continue;
            }
            let down = old.map(copy);
            let down = down.map(|endpoint| Event::EndpointDown { host, endpoint });
            let up = new.map(copy);
            let up = up.map(|endpoint| Event::EndpointUp { host, endpoint });
            down.into_iter()
                .chain(up)
                .for_each(|event| self.report(event));
        }
        let log = (self.peers.get_mut(&host)).and_then(|peer| peer.logs.get_mut(&vni));
        if log.as_deref().is_none_or(PeerLog::is_complete) && self.unsynced.remove(&(host, vni)) {
            self.events.push_back(Event::MemberResynced { host, vni });
        }
        let groups = match log {
            Some(log) => log.take_news_of_groups().cloned(),
            // The host is no longer followed there.
            None => Some(BTreeSet::new()),
        };
        if let Some(groups) = groups {
            self.tell_groups(host, vni, groups);
        }
    }

    fn tell_groups(&mut self, host: HostId, vni: Vni, groups: BTreeSet<Group>) {
        let news = match groups.is_empty() {
            true => self.with_groups.remove(&(host, vni)),
            false => {
                self.with_groups.insert((host, vni));
                true
            }
        };
        if news {
            self.events.push_back(Event::Groups { host, vni, groups });
        }
    }

    pub(super) fn tell_all_groups(
        &mut self,
        vni: Vni,
        groups: impl Fn(&BTreeSet<Group>) -> BTreeSet<Group>,
    ) {
        let mut all = Vec::new();
        for (id, peer) in &mut self.peers {
            if let Some(log) = peer.logs.get_mut(&vni) {
                let _ = log.take_news_of_groups();
                all.push((*id, groups(log.groups())));
            }
        }
        for (id, groups) in all {
            self.tell_groups(id, vni, groups);
        }
    }

    pub(super) fn tell_all(&mut self, vni: Vni, event: impl Fn(HostId, Endpoint) -> Event) {
        let mut all = Vec::new();
        for (id, peer) in &self.peers {
            let visible = peer.logs.get(&vni).into_iter().flat_map(PeerLog::visible);
            all.extend(visible.map(|endpoint| event(*id, Endpoint::clone(endpoint))));
        }
        all.into_iter().for_each(|event| self.report(event));
    }
}
