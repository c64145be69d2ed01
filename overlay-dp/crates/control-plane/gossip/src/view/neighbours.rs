//! The hosts that this one stays connected with.

use std::collections::BTreeSet;
use std::time::Instant;

use overlay_core::model::{HostId, Vni};

use super::ClusterView;
use super::state::Differences;
use crate::Event;
use crate::swim::{Liveness, Swim};

#[derive(Default)]
pub(super) struct Neighbours {
    /// As the cluster state says. Each of them knows that, too.
    mutual: BTreeSet<HostId>,
    /// The others in networks that interest this host, but in which it has no addresses, or of
    /// which no reflector tells it.
    followed: BTreeSet<HostId>,
    changed: bool,
}

impl ClusterView {
    /// The members that this host needs a connection with: those that the cluster state calls its
    /// [neighbours](overlay_core::cluster_state::ClusterState::neighbours), and all in networks of
    /// interest of which it doesn't hear from a reflector.
    pub fn neighbours(&self) -> BTreeSet<HostId> {
        let Neighbours {
            mutual, followed, ..
        } = &self.neighbours;
        mutual.union(followed).copied().collect()
    }

    /// Whether a member is one of [`ClusterView::neighbours`].
    pub fn is_neighbour(&self, host: HostId) -> bool {
        self.is_mutual(host) || self.neighbours.followed.contains(&host)
    }

    /// Whether a member is a neighbour, and considers this host to be one.
    pub fn is_mutual(&self, host: HostId) -> bool {
        self.neighbours.mutual.contains(&host)
    }

    /// Whether the neighbours have changed since the last call.
    pub fn has_new_neighbours(&mut self) -> bool {
        std::mem::take(&mut self.neighbours.changed)
    }

    /// Whom to tell that a host doesn't answer. A worker that has `found` that out by itself tells
    /// the managers. These tell everybody who is connected with that host.
    pub fn concerned(&self, host: HostId, found: bool) -> BTreeSet<HostId> {
        let managers = || self.state.managers().map(|manager| manager.id);
        match self.is_manager(self.me) {
            true => self.state.neighbours(host),
            false if found => managers().collect(),
            false => BTreeSet::new(),
        }
    }

    /// Call this when the last connection with a host has ended, or none could be made.
    pub fn unlinked(&mut self, swim: &mut Swim, host: HostId, now: Instant) {
        self.remove_candidate(host, now);
        if !self.is_neighbour(host) {
            self.ask_reflector(host);
            return swim.forget(host);
        }
        self.set_lost(host, true);
        match swim.state(host) {
            // The host may be up only because it was connected, without SWIM ever having seen it
            // alive. Then nothing else marks it as down.
            None | Some(Liveness::Down) => self.down(host, now),
            Some(_) => swim.disconnected(host, now),
        }
    }

    /// Call this after every change that may make other hosts neighbours. If it does, returns true,
    /// and the agent is told.
    pub(super) fn fit_neighbours(&mut self) -> bool {
        let mutual = self.state.neighbours(self.me);
        let interest = self.attached.iter().chain(self.looked.keys());
        let followed = interest.flat_map(|vni| self.sources(*vni));
        let followed = followed.filter(|host| *host != self.me && !mutual.contains(host));
        let followed: BTreeSet<HostId> = followed.collect();
        let before = &self.neighbours;
        let changed = mutual != before.mutual || followed != before.followed;
        if changed {
            let stays = |host: &HostId| mutual.contains(host) || followed.contains(host);
            for host in self.neighbours().into_iter().filter(|host| !stays(host)) {
                self.ask_reflector(host);
            }
            self.neighbours = Neighbours {
                mutual,
                followed,
                changed: true,
            };
            self.events.push_back(Event::HostsChanged);
        }
        changed
    }

    /// Whether a new cluster state may make other hosts neighbours.
    pub(super) fn concern_neighbours(&self, differences: &Differences) -> bool {
        let has = |vni: Vni| self.state.grants(self.me, vni).next().is_some();
        let is_behind_nat = |id| self.state.host(id).is_some_and(|it| it.is_behind_nat());
        let has_paths = self.state.nat_traversal().is_some();
        let needs_keys =
            |host| has_paths && (host == self.me || is_behind_nat(host) || is_behind_nat(self.me));
        let touched = differences.logs.keys();
        let mut touched = touched.filter(|(host, vni)| self.is_meshed(*vni) || needs_keys(*host));
        differences.all
            || !differences.hosts.is_empty()
            || touched.any(|(host, vni)| *host == self.me || self.wants(*vni) || has(*vni))
    }
}
