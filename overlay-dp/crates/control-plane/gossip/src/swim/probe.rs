//! How this host finds out whether a member is alive: it pings it, has others ping it, notifies it
//! that it is suspected, and in the end declares it down.
//!
//! A probe begins with a ping, or with another host's update. Such an update is never believed, so
//! no host can have another one declared down that answers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use overlay_core::model::HostId;
use rand::seq::SliceRandom;

use super::config::{
    DIRECT_TIMEOUT, FANOUT, INDIRECT_TIMEOUT, NOTICE_INTERVAL, NOTICE_RTT_SHARE, PING_INTERVAL,
    REFUTED_HOLD, SUSPECT_NOTICES,
};
use super::packet::{Id, Liveness, Member, Message};
use super::{Output, Swim, Timer};

/// There is at most one probe of each member, and its [`Timer::Probe`] is set.
pub(super) struct Probe {
    phase: Phase,
    /// The members that were asked to ping the target.
    relays: Vec<HostId>,
    /// Whether this host began the probe by itself, and not because of another's update.
    own: bool,
    /// Whether the target was heard since the probe began, by this host or by a relay.
    heard: bool,
}

impl Probe {
    /// Whether the probe is a ping that has been answered.
    pub fn is_acked(&self) -> bool {
        self.heard && self.phase == Phase::Direct
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Direct,
    Indirect,
    /// The target has been sent this many notices that it is suspected.
    Suspected(u32),
    /// The target has refuted that. For a while, others' updates start no new probe.
    Refuted,
}

impl Swim {
    /// Pings the members whose turn it is. The timer stops while no member is active.
    pub(super) fn ping(&mut self, round_trip: impl Fn(HostId) -> Duration, now: Instant) {
        let Some(targets) = self.targets.next(&self.members, &round_trip, &mut self.rng) else {
            return;
        };
        for target in targets {
            let host = target.host();
            self.send(target, Message::Ping(0));
            if self.probes.get(&host).is_none_or(|probe| probe.heard) {
                self.start_probe(host, Phase::Direct, now + DIRECT_TIMEOUT + round_trip(host));
            }
        }
        self.timers.set(Timer::Ping, now + PING_INTERVAL);
    }

    pub(super) fn start_probe(&mut self, host: HostId, phase: Phase, until: Instant) {
        let probe = Probe {
            phase,
            relays: Vec::new(),
            own: phase == Phase::Direct,
            heard: false,
        };
        self.probes.insert(host, probe);
        self.timers.set(Timer::Probe(host), until);
    }

    /// Records that `from` has sent a message.
    pub(super) fn note_response(&mut self, from: HostId, message: Message) {
        if let Some(probe) = self.probes.get_mut(&from) {
            probe.heard = true;
        }
        if let Message::ForwardedAck(target, _) = message
            && let Some(probe) = self.probes.get_mut(&target.host())
        {
            probe.heard |= probe.relays.contains(&from);
        }
    }

    /// Starts a probe if another host's update about a member differs from what is known here.
    pub(super) fn check_update(&mut self, update: Member, now: Instant) {
        let host = update.id.host();
        let Some(known) = self.members.get(host) else {
            return;
        };
        let newer = update.id.life > known.id.life;
        let current = update.id == known.id && update.incarnation >= known.incarnation;
        // An update that arrives soon after the member has answered is no reason to probe it again.
        let probe = self.probes.get(&host);
        if !(newer || current) || probe.is_some_and(|probe| probe.heard) {
            return;
        }
        match (update.state, known.state) {
            (Liveness::Alive, _) if newer && probe.is_none() => {
                self.send(known.id, Message::Announce);
                self.start_probe(host, Phase::Direct, now + DIRECT_TIMEOUT);
            }
            (Liveness::Suspect | Liveness::Down, Liveness::Alive) => {
                self.suspect(known, now);
                self.start_probe(host, Phase::Suspected(0), now);
            }
            _ => {}
        }
    }

    /// Moves a probe on to its next phase, or ends it.
    pub(super) fn advance_probe(
        &mut self,
        host: HostId,
        round_trip: Duration,
        neighbours: impl Fn(HostId) -> BTreeSet<HostId>,
        now: Instant,
    ) {
        let (Some(mut probe), Some(target)) = (self.probes.remove(&host), self.members.get(host))
        else {
            return;
        };
        let timeout = match (probe.phase, target.state) {
            (_, Liveness::Down) | (Phase::Refuted, _) => return,
            (Phase::Suspected(_), Liveness::Alive) => {
                probe.phase = Phase::Refuted;
                REFUTED_HOLD
            }
            (_, Liveness::Alive) if probe.heard => return,
            (Phase::Direct, Liveness::Alive) => {
                probe.phase = Phase::Indirect;
                probe.relays = self.ping_indirectly(target.id, &neighbours(host));
                INDIRECT_TIMEOUT + 2 * round_trip
            }
            (Phase::Suspected(SUSPECT_NOTICES), Liveness::Suspect) => {
                // The target may answer relays, but not this host.
                if !probe.heard {
                    self.apply_and_spread(target.with(Liveness::Down), now);
                    self.send(target.id, Message::TurnUndead);
                }
                return;
            }
            (phase, state) => {
                let notices = match phase {
                    Phase::Suspected(notices) => notices,
                    _ => 0,
                };
                if state == Liveness::Alive {
                    self.accusations += 1;
                    self.suspect(target, now);
                }
                probe.phase = Phase::Suspected(notices + 1);
                self.send_only(target.id, Some(target.with(Liveness::Suspect)));
                if notices == 1 {
                    let found = probe.own;
                    self.outputs.push_back(Output::Silent { host, found });
                    probe.relays = self.ping_indirectly(target.id, &neighbours(host));
                    // The target may be in a new life, and ignore what is meant for the earlier one.
                    self.send(target.id, Message::Announce);
                }
                NOTICE_INTERVAL + round_trip.mul_f64(NOTICE_RTT_SHARE)
            }
        };
        self.probes.insert(host, probe);
        self.timers.set(Timer::Probe(host), now + timeout);
    }

    /// Asks some of the target's neighbours to ping it, and returns them. Throttled ones are only
    /// asked if there are too few others.
    fn ping_indirectly(&mut self, target: Id, neighbours: &BTreeSet<HostId>) -> Vec<HostId> {
        let can_relay = |id: &Id| *id != target && neighbours.contains(&id.host());
        let mut relays: Vec<Id> = self.members.active().filter(can_relay).collect();
        relays.shuffle(&mut self.rng);
        relays.sort_by_key(|id| self.targets.is_throttled(id.host()));
        relays.truncate(FANOUT);
        for relay in &relays {
            self.send(*relay, Message::PingReq(target, 0));
        }
        relays.into_iter().map(Id::host).collect()
    }

    fn suspect(&mut self, member: Member, now: Instant) {
        self.apply_and_spread(member.with(Liveness::Suspect), now);
        // All hosts take equally long from here on, so each should begin as soon as it can.
        self.gossip();
    }
}
