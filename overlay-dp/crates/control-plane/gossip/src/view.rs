//! What this host knows of the cluster, and what its agent must be told. Sans-IO.
//!
//! The cluster state comes from the managers, and each host's endpoints from that host
//! ([`PeerLog`]). The agent sees an endpoint only if both agree on it ([`ClusterState::check_addresses`]),
//! whichever arrives first.
//!
//! A host is followed in networks that this one is interested in and the other has a grant in.
//! Endpoints of other networks aren't kept here at all. Those of [large](ClusterState::is_large)
//! networks reach a worker through a manager: see `reflector.rs` and `client.rs`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::cluster_state::{ClusterState, History, Removals, Signature};
use overlay_core::model::{Endpoint, HostId, Vni};
use overlay_core::multicast::Group;

use crate::Event;
use crate::log::{Account, Diff, OwnLogs, PeerLog};
use crate::wire::Position;

mod assignments;
mod client;
mod logs;
mod neighbours;
mod reflector;
mod restore;
mod signed;
mod state;

use client::Client;
use neighbours::Neighbours;
pub(crate) use reflector::Move;
use reflector::Reflector;
pub use restore::Announcements;

/// The queue of events keeps room for so many.
const KEPT_EVENTS: usize = 64;

/// What this host knows of another one, beside the cluster state.
#[derive(Default)]
struct Peer {
    /// By the networks in which the host is followed.
    logs: BTreeMap<Vni, PeerLog>,
    account: Account,
    /// Since when the host is down.
    down: Option<Instant>,
    /// It was found to be down or out of reach. A host that has not been called yet is only `down`.
    lost: bool,
    /// Rises whenever the host must be asked for other logs, or for one of them again.
    revision: u64,
    /// Its endpoints were withdrawn by [`ClusterView::forget`].
    forgotten: bool,
    /// It has restored endpoints, and the agent has not been told whether it is up.
    awaited: bool,
}

/// What this host knows of the cluster.
pub struct ClusterView {
    me: HostId,
    retention: Duration,
    state: Arc<ClusterState>,
    /// The managers' signature of `state`.
    signature: Option<Signature>,
    /// The hosts that this one has seen being removed, oldest first.
    removed: VecDeque<HostId>,
    /// The other objects that it has seen being removed.
    removals: Removals,
    /// For the copy on disk.
    history: History,
    /// This host's endpoints.
    pub own: OwnLogs,
    /// Without the members that were never down and never followed. In a large cluster, these are
    /// most.
    peers: BTreeMap<HostId, Peer>,
    neighbours: Neighbours,
    /// The networks that are large, whether or not they are of interest.
    large: BTreeSet<Vni>,
    reflector: Reflector,
    client: Client,
    /// Networks whose endpoints are reported to the agent.
    attached: BTreeSet<Vni>,
    /// Networks followed without telling the agent, and by how many callers.
    looked: BTreeMap<Vni, usize>,
    expelled: bool,
    state_refused: u64,
    /// Where the agent knows of multicast group members.
    with_groups: BTreeSet<(HostId, Vni)>,
    /// Where the agent awaits an [`Event::MemberResynced`].
    unsynced: BTreeSet<(HostId, Vni)>,
    assignments: assignments::Assignments,
    events: VecDeque<Event>,
}

impl ClusterView {
    /// `incarnation` must be at least 1, and higher than at any earlier start. Endpoints of a host
    /// that is down are kept for `retention`. The cluster state may be shared with other views.
    pub fn new(
        me: HostId,
        state: Arc<ClusterState>,
        incarnation: u64,
        retention: Duration,
        now: Instant,
    ) -> ClusterView {
        let mut view = ClusterView {
            me,
            retention,
            state: Arc::default(),
            signature: None,
            removed: VecDeque::new(),
            removals: Removals::default(),
            history: History::default(),
            own: OwnLogs::new(incarnation),
            peers: BTreeMap::new(),
            neighbours: Neighbours::default(),
            large: BTreeSet::new(),
            reflector: Reflector::default(),
            client: Client::default(),
            attached: BTreeSet::new(),
            looked: BTreeMap::new(),
            expelled: false,
            state_refused: 0,
            with_groups: BTreeSet::new(),
            unsynced: BTreeSet::new(),
            assignments: assignments::Assignments::default(),
            events: VecDeque::new(),
        };
        view.replace_state(state, now);
        view
    }

    /// This host.
    pub fn me(&self) -> HostId {
        self.me
    }

    /// The next event for the agent.
    pub fn poll_event(&mut self) -> Option<Event> {
        let next = self.events.pop_front();
        if next.is_none() {
            // At the start there is an event for each host, network and endpoint, and never again.
            self.events.shrink_to(KEPT_EVENTS);
        }
        next
    }

    /// The cluster state, as far as this host has heard.
    pub fn state(&self) -> &Arc<ClusterState> {
        &self.state
    }

    /// Whether `host` is another member.
    pub fn is_peer(&self, host: HostId) -> bool {
        host != self.me && self.state.host(host).is_some()
    }

    pub(crate) fn is_manager(&self, host: HostId) -> bool {
        self.state.host(host).is_some_and(|host| host.manager)
    }

    /// Whether a member is up, as last reported to the agent. One that has never been a neighbour
    /// counts as up, unless the reflector says otherwise.
    pub fn is_up(&self, host: HostId) -> bool {
        let is_down = |peer: &Peer| peer.down.is_some();
        self.is_peer(host) && !self.peers.get(&host).is_some_and(is_down)
    }

    /// How many records and pieces of cluster state from other hosts were refused.
    pub fn refused(&self) -> u64 {
        let records = self.peers.values().map(|peer| peer.account.refused);
        records.sum::<u64>() + self.state_refused
    }

    /// All endpoints in a network that this host is interested in, including its own.
    pub fn endpoints(&self, vni: Vni) -> Vec<(HostId, Endpoint)> {
        let own = self.own.endpoints(vni).map(|e| (self.me, e.clone()));
        let others = self.logs(vni).flat_map(|(id, log)| {
            log.visible()
                .map(move |endpoint| (id, Endpoint::clone(endpoint)))
        });
        own.chain(
            others.filter(|(host, endpoint)| !self.assignments.is_superseded(*host, endpoint)),
        )
        .collect()
    }

    /// The other hosts with multicast group members in a network of interest, and their groups.
    pub fn groups(&self, vni: Vni) -> Vec<(HostId, BTreeSet<Group>)> {
        let logs = self.logs(vni).map(|(id, log)| (id, log.groups()));
        let some = logs.filter(|(_, groups)| !groups.is_empty());
        some.map(|(id, groups)| (id, groups.clone())).collect()
    }

    /// The host with the endpoint of this name in a network of interest. Only searches all
    /// endpoints if none matches exactly.
    pub fn whose_name(&self, vni: Vni, name: &str) -> Option<HostId> {
        if self.own.named(vni, name).is_some() {
            return Some(self.me);
        }
        if let Some((id, _)) = self.logs(vni).find(|(_, log)| log.named(name).is_some()) {
            return Some(id);
        }
        // DNS names are case-insensitive.
        let same = |endpoint: &Endpoint| endpoint.name.eq_ignore_ascii_case(name);
        if self.own.endpoints(vni).any(&same) {
            return Some(self.me);
        }
        let has = |log: &PeerLog| log.visible().any(|endpoint| same(endpoint));
        self.logs(vni).find(|(_, log)| has(log)).map(|(id, _)| id)
    }

    /// The hosts that take part in a network of interest, but haven't yet said what they have
    /// there.
    pub fn unheard(&self, vni: Vni) -> Vec<HostId> {
        let silent = self
            .logs(vni)
            .filter(|(_, log)| log.have() == Position::default());
        silent.map(|(id, _)| id).collect()
    }

    /// The [unheard](Self::unheard) hosts, and those that have restarted and may still be publishing
    /// their endpoints again. Until there are none, a missing endpoint need not be gone.
    pub fn incomplete(&self, vni: Vni) -> Vec<HostId> {
        let partial = self.logs(vni).filter(|(_, log)| !log.is_complete());
        partial.map(|(id, _)| id).collect()
    }

    /// Whether another host in a network may be missing this one's changes: its agent is down, is still starting,
    /// or is neither watched from here nor reported by the reflector.
    pub fn may_have_lagging_host(&self, vni: Vni) -> bool {
        let may_lag = |host: HostId| {
            let log = self.peers.get(&host).and_then(|peer| peer.logs.get(&vni));
            let heard = log.filter(|log| log.have() != Position::default());
            !self.is_up(host) || !heard.map_or(self.is_neighbour(host), PeerLog::is_complete)
        };
        let mut hosts = self.state.participants(vni).into_iter();
        hosts.any(|host| host != self.me && may_lag(host))
    }

    /// The other hosts' logs of a network of interest. What a manager only keeps to reflect it is
    /// not in its agent's tables, and must not get there.
    fn logs(&self, vni: Vni) -> impl Iterator<Item = (HostId, &PeerLog)> {
        let peers = self.is_of_interest(vni).then_some(&self.peers).into_iter();
        peers
            .flatten()
            .filter_map(move |(id, peer)| Some((*id, peer.logs.get(&vni)?)))
    }

    /// Sets the networks whose endpoints are reported to the agent. Endpoints in networks that are
    /// no longer among them go down. Returns false if they are the same as before.
    pub fn set_interest(&mut self, attached: BTreeSet<Vni>) -> bool {
        if attached == self.attached {
            return false;
        }
        let before = std::mem::replace(&mut self.attached, attached);
        for vni in before.difference(&self.attached.clone()) {
            self.tell_all(*vni, |host, endpoint| Event::EndpointDown {
                host,
                endpoint,
            });
            self.tell_all_groups(*vni, |_| BTreeSet::new());
            self.unsynced.retain(|(_, other)| other != vni);
            self.drop_unwanted(*vni);
        }
        for vni in self.attached.clone().difference(&before) {
            self.add_logs(*vni);
            self.tell_all(*vni, |host, endpoint| Event::EndpointUp { host, endpoint });
            self.tell_all_groups(*vni, BTreeSet::clone);
        }
        self.fit_neighbours();
        true
    }

    /// Follows a network without telling the agent, until [`ClusterView::look_away`].
    pub fn look(&mut self, vni: Vni) {
        *self.looked.entry(vni).or_default() += 1;
        self.add_logs(vni);
        self.fit_neighbours();
    }

    /// Ends a [`ClusterView::look`].
    pub fn look_away(&mut self, vni: Vni) {
        if let Some(count) = self.looked.get_mut(&vni) {
            *count -= 1;
            if *count == 0 {
                self.looked.remove(&vni);
                self.drop_unwanted(vni);
                self.fit_neighbours();
            }
        }
    }

    fn is_of_interest(&self, vni: Vni) -> bool {
        self.attached.contains(&vni) || self.looked.contains_key(&vni)
    }

    /// Whether the hosts of a network are followed.
    fn wants(&self, vni: Vni) -> bool {
        self.is_of_interest(vni) || self.reflector.networks.contains(&vni)
    }

    /// Starts following all hosts that take part in a network.
    fn add_logs(&mut self, vni: Vni) {
        for host in self.state.participants(vni) {
            self.add_log(host, vni);
        }
    }

    /// Starts following another member in a network, unless it is followed there already.
    fn add_log(&mut self, host: HostId, vni: Vni) {
        if let Some(peer) = self.peer(host)
            && let Entry::Vacant(place) = peer.logs.entry(vni)
        {
            peer.revision += 1;
            place.insert(PeerLog::new(vni, peer.revision));
            self.ask_reflector(host);
        }
    }

    /// Stops following a network, unless it is still of interest.
    fn drop_unwanted(&mut self, vni: Vni) {
        if !self.wants(vni) {
            self.peers.values_mut().for_each(|peer| {
                peer.drop_log(vni);
            });
        }
    }

    /// What is known of another member. From now on, something is.
    fn peer(&mut self, host: HostId) -> Option<&mut Peer> {
        let is_peer = self.is_peer(host);
        is_peer.then(|| self.peers.entry(host).or_default())
    }

    /// `host` is alive. Must be called before any of its logs are taken. Returns true if it must be
    /// asked for its logs again: then poll its follower, whose stream may have stayed open.
    pub fn up(&mut self, host: HostId) -> bool {
        let Some(peer) = self.peers.get_mut(&host) else {
            return false;
        };
        let revision = peer.revision;
        peer.awaited = false;
        if peer.down.take().is_some() {
            peer.ask_anew();
            let member = self.state.host(host).cloned();
            self.events.extend(member.map(Event::MemberUp));
        }
        self.set_lost(host, false);
        self.revision(host) != revision
    }

    /// `host` no longer answers. Its endpoints stay, since its data path may still work.
    pub fn down(&mut self, host: HostId, now: Instant) {
        let Some(peer) = self.peer(host) else {
            return;
        };
        if std::mem::take(&mut peer.awaited) || peer.down.is_none() {
            peer.down = Some(now);
            self.events.push_back(Event::MemberDown(host));
        }
        self.set_lost(host, true);
    }

    /// Starts the retention time of a host that is down again, because its data path answers.
    pub fn retain(&mut self, host: HostId, now: Instant) {
        let peer = self.peers.get_mut(&host);
        if let Some(since) = peer.and_then(|peer| peer.down.as_mut()) {
            *since = now;
        }
    }

    /// Withdraws a host's endpoints at once, because its data path is dead too. They come back when
    /// the host is up again, when it is followed on a new stream, or after its next digest.
    pub fn forget(&mut self, host: HostId) {
        let Some(peer) = self.peers.get_mut(&host) else {
            return;
        };
        peer.forgotten = true;
        let mut gone = Vec::new();
        for (vni, log) in &mut peer.logs {
            gone.push((*vni, log.forget(&mut peer.account)));
        }
        let mut is_told = false;
        for (vni, diffs) in gone {
            if !diffs.is_empty() && self.attached.contains(&vni) {
                self.unsynced.insert((host, vni));
                if !std::mem::replace(&mut is_told, true) {
                    self.events.push_back(Event::MemberUnreachable(host));
                }
            }
            self.tell(host, vni, diffs);
        }
        if self.is_up(host) {
            self.ask_reflector(host);
        }
    }

    /// Withdraws the endpoints of hosts that have been down for longer than the retention time, and
    /// replaces a reflector that is down. Call this a few times a second.
    pub fn expire(&mut self, now: Instant) {
        self.tick_client(now);
        self.report_absent(now);
        let late = self.peers.iter().filter(|(_, peer)| {
            let silence = peer.down.map(|since| now.saturating_duration_since(since));
            peer.account.records > 0 && silence.is_some_and(|silence| silence >= self.retention)
        });
        let late: Vec<HostId> = late.map(|(id, _)| *id).collect();
        late.into_iter().for_each(|id| self.forget(id));
    }

    /// The logs wanted from a host, with how much of each is known.
    pub(crate) fn wanted(&self, host: HostId) -> impl Iterator<Item = (Vni, &PeerLog)> {
        let peer = self.peers.get(&host).into_iter();
        peer.flat_map(|peer| peer.logs.iter().map(|(vni, log)| (*vni, log)))
    }

    /// Whether `host` is a manager, so that its word on the cluster state counts. If not, counts a
    /// refusal.
    pub(crate) fn takes_state_of(&mut self, host: HostId) -> bool {
        let manager = self.is_manager(host);
        self.state_refused += u64::from(!manager);
        manager
    }

    /// Rises whenever the logs wanted from a host change, or must be asked for again.
    pub(crate) fn revision(&self, host: HostId) -> u64 {
        self.peers.get(&host).map_or(0, |peer| peer.revision)
    }
}

impl Peer {
    /// After [`ClusterView::forget`], makes the follower ask for all logs again, even if the stream
    /// stayed open.
    fn ask_anew(&mut self) {
        if std::mem::take(&mut self.forgotten) {
            for log in self.logs.values_mut() {
                self.revision += 1;
                log.renumber(self.revision);
            }
        }
    }

    /// Returns the endpoints that were visible, as withdrawn.
    fn drop_log(&mut self, vni: Vni) -> Vec<Diff> {
        let Some(mut log) = self.logs.remove(&vni) else {
            return Vec::new();
        };
        self.revision += 1;
        log.forget(&mut self.account)
    }
}

#[cfg(test)]
mod tests;
