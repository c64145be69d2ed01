//! All peers and the paths to them, without I/O. `now` is the time since some fixed moment.
//!
//! Peers are keyed by host and paths by VTEP: a static VTEP has no host, and a host that is down
//! shares its address with one that has taken it over.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use overlay_api::DataPath;
use overlay_cluster::MemberState;
use overlay_core::model::{Host, HostId, MacAddr, is_path_addr};
use overlay_dataplane::tables::{AgentState, NextHop};
use overlay_esp::keys::Reachability as EspVerdict;

use super::peer::Peer;
use super::probes::{FLOOR, ProbeSchedule};
use super::route::Route;

/// The MTU of a path that fragments. It leaves 1500 bytes after encryption.
const FRAGMENTED_MTU: u32 = 1542;

/// Returns SWIM's current verdict on a host. No event tells of a suspicion, or of a host that has
/// not been heard from since the start.
pub type Swim<'a> = &'a dyn Fn(HostId) -> Option<MemberState>;

/// What the table's owner must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write this VTEP's next hop and MTU to the maps.
    SetNextHop(IpAddr, Option<NextHop>),
    /// Withdraw a host's endpoints: neither its agent nor its data path answers.
    Withdraw(HostId),
    /// Have the kernel resolve this VTEP again on the interface with this index. It may have moved
    /// to a machine with another MAC, which the kernel would not notice soon.
    ResolveNeighbour(IpAddr, u32),
    /// Give up a host's private address for its NAT path.
    FallBack(HostId),
    /// Drain the tasks of a host whose agent has become silent, or stop draining them.
    SetSilent(HostId, bool),
}

/// Whether and how each peer is reachable.
#[derive(Debug)]
pub struct PeerTable {
    peers: HashMap<HostId, Peer>,
    /// An index of `peers` by their chosen addresses.
    by_vtep: BTreeSet<(IpAddr, HostId)>,
    /// An index of `peers` by their deadlines.
    deadlines: BTreeSet<(Duration, HostId)>,
    routes: HashMap<IpAddr, Route>,
    /// The measurements of each VTEP that has had a route.
    pub probes: ProbeSchedule,
    is_uplink_usable: bool,
}

impl PeerTable {
    /// Starts without peers.
    pub fn new() -> PeerTable {
        PeerTable {
            peers: HashMap::new(),
            by_vtep: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            routes: HashMap::new(),
            probes: ProbeSchedule::new(false),
            is_uplink_usable: true,
        }
    }

    /// Adds a host, or updates its addresses: the chosen one is its VTEP, and `default_addr` is the one
    /// that needs no proof. Returns its previous VTEP if it has moved.
    pub fn set_host(&mut self, host: Host, default_addr: IpAddr, now: Duration) -> Option<IpAddr> {
        let entry = self.peers.entry(host.id);
        entry.or_insert_with(|| Peer::new(host.clone(), default_addr));
        self.update(host.id, now, |peer| peer.set_addresses(host, default_addr))?
    }

    /// Removes a host, and returns its record. Its path stays until [`PeerTable::remove_vtep`].
    pub fn remove_host(&mut self, id: HostId) -> Option<Host> {
        Some(self.take(id)?.host().clone())
    }

    /// Handles SWIM's report that an agent is up. Returns for how long it was down, if it was.
    pub fn on_agent_up(&mut self, id: HostId, now: Duration) -> Option<Duration> {
        self.probes.trust(self.vtep_of(id)?);
        self.update(id, now, |peer| peer.on_up(now))?
    }

    /// Handles SWIM's report that an agent is down, and checks whether its data path answers.
    pub fn on_agent_down(&mut self, id: HostId, now: Duration) {
        self.update(id, now, |peer| peer.on_down(now));
        if let Some(vtep) = self.vtep_of(id) {
            self.probes.suspect(vtep, now);
        }
    }

    /// Handles the return of a host's endpoints. On a flapping link, they may be back while it still
    /// counts as dead. Without a new verdict, nothing would withdraw them again.
    pub fn on_resync(&mut self, id: HostId, now: Duration) {
        if let Some(peer) = self.peers.get(&id).filter(|peer| peer.is_down()) {
            self.probes.recheck(peer.host().vtep, now);
        }
    }

    /// Sets the MAC with which a peer has proven its private address in this host's LAN.
    pub fn set_proven_mac(&mut self, id: HostId, mac: Option<MacAddr>) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.proven_mac = mac;
        }
    }

    /// Sets the verdict of the ESP probes.
    pub fn set_esp(&mut self, id: HostId, verdict: EspVerdict) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.esp = verdict;
        }
    }

    /// Sets the route to a VTEP, and measures the path if it is a new one.
    pub fn set_route(&mut self, vtep: IpAddr, route: Route, swim: Swim<'_>, now: Duration) {
        let before = self.routes.insert(vtep, route).unwrap_or_default();
        if let Some(hop) = route.changed_hop(before) {
            self.probes.watch(vtep, hop.mtu, now);
        }
        if self.peers_at(vtep).any(|peer| peer.is_misrouted(route)) {
            self.probes.mark_changed(vtep);
        }
        if before.is_blocked(vtep) && !route.is_blocked(vtep) {
            self.recheck_if_down(vtep, swim, now);
        }
    }

    /// Forgets the path to a VTEP that no host or static entry uses any more.
    pub fn remove_vtep(&mut self, vtep: IpAddr, now: Duration) {
        self.routes.remove(&vtep);
        self.probes.forget(vtep);
        self.refresh_peers_at(vtep, now);
    }

    /// Sets whether the uplink works. While it doesn't, silence says nothing about a peer.
    pub fn set_uplink_usable(&mut self, is_usable: bool, swim: Swim<'_>, now: Duration) {
        if !std::mem::replace(&mut self.is_uplink_usable, is_usable) && is_usable {
            for vtep in self.host_vteps().collect::<Vec<_>>() {
                self.recheck_if_down(vtep, swim, now);
            }
        }
    }

    /// When [`PeerTable::poll`] is due.
    pub fn deadline(&self) -> Option<Duration> {
        let first = self.deadlines.first().map(|(at, _)| *at);
        self.probes
            .has_changed()
            .then_some(Duration::ZERO)
            .or(first)
    }

    /// Applies the probes' results and the expired deadlines to the peers.
    pub fn poll(&mut self, swim: Swim<'_>, now: Duration) -> Vec<Action> {
        let mut actions = Vec::new();
        for vtep in self.probes.take_changed() {
            self.refresh_peers_at(vtep, now);
            self.on_path_changed(vtep, &mut actions);
        }
        while let Some(&(at, id)) = self.deadlines.first()
            && at <= now
        {
            let is_alive = swim(id) == Some(MemberState::Alive);
            if self.update(id, now, |peer| peer.on_timeout(is_alive, now)) == Some(true) {
                actions.push(Action::FallBack(id));
            }
            let changed = self.update(id, now, |peer| peer.silence.on_timeout(now));
            actions.extend(
                changed
                    .flatten()
                    .map(|is_silent| Action::SetSilent(id, is_silent)),
            );
        }
        actions
    }

    /// One peer.
    pub fn peer(&self, id: HostId) -> Option<&Peer> {
        self.peers.get(&id)
    }

    /// All peers, in no order.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values()
    }

    /// The peers that have a VTEP.
    pub fn peers_at(&self, vtep: IpAddr) -> impl Iterator<Item = &Peer> {
        let range = (vtep, HostId(0))..=(vtep, HostId(u64::MAX));
        self.by_vtep
            .range(range)
            .filter_map(|(_, id)| self.peer(*id))
    }

    /// The best state of the agents at a VTEP.
    pub fn agent_state(&self, vtep: IpAddr) -> AgentState {
        let states = self.peers_at(vtep).map(Peer::agent_state);
        states.min().unwrap_or_default()
    }

    /// A peer's chosen address.
    pub fn vtep_of(&self, id: HostId) -> Option<IpAddr> {
        Some(self.peer(id)?.host().vtep)
    }

    /// The chosen addresses of all peers, in no order.
    pub fn host_vteps(&self) -> impl Iterator<Item = IpAddr> {
        self.peers().map(|peer| peer.host().vtep)
    }

    /// The maps' entry for a VTEP: its route, limited to the measured MTU unless larger packets are
    /// fragmented. A peer in the LAN has none while anyone else might get its frames: switches
    /// flood those for a MAC that is gone.
    pub fn next_hop(&self, vtep: IpAddr) -> Option<NextHop> {
        let route = *self.routes.get(&vtep)?;
        let is_silent = || self.probes.data_path(vtep) == DataPath::Silent;
        let may_leak = |peer: &Peer| peer.is_misrouted(route) || peer.is_on_lan() && is_silent();
        if self.peers_at(vtep).any(may_leak) {
            return None;
        }
        let hop = route.next_hop(self.probes.mtu(vtep))?;
        let mtu = if is_path_addr(vtep) {
            FRAGMENTED_MTU
        } else {
            hop.mtu
        };
        Some(NextHop { mtu, ..hop })
    }

    /// The largest unencrypted inner packet that fits on the path to a VTEP. Where larger ones are
    /// fragmented, a path counts as narrow until it is measured.
    pub fn inner_mtu(&self, vtep: IpAddr) -> Option<u32> {
        let mtu = self
            .probes
            .mtu(vtep)
            .or(is_path_addr(vtep).then_some(FLOOR));
        Some(self.routes.get(&vtep)?.next_hop(mtu)?.mtu)
    }

    /// When a peer last answered a probe at its chosen address.
    pub fn last_reply(&self, id: HostId) -> Option<Duration> {
        self.probes.report(self.vtep_of(id)?)?.last_reply
    }

    /// The hosts whose agents are down while their data paths answer. Their endpoints must stay.
    pub fn forwarding_without_agent(&self) -> Vec<HostId> {
        let down = self.peers().filter(|peer| peer.is_down()).map(Peer::host);
        let answering = down.filter(|host| self.probes.data_path(host.vtep) == DataPath::Answers);
        answering.map(|host| host.id).collect()
    }

    fn on_path_changed(&self, vtep: IpAddr, actions: &mut Vec<Action>) {
        let Some((report, route)) = self.probes.report(vtep).zip(self.routes.get(&vtep)) else {
            return;
        };
        actions.push(Action::SetNextHop(vtep, self.next_hop(vtep)));
        if report.dead && self.is_uplink_usable && !route.is_blocked(vtep) {
            let peer = self.peers_at(vtep).max_by_key(|peer| peer.is_down());
            actions.extend(peer.map(|peer| Action::Withdraw(peer.host().id)));
        }
        if let Some(peer) = self.peers_at(vtep).find(|peer| peer.is_on_lan()) {
            actions.extend(
                peer.is_misrouted(*route)
                    .then_some(Action::FallBack(peer.host().id)),
            );
        } else if report.dead || report.path == DataPath::Silent {
            let link = route.shared_link(vtep);
            actions.extend(link.map(|ifindex| Action::ResolveNeighbour(vtep, ifindex)));
        }
    }

    /// Checks again whether the host at a VTEP is dead, because a fault on this side is over.
    fn recheck_if_down(&mut self, vtep: IpAddr, swim: Swim<'_>, now: Duration) {
        let is_down = |peer: &Peer| swim(peer.host().id) == Some(MemberState::Down);
        if self.peers_at(vtep).any(is_down) {
            self.probes.recheck(vtep, now);
        }
    }

    fn refresh_peers_at(&mut self, vtep: IpAddr, now: Duration) {
        let ids: Vec<HostId> = self.peers_at(vtep).map(|peer| peer.host().id).collect();
        for id in ids {
            self.update(id, now, |_| ());
        }
    }

    /// Changes a peer, gives it the verdict on its chosen address, and updates the indexes.
    fn update<T>(
        &mut self,
        id: HostId,
        now: Duration,
        change: impl FnOnce(&mut Peer) -> T,
    ) -> Option<T> {
        let mut peer = self.take(id)?;
        let result = change(&mut peer);
        let vtep = peer.host().vtep;
        peer.on_data_path(self.probes.report(vtep).map(|it| it.path), now);
        peer.silence.on_swim(peer.is_down(), now);
        self.by_vtep.insert((vtep, id));
        self.deadlines.extend(peer.deadline().map(|at| (at, id)));
        self.peers.insert(id, peer);
        Some(result)
    }

    fn take(&mut self, id: HostId) -> Option<Peer> {
        let peer = self.peers.remove(&id)?;
        self.by_vtep.remove(&(peer.host().vtep, id));
        if let Some(at) = peer.deadline() {
            self.deadlines.remove(&(at, id));
        }
        Some(peer)
    }
}
