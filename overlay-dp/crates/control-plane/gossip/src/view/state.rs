//! How the view takes in a new cluster state: only what has changed is checked again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use overlay_core::cluster_state::{
    Change, ClusterState, Gap, History, OffsetRange, Removals, SignedUpdate, StateUpdate, Version,
};
use overlay_core::model::{Endpoint, Host, HostId, MacAddr, Network, Service, Vni};

use super::ClusterView;
use crate::Event;

/// Which of a log's endpoints to check again.
enum Part {
    All,
    Offsets(OffsetRange),
    Mac(MacAddr),
}

pub(super) struct Touched {
    part: Part,
    /// Whether the cluster state may now allow more of them, or fewer.
    allows: bool,
}

/// What a new state may have changed.
#[derive(Default)]
pub(super) struct Differences {
    /// The whole state was replaced.
    pub all: bool,
    /// As they were before.
    pub hosts: BTreeMap<HostId, Option<Host>>,
    /// As they were before.
    networks: BTreeMap<Vni, Option<Network>>,
    pub logs: BTreeMap<(HostId, Vni), Vec<Touched>>,
}

impl ClusterView {
    /// Takes an update of the cluster state; a manager's comes from its own state machine. Returns
    /// false if it brings nothing new.
    ///
    /// # Errors
    /// Returns an error if the update was made for another state. Then one for
    /// [`ClusterView::state_id`] is needed.
    pub fn take_state(
        &mut self,
        signed: impl Into<SignedUpdate>,
        now: Instant,
    ) -> Result<bool, Gap> {
        let signed = signed.into();
        if !signed.applies_to(self.state_id())? {
            return Ok(false);
        }
        match signed.update {
            StateUpdate::Nothing => {}
            StateUpdate::Snapshot(state) => self.set_state(Arc::from(state), now),
            StateUpdate::Changes {
                after,
                version,
                changes,
            } => self.change_state(after, version, changes, now)?,
        }
        self.signature = signed.proof.map(|proof| proof.signature);
        Ok(true)
    }

    /// Like an unsigned snapshot in [`ClusterView::take_state`], but the state may be shared with
    /// other views.
    pub fn replace_state(&mut self, state: Arc<ClusterState>, now: Instant) -> bool {
        if state.version() <= self.state.version() {
            return false;
        }
        self.set_state(state, now);
        self.signature = None;
        true
    }

    fn set_state(&mut self, state: Arc<ClusterState>, now: Instant) {
        let before = std::mem::replace(&mut self.state, state);
        self.history = History::default();
        self.removals
            .extend(Removals::between(&before, &self.state));
        let mut differences = Differences {
            all: true,
            ..Differences::default()
        };
        // There may be thousands, and mostly they are the same.
        if !before.hosts().eq(self.state.hosts()) {
            let changed = |host: &&Host| self.state.host(host.id) != Some(*host);
            let changed = before.hosts().filter(changed);
            let changed = changed.map(|host| (host.id, Some(host.clone())));
            let new = self.state.hosts().map(|host| host.id);
            let new = new.filter(|id| before.host(*id).is_none());
            let new = new.map(|id| (id, None));
            differences.hosts = changed.chain(new).collect();
        }
        for network in before.networks().chain(self.state.networks()) {
            let vni = network.vni;
            let network = before.network(vni);
            if network != self.state.network(vni) {
                differences.networks.insert(vni, network.cloned());
            }
            if self.wants(vni) {
                let hosts = before.participants(vni).into_iter();
                for host in hosts.chain(self.state.participants(vni)) {
                    differences.touch(host, vni, Part::All, false);
                    differences.touch(host, vni, Part::All, true);
                }
            }
        }
        self.act_on(differences, now);
    }

    fn change_state(
        &mut self,
        after: Version,
        version: Version,
        changes: Vec<Change>,
        now: Instant,
    ) -> Result<(), Gap> {
        let before = self.state.version();
        let differences = self.differences(&changes);
        let removals = Removals::of_changes(&self.state, version, &changes);
        // Copies the state only if somebody else holds it: a reader at this moment, or another view
        // in a simulation.
        Arc::make_mut(&mut self.state).apply(after, version, &changes)?;
        self.removals.extend(removals);
        self.history.add(before, version, changes);
        self.act_on(differences, now);
        Ok(())
    }

    /// What `changes` affect. Call this before they are applied.
    fn differences(&self, changes: &[Change]) -> Differences {
        let mut all = Differences::default();
        let host = |id: HostId| self.state.host(id).cloned();
        let network = |vni: Vni| self.state.network(vni).cloned();
        for change in changes {
            match change {
                Change::HostSet(set) => {
                    all.hosts.entry(set.id).or_insert_with(|| host(set.id));
                }
                Change::HostGone(id) => {
                    all.hosts.entry(*id).or_insert_with(|| host(*id));
                    for vni in self.state.networks_of(*id) {
                        all.touch(*id, vni, Part::All, false);
                    }
                }
                Change::NetworkSet { network: set, .. } => {
                    all.networks.entry(set.vni).or_insert(network(set.vni));
                }
                Change::NetworkGone(vni) | Change::NetworkSwitched { vni, .. } => {
                    all.networks.entry(*vni).or_insert(network(*vni));
                }
                Change::Granted {
                    vni, range, host, ..
                } => {
                    self.touch_owners(&mut all, *vni, *range, Some(*host));
                    all.touch(*host, *vni, Part::Offsets(*range), true);
                }
                Change::ServiceSet(Service {
                    vni,
                    vip: Some(offset),
                    ..
                })
                | Change::Floating { vni, offset, .. } => {
                    self.touch_owners(&mut all, *vni, OffsetRange::one(*offset), None);
                }
                Change::MacClaimed { vni, mac, host, .. } => {
                    let owner = self.state.claim(*vni, *mac).map(|claim| claim.host);
                    if let Some(owner) = owner.filter(|owner| owner != host) {
                        all.touch(owner, *vni, Part::Mac(*mac), false);
                    }
                    all.touch(*host, *vni, Part::Mac(*mac), true);
                }
                Change::Returned { vni, range } => {
                    // The owner, who may have got the range by an earlier one of these changes.
                    let mut hosts = all.hosts_in(*vni);
                    let ends = [range.first, range.last];
                    hosts.extend(ends.iter().filter_map(|end| self.state.owner(*vni, *end)));
                    for host in hosts {
                        all.touch(host, *vni, Part::Offsets(*range), false);
                    }
                }
                Change::MacReleased { vni, mac } => {
                    let mut hosts = all.hosts_in(*vni);
                    hosts.extend(self.state.participants(*vni));
                    for host in hosts {
                        all.touch(host, *vni, Part::Mac(*mac), false);
                    }
                }
                Change::NetworkEverywhere(_)
                | Change::WantedSet { .. }
                | Change::WantedGone { .. }
                | Change::ServiceSet(_)
                | Change::ServiceGone(_)
                | Change::PolicySet(_)
                | Change::PolicyGone(_)
                | Change::NatTraversal(..)
                | Change::TrustedCas(..)
                | Change::EncryptAll(..)
                | Change::NetworkIngress(..)
                | Change::PolicyAudit(..)
                | Change::Waiting(..)
                | Change::PolicyDefault { .. } => {}
            }
        }
        all
    }

    /// Touches the hosts other than `except` that have offsets in `range`. A merge moves addresses
    /// without returning them first.
    fn touch_owners(
        &self,
        all: &mut Differences,
        vni: Vni,
        range: OffsetRange,
        except: Option<HostId>,
    ) {
        let owners = self.state.owners(vni, range);
        for owner in owners.filter(|owner| Some(*owner) != except) {
            all.touch(owner, vni, Part::Offsets(range), false);
        }
    }

    /// Adapts peers and logs to the new cluster state, and emits the events that follow.
    fn act_on(&mut self, mut differences: Differences, now: Instant) {
        let state = self.state.clone();
        let member = state.host(self.me).is_some();
        if !member && !self.expelled {
            self.events.push_back(Event::Expelled);
        }
        self.expelled = !member;
        let resized = self.fit_large_networks(&differences);
        let told = (resized || self.concern_neighbours(&differences)) && self.fit_neighbours();
        let mut others = std::mem::take(&mut differences.hosts);
        others.remove(&self.me);
        if !told && !others.is_empty() {
            self.events.push_back(Event::HostsChanged);
        }
        for (id, before) in &others {
            if before.is_some() && state.host(*id).is_none() {
                self.remove_peer(*id);
            }
        }
        let changed = differences.networks.iter();
        let changed = changed.filter(|(vni, before)| state.network(**vni) != before.as_ref());
        for (vni, before) in changed {
            let is_same =
                |network: &&Network| before.as_ref().is_some_and(|it| it.id() == network.id());
            if let Some(network) = state.network(*vni).filter(is_same) {
                self.events.push_back(Event::NetworkAdded(network.clone()));
                continue;
            }
            if let Some(before) = before {
                self.recheck_all(*vni, false, |_, _| false);
                self.events.push_back(Event::NetworkRemoved(before.clone()));
            }
            if let Some(network) = state.network(*vni) {
                self.events.push_back(Event::NetworkAdded(network.clone()));
                if before.is_some() && self.attached.contains(vni) {
                    self.tell_all_groups(*vni, BTreeSet::clone);
                }
                let allowed =
                    |host, endpoint: &Endpoint| state.check_addresses(host, endpoint).is_ok();
                self.recheck_all(*vni, true, allowed);
            }
        }
        for (id, before) in &others {
            if let Some(host) = state.host(*id) {
                self.put_peer(host, before.as_ref(), now);
            }
        }
        // An address may have changed hands: the old endpoint must go before the new one comes.
        for show in [false, true] {
            for ((host, vni), touched) in &differences.logs {
                if self.wants(*vni) {
                    self.recheck(*host, *vni, show, touched);
                }
            }
        }
        self.events.push_back(Event::StateChanged);
    }

    fn put_peer(&mut self, host: &Host, before: Option<&Host>, now: Instant) {
        if before.is_some() {
            if before != Some(host) && self.is_up(host.id) {
                self.events.push_back(Event::MemberUp(host.clone()));
            }
            return;
        }
        if self.is_neighbour(host.id) {
            let peer = self.peers.entry(host.id).or_default();
            peer.down = Some(now);
        } else {
            self.events.push_back(Event::MemberUp(host.clone()));
        }
        let wanted = self.attached.iter().chain(self.looked.keys());
        let wanted = wanted.filter(|vni| self.state.grants(host.id, **vni).next().is_some());
        for vni in wanted.copied().collect::<Vec<Vni>>() {
            self.add_log(host.id, vni);
        }
    }

    fn remove_peer(&mut self, id: HostId) {
        if let Some(mut peer) = self.peers.remove(&id) {
            let logs: Vec<Vni> = peer.logs.keys().copied().collect();
            for vni in logs {
                let gone = peer.drop_log(vni);
                self.tell(id, vni, gone);
            }
        }
        self.note_removed(id);
        self.events.push_back(Event::MemberLeft(id));
    }

    fn recheck_all(&mut self, vni: Vni, show: bool, allowed: impl Fn(HostId, &Endpoint) -> bool) {
        let mut all = Vec::new();
        for (id, peer) in &mut self.peers {
            if let Some(log) = peer.logs.get_mut(&vni) {
                let allowed = |endpoint: &Endpoint| allowed(*id, endpoint);
                let diffs = log.recheck(show, |_| true, &mut peer.account, allowed);
                all.push((*id, diffs));
            }
        }
        for (id, diffs) in all {
            self.tell(id, vni, diffs);
        }
    }

    fn recheck(&mut self, host: HostId, vni: Vni, show: bool, touched: &[Touched]) {
        let state = self.state.clone();
        if state.grants(host, vni).next().is_none() {
            let peer = self.peers.get_mut(&host);
            let gone = peer.map_or_else(Vec::new, |peer| peer.drop_log(vni));
            return self.tell(host, vni, gone);
        }
        self.add_log(host, vni);
        let Some(peer) = self.peers.get_mut(&host) else {
            return;
        };
        let (Some(log), Some(network)) = (peer.logs.get_mut(&vni), state.network(vni)) else {
            return;
        };
        let (mut all, had) = (Vec::new(), log.have());
        for Touched { part, .. } in touched.iter().filter(|touched| touched.allows == show) {
            let is_touched = |endpoint: &Endpoint| part.has(endpoint, network);
            let allowed = |endpoint: &Endpoint| state.check_addresses(host, endpoint).is_ok();
            all.extend(log.recheck(show, is_touched, &mut peer.account, allowed));
        }
        if log.have() < had {
            self.ask_reflector(host);
        }
        self.tell(host, vni, all);
    }
}

impl Differences {
    fn touch(&mut self, host: HostId, vni: Vni, part: Part, allows: bool) {
        let touched = self.logs.entry((host, vni)).or_default();
        touched.push(Touched { part, allows });
    }

    /// The hosts that earlier changes touched in a network.
    fn hosts_in(&self, vni: Vni) -> BTreeSet<HostId> {
        let touched = self.logs.keys().filter(|(_, touched)| *touched == vni);
        touched.map(|(host, _)| *host).collect()
    }
}

impl Part {
    fn has(&self, endpoint: &Endpoint, network: &Network) -> bool {
        match self {
            Part::All => true,
            Part::Offsets(range) => {
                let offset = network.offset_of_endpoint(endpoint);
                offset.is_some_and(|offset| range.contains(offset))
            }
            Part::Mac(mac) => endpoint.mac == *mac,
        }
    }
}
