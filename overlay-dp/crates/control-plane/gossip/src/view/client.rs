//! Large networks on a worker. It isn't connected with most of their hosts, and hears of them from
//! one manager, its reflector. Where no reflector helps, it connects with them after all.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_core::cluster_state::MAX_FIRST_HOSTS;
use overlay_core::model::{HostId, Vni};

use super::ClusterView;
use crate::recent::Recent;
use crate::wire::{Position, Reflected, mix};

/// Others are preferred to a manager that has been connected for less time. It may have just
/// started, and still be calling the other hosts.
const WARM_UP: Duration = Duration::from_secs(30);
/// How long to wait for a reflector. A manager restarts in less time.
const WITHOUT_REFLECTOR: Duration = Duration::from_secs(3);
/// How long the reflector may be without contact with a host before this one calls it. By then
/// agents have restarted, and dead hosts are forgotten.
const WITHOUT_CONTACT: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Client {
    /// Connected hosts whose version can reflect, and since when they are connected.
    candidates: BTreeMap<HostId, Instant>,
    reflector: Option<HostId>,
    /// Since when there is no reflector.
    alone_since: Option<Instant>,
    /// That has been too long.
    gave_up: bool,
    /// The hosts that the reflector has lost, and since when.
    lost: BTreeMap<HostId, Instant>,
    /// Those of them that this host calls itself.
    called: BTreeSet<HostId>,
    /// Hosts to ask the reflector about.
    questions: Recent<HostId>,
    /// The end of `questions` at the last [`ClusterView::has_news_for_reflector`].
    announced: u64,
}

impl ClusterView {
    /// The manager from which this worker hears of large networks.
    pub fn reflector(&self) -> Option<HostId> {
        self.client.reflector
    }

    /// The hosts that are down, as the reflector says.
    pub fn reported_down(&self) -> impl Iterator<Item = HostId> {
        let lost = self.client.lost.keys().copied();
        lost.filter(|host| !self.is_up(*host))
    }

    /// Whether there is more to ask than at the last call, or another manager to ask. If so, poll
    /// the followers.
    pub fn has_news_for_reflector(&mut self) -> bool {
        let end = self.client.questions.end();
        std::mem::replace(&mut self.client.announced, end) != end
    }

    /// The networks that this host wants to hear of from `host` as its reflector.
    pub(crate) fn reflected_by(&self, host: HostId) -> BTreeSet<Vni> {
        if self.client.reflector != Some(host) {
            return BTreeSet::new();
        }
        let large = self.large.iter().copied();
        large.filter(|vni| self.wants(*vni)).collect()
    }

    pub(crate) fn questions(&self) -> &Recent<HostId> {
        &self.client.questions
    }

    /// How much of these hosts' logs to tell the reflector that this one has. It is nothing for
    /// hosts that are down, so that the answer says whether they still are.
    pub(crate) fn positions(&self, vni: Vni, hosts: &BTreeSet<HostId>) -> Vec<(HostId, Position)> {
        let position = |host: &HostId| {
            let log = self.peers.get(host)?.logs.get(&vni)?;
            match self.is_up(*host) && !self.client.lost.contains_key(host) {
                true => Some((*host, log.have())),
                false => Some((*host, Position::default())),
            }
        };
        hosts.iter().filter_map(position).collect()
    }

    /// Takes what the reflector says. Whether a neighbour is alive, this host finds out by itself.
    pub(crate) fn take_reflected(&mut self, news: Reflected, now: Instant) {
        match news {
            Reflected::StartOver => self.ask_reflector_for_all(),
            Reflected::Lost(host) if self.is_reflected(host) => {
                if let Entry::Vacant(place) = self.client.lost.entry(host) {
                    place.insert(now);
                    // This may be left from an earlier subscription, while the present one has told
                    // the reflector that the host is up here.
                    self.ask_reflector(host);
                }
                if !self.is_neighbour(host) {
                    self.down(host, now);
                }
            }
            Reflected::Lost(_) => {}
            Reflected::Log {
                host,
                vni,
                at,
                settled,
                endpoints,
                groups,
            } => {
                self.client.lost.remove(&host);
                if !self.is_neighbour(host) {
                    self.up(host);
                }
                if self.is_up(host) {
                    self.snapshot(host, vni, at, settled, (endpoints, groups));
                }
            }
            Reflected::Change {
                host,
                vni,
                at: Position { incarnation, seq },
                change,
            } => {
                let changes = vec![change];
                if self.is_up(host) && self.changes(host, vni, incarnation, seq, changes).is_err() {
                    self.ask_reflector(host);
                }
            }
        }
    }

    /// A host whose version can reflect has greeted this one.
    pub(crate) fn add_candidate(&mut self, host: HostId, now: Instant) {
        self.client.candidates.insert(host, now);
        self.choose_reflector(now);
    }

    /// The last connection with a host has ended.
    pub(super) fn remove_candidate(&mut self, host: HostId, now: Instant) {
        self.client.candidates.remove(&host);
        self.choose_reflector(now);
    }

    /// Call this when what is known of a host may be less than the reflector has said.
    pub(super) fn ask_reflector(&mut self, host: HostId) {
        if self.client.reflector.is_some() && self.is_reflected(host) {
            self.client.questions.push(host);
        }
    }

    pub(super) fn ask_reflector_for_all(&mut self) {
        self.client.questions.reset();
    }

    /// Whether this host connects with the hosts of a network of interest, unless they are too
    /// many.
    pub(super) fn is_meshed(&self, vni: Vni) -> bool {
        self.client.gave_up || !self.large.contains(&vni)
    }

    /// The hosts that this one connects with to hear of a network.
    pub(super) fn sources(&self, vni: Vni) -> BTreeSet<HostId> {
        let all = self.is_meshed(vni).then(|| self.state.participants(vni));
        // Without a reflector, so many connections are known to work.
        let all = all.filter(|all| !self.large.contains(&vni) || all.len() <= MAX_FIRST_HOSTS);
        all.unwrap_or_else(|| {
            let called = self.client.called.iter().copied();
            called.filter(|host| self.is_peer(*host)).collect()
        })
    }

    /// Chooses the reflector again, and stops waiting for what it hasn't told.
    pub(super) fn tick_client(&mut self, now: Instant) {
        self.choose_reflector(now);
        let mut lost = std::mem::take(&mut self.client.lost);
        lost.retain(|host, _| self.is_reflected(*host));
        let is_dead = |host| self.peers.get(host).is_some_and(|peer| peer.forgotten);
        let called: BTreeSet<HostId> = (lost.iter())
            .filter(|(host, since)| now >= **since + WITHOUT_CONTACT && !is_dead(*host))
            .map(|(host, _)| *host)
            .collect();
        let client = &mut self.client;
        client.lost = lost;
        let gave_up = (client.alone_since).is_some_and(|since| now >= since + WITHOUT_REFLECTOR);
        if (gave_up, &called) != (client.gave_up, &client.called) {
            (client.gave_up, client.called) = (gave_up, called);
            self.fit_neighbours();
        }
    }

    /// Rendezvous hashing spreads the workers over the managers, and moves only those whose
    /// reflector comes or goes.
    fn choose_reflector(&mut self, now: Instant) {
        let is_worker = !self.is_manager(self.me);
        let candidates = is_worker.then_some(&self.client.candidates).into_iter();
        let chosen = (candidates.flatten())
            .filter(|(host, _)| self.is_manager(**host) && self.is_up(**host))
            .max_by_key(|(host, since)| (now >= **since + WARM_UP, mix(self.me.0, host.0)))
            .map(|(host, _)| *host);
        let client = &mut self.client;
        let is_alone = is_worker && chosen.is_none();
        client.alone_since = is_alone.then(|| client.alone_since.unwrap_or(now));
        if std::mem::replace(&mut client.reflector, chosen) != chosen {
            self.ask_reflector_for_all();
        }
    }

    /// Whether a host is followed in a large network.
    fn is_reflected(&self, host: HostId) -> bool {
        self.wanted(host).any(|(vni, _)| self.large.contains(&vni))
    }
}
