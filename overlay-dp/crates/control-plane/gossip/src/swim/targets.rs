//! Chooses which members to ping.

use std::collections::BTreeSet;
use std::time::Duration;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::HostId;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::config::{HOSTS_PER_THROTTLE_STEP, NEARBY_RTT};
use super::members::Members;
use super::packet::Id;

#[derive(Default)]
pub(super) struct Targets {
    /// The rest of this pass over all members, in random order.
    pass: Vec<HostId>,
    /// The hosts that this one watches.
    watched: BTreeSet<HostId>,
    last_watched: Option<HostId>,
    last_nearby: Option<HostId>,
    /// Managers that this host doesn't watch. Everybody is connected with them, so in a large
    /// cluster they are only pinged at one in `throttle` of their turns.
    throttled: BTreeSet<HostId>,
    throttle: usize,
    throttled_turns: usize,
}

impl Targets {
    pub fn configure(&mut self, me: HostId, state: &ClusterState) {
        self.watched = state.watchers(me);
        self.throttle = state.hosts().count() / HOSTS_PER_THROTTLE_STEP;
        let managers = state.managers().map(|host| host.id);
        let throttled = managers.filter(|id| self.throttle > 1 && !self.watched.contains(id));
        self.throttled = throttled.collect();
    }

    pub fn is_throttled(&self, host: HostId) -> bool {
        self.throttled.contains(&host)
    }

    /// The members to ping in one interval, or `None` if no member is active.
    pub fn next(
        &mut self,
        members: &Members,
        round_trip: impl Fn(HostId) -> Duration,
        rng: &mut StdRng,
    ) -> Option<Vec<Id>> {
        let random = self.next_random(members, rng)?;
        let mut targets = Vec::new();
        if !self.skips_turn(random.host()) {
            targets.push(random);
        }
        // Members that are far away, or that others watch, must not make it slower to notice the
        // death of a close one, or of one that this host watches.
        let is_nearby = |host| round_trip(host) <= NEARBY_RTT;
        if !is_nearby(random.host()) {
            targets.extend(round_robin(members, &mut self.last_nearby, is_nearby));
        }
        let is_watched = |host| self.watched.contains(&host);
        if !is_watched(random.host()) {
            targets.extend(round_robin(members, &mut self.last_watched, is_watched));
        }
        Some(targets)
    }

    fn next_random(&mut self, members: &Members, rng: &mut StdRng) -> Option<Id> {
        loop {
            if self.pass.is_empty() {
                self.pass.extend(members.active().map(Id::host));
                self.pass.shuffle(rng);
            }
            let member = members.get(self.pass.pop()?);
            if let Some(member) = member.filter(|member| member.is_active()) {
                return Some(member.id);
            }
        }
    }

    fn skips_turn(&mut self, host: HostId) -> bool {
        if !self.is_throttled(host) {
            return false;
        }
        self.throttled_turns = (self.throttled_turns + 1) % self.throttle;
        self.throttled_turns != 0
    }
}

/// Moves `last` on to the next active member that is `eligible`.
fn round_robin(
    members: &Members,
    last: &mut Option<HostId>,
    eligible: impl Fn(HostId) -> bool,
) -> Option<Id> {
    let candidates = members.active().filter(|id| eligible(id.host()));
    let next = candidates.min_by_key(|id| (Some(id.host()) <= *last, id.host))?;
    *last = Some(next.host());
    Some(next)
}
