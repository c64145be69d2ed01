//! The part of a stream that is about large networks: a worker's [`Subscription`], and the [`Feed`]
//! with which its reflector answers. Logs keep their owners' positions, so it does no harm to hear
//! a change twice, and another manager can go on where one has stopped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Instant;

use overlay_core::cluster_state::MAX_NETWORKS;
use overlay_core::format::Only;
use overlay_core::model::{HostId, Vni};

use super::Fault;
use crate::log::{cost, cost_of_change, cost_of_groups};
use crate::view::{ClusterView, Move};
use crate::wire::{FULL, FollowerMessage, Position, Reflected};

/// What a follower has asked its leader to reflect.
#[derive(Default)]
pub(super) struct Subscription {
    networks: BTreeSet<Vni>,
    /// In [`ClusterView::questions`].
    cursor: u64,
    unsent: VecDeque<FollowerMessage>,
}

impl Subscription {
    /// The next message for `leader`, if any.
    pub fn poll(&mut self, leader: HostId, view: &ClusterView) -> Option<FollowerMessage> {
        if self.unsent.is_empty() {
            self.update(view.reflected_by(leader), view);
        }
        self.unsent.pop_front()
    }

    fn update(&mut self, wanted: BTreeSet<Vni>, view: &ClusterView) {
        for vni in self.networks.difference(&wanted) {
            let stop = FollowerMessage::StopReflecting(*vni, Only);
            self.unsent.push_back(stop);
        }
        for vni in &wanted {
            let (hosts, is_all) = match view.questions().since(self.cursor) {
                Some(hosts) if self.networks.contains(vni) => (hosts.copied().collect(), false),
                _ => (view.state().participants(*vni), true),
            };
            let positions = view.positions(*vni, &hosts);
            if is_all || !positions.is_empty() {
                let ask = FollowerMessage::Reflect(*vni, positions, Only);
                self.unsent.push_back(ask);
            }
        }
        (self.networks, self.cursor) = (wanted, view.questions().end());
    }
}

/// What a leader reflects to its follower.
#[derive(Default)]
pub(super) struct Feed {
    networks: BTreeSet<Vni>,
    /// In [`ClusterView::moves`]. `None` while there are no networks.
    cursor: Option<u64>,
    /// What the follower has asked for since the last poll.
    asked: Vec<(Vni, Vec<(HostId, Position)>)>,
    /// Logs to send as a whole, unless the follower has enough of them.
    owed: BTreeMap<(Vni, HostId), Position>,
    /// Until when changes are collected.
    paused: Option<Instant>,
}

impl Feed {
    /// Takes a [`FollowerMessage::Reflect`].
    pub fn start(&mut self, vni: Vni, positions: Vec<(HostId, Position)>) -> Result<(), Fault> {
        self.networks.insert(vni);
        self.asked.push((vni, positions));
        match self.networks.len() > MAX_NETWORKS {
            true => Err(Fault::Protocol("too many networks")),
            false => Ok(()),
        }
    }

    /// Takes a [`FollowerMessage::StopReflecting`].
    pub fn stop(&mut self, vni: Vni) {
        self.networks.remove(&vni);
        self.owed.retain(|(of, _), _| *of != vni);
        if self.networks.is_empty() {
            *self = Feed::default();
        }
    }

    /// When to poll, if changes are being collected.
    pub fn deadline(&self) -> Option<Instant> {
        self.paused
    }

    /// Whether the next change is to be sent at once.
    pub fn is_waiting(&self) -> bool {
        !self.networks.is_empty() && self.paused.is_none()
    }

    /// What to send now. Changes come first, so that they don't wait for thousands of logs.
    pub fn poll(&mut self, view: &ClusterView, now: Instant) -> Vec<Reflected> {
        for (vni, positions) in self.asked.drain(..) {
            let known = (positions.into_iter()).filter(|(host, _)| view.has_log(*host, vni));
            let known = known.map(|(host, have)| ((vni, host), have));
            self.owed.extend(known);
        }
        self.paused = self.paused.filter(|until| now < *until);
        let mut batch = Batch::default();
        if self.is_waiting() {
            self.add_moves(view, &mut batch);
            while !batch.is_full()
                && let Some(((vni, host), have)) = self.owed.pop_first()
            {
                batch.add(view.reflect(host, vni, have));
            }
            if !batch.news.is_empty() && !batch.is_full() {
                self.paused = Some(now + view.reflector_pause());
            }
        }
        batch.news
    }

    fn add_moves(&mut self, view: &ClusterView, batch: &mut Batch) {
        let cursor = self.cursor.get_or_insert(view.moves().end());
        let Some(mut moves) = view.moves().since(*cursor) else {
            *cursor = view.moves().end();
            self.owed.clear();
            return batch.add(Some(Reflected::StartOver));
        };
        while !batch.is_full()
            && let Some(Move { host, vni, change }) = moves.next()
        {
            *cursor += 1;
            let (host, vni) = (*host, *vni);
            match change.clone() {
                _ if !self.networks.contains(&vni) => {}
                None => _ = self.owed.insert((vni, host), Position::default()),
                Some(_) if self.owed.contains_key(&(vni, host)) => {}
                Some((at, change)) => batch.add(Some(Reflected::Change {
                    host,
                    vni,
                    at,
                    change,
                })),
            }
        }
    }
}

/// What is sent together.
#[derive(Default)]
struct Batch {
    news: Vec<Reflected>,
    bytes: usize,
}

impl Batch {
    fn add(&mut self, news: Option<Reflected>) {
        self.bytes += match &news {
            Some(Reflected::Change { change, .. }) => cost_of_change(change),
            Some(Reflected::Log {
                endpoints, groups, ..
            }) => {
                let endpoints: usize = endpoints.iter().map(|endpoint| cost(endpoint)).sum();
                endpoints + cost_of_groups(groups.as_ref().map_or(0, |groups| groups.len()))
            }
            _ => 0,
        };
        self.news.extend(news);
    }

    fn is_full(&self) -> bool {
        self.bytes >= FULL
    }
}
