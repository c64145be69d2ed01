//! Large networks on a manager. It follows all their hosts, and passes on what they say, as a BGP
//! route reflector does. Managers hold the CA's key, so their word needs no signature.

use std::collections::BTreeSet;
use std::time::Duration;

use overlay_core::model::{HostId, Vni};

use super::ClusterView;
use super::state::Differences;
use crate::recent::Recent;
use crate::wire::{LogEntry, Position, Reflected};

/// Each followed host adds this to the pause between two messages to a client: 100 ms with 5,000
/// hosts. So all managers together send at most 50,000 of them in a second.
const PAUSE_PER_HOST: Duration = Duration::from_micros(20);

/// Something that clients must be told about a host's log.
pub(crate) struct Move {
    pub host: HostId,
    pub vni: Vni,
    /// `None` if they need [`ClusterView::reflect`].
    pub change: Option<(Position, LogEntry)>,
}

#[derive(Default)]
pub(super) struct Reflector {
    /// All large networks on a manager, and none on a worker.
    pub networks: BTreeSet<Vni>,
    moves: Recent<Move>,
    /// The end of `moves` at the last [`ClusterView::has_news_for_clients`].
    announced: u64,
}

impl ClusterView {
    /// Whether there is more to pass on than at the last call. If so, poll the leaders that
    /// [wait](crate::Leader::waits_to_reflect) for that.
    pub fn has_news_for_clients(&mut self) -> bool {
        let end = self.reflector.moves.end();
        std::mem::replace(&mut self.reflector.announced, end) != end
    }

    pub(crate) fn moves(&self) -> &Recent<Move> {
        &self.reflector.moves
    }

    /// How long to collect changes after a message to a client.
    pub(crate) fn reflector_pause(&self) -> Duration {
        PAUSE_PER_HOST * self.peers.len() as u32
    }

    /// What to say about a host to a client that has this much of its log. `None` if that is
    /// enough, or if this manager knows nothing yet: one that has just started must not report
    /// thousands of hosts as lost.
    pub(crate) fn reflect(&self, host: HostId, vni: Vni, have: Position) -> Option<Reflected> {
        self.reflector.networks.get(&vni)?;
        let peer = self.peers.get(&host)?;
        let log = peer.logs.get(&vni)?;
        match peer.lost {
            true => Some(Reflected::Lost(host)),
            false => (have < log.have()).then(|| log.reflect(host)),
        }
    }

    /// Whether [`ClusterView::reflect`] could say anything about a host.
    pub(crate) fn has_log(&self, host: HostId, vni: Vni) -> bool {
        let peer = self.peers.get(&host);
        peer.is_some_and(|peer| peer.logs.contains_key(&vni))
    }

    /// Notes that this host has lost contact with another one, or has it again.
    pub(super) fn set_lost(&mut self, host: HostId, lost: bool) {
        if let Some(peer) = self.peer(host)
            && std::mem::replace(&mut peer.lost, lost) != lost
        {
            for vni in peer.logs.keys().copied().collect::<Vec<Vni>>() {
                self.moved(host, vni, None);
            }
        }
    }

    /// Notes a change of a host's log for the clients, if the network has any.
    pub(super) fn moved(&mut self, host: HostId, vni: Vni, change: Option<(Position, LogEntry)>) {
        if self.reflector.networks.contains(&vni) {
            self.reflector.moves.push(Move { host, vni, change });
        }
    }

    /// Finds out which networks are large in a new cluster state, and has a manager follow them.
    /// Returns whether they are others than before.
    pub(super) fn fit_large_networks(&mut self, differences: &Differences) -> bool {
        let state = self.state.clone();
        let mut candidates = self.large.clone();
        match differences.all {
            true => candidates.extend(state.networks().map(|network| network.vni)),
            false => candidates.extend(differences.logs.keys().map(|(_, vni)| *vni)),
        }
        candidates.retain(|vni| state.is_large(*vni));
        let changed = std::mem::replace(&mut self.large, candidates) != self.large;
        if changed {
            self.ask_reflector_for_all();
        }
        let served = match self.is_manager(self.me) {
            true => self.large.clone(),
            false => BTreeSet::new(),
        };
        let before = std::mem::replace(&mut self.reflector.networks, served.clone());
        for vni in before.difference(&served) {
            self.drop_unwanted(*vni);
        }
        for vni in served.difference(&before) {
            self.add_logs(*vni);
            // Clients that knew of it earlier have asked in vain.
            self.reflector.moves.reset();
        }
        changed
    }
}
