//! The exchange of messages: replies, refutations, gossip and rejoining.

use std::time::Instant;

use rand::seq::IteratorRandom;

use super::config::{
    DOWN_RETENTION, FANOUT, GOSSIP_INTERVAL, PING_INTERVAL, RECONNECT_INTERVAL, REJOIN_INTERVAL,
};
use super::packet::{Header, Id, Incarnation, Liveness, Member, Message, Packet};
use super::{Output, Swim, Timer};

impl Swim {
    /// Acts on what the sender of a packet says about itself and about this host.
    pub(super) fn handle(&mut self, header: &Header, updates: &[Member], now: Instant) {
        let (src, message) = (header.src, header.message);
        let is_announce = message == Message::Announce && header.dst.host == self.me.host;
        if header.dst != self.me && !is_announce {
            return;
        }
        if message == Message::TurnUndead {
            // Responses to an earlier life are lost, so lives must not change too fast. A host that
            // really considers this one down says so again.
            let is_recent = |at: Instant| now.saturating_duration_since(at) < REJOIN_INTERVAL;
            if self.last_rejoin.is_some_and(is_recent) {
                return;
            }
        }
        self.apply_and_spread(Member::alive(src, header.src_incarnation), now);
        // This counts even from a member that is down, or two hosts that consider each other down
        // would stay so.
        if message == Message::TurnUndead {
            self.rejoin(now);
        }
        let sender = self.members.get(src.host());
        if !sender.is_some_and(|sender| sender.id == src && sender.is_active()) {
            return self.send(src, Message::TurnUndead);
        }
        self.refute(src, updates, now);
        match message {
            Message::Ping(n) => self.send(src, Message::Ack(n)),
            Message::PingReq(target, n) => self.send(target, Message::IndirectPing(src, n)),
            Message::IndirectPing(origin, n) => self.send(src, Message::IndirectAck(origin, n)),
            Message::IndirectAck(origin, n) => self.send(origin, Message::ForwardedAck(src, n)),
            Message::Announce => self.send(src, Message::Feed),
            _ => {}
        }
    }

    /// Refutes a suspicion of this host, if there is one among `updates`. Any packet with a higher
    /// incarnation in its header does that.
    fn refute(&mut self, accuser: Id, updates: &[Member], now: Instant) {
        let mine = updates.iter().filter(|update| update.id == self.me);
        let suspicions = mine.filter(|update| update.state == Liveness::Suspect);
        let mut suspected = suspicions.map(|update| update.incarnation);
        let Some(suspected) = suspected.find(|suspected| *suspected <= self.incarnation) else {
            return;
        };
        if self.incarnation == Incarnation::MAX {
            self.rejoin(now);
        } else {
            self.incarnation = self.incarnation.max(suspected + 1);
            self.gossip();
        }
        self.send_only(accuser, None);
    }

    /// Takes up a new life, which is the only way back for a host that others consider down.
    fn rejoin(&mut self, now: Instant) {
        self.me.life = self.me.life.saturating_add(1);
        self.incarnation = 0;
        self.last_rejoin = Some(now);
        self.gossip();
        self.reconnect(now);
    }

    /// Changes the member list, and returns false if `update` is outdated.
    pub(super) fn apply(&mut self, update: Member, now: Instant) -> bool {
        let host = update.id.host();
        let was_active = self.members.get(host).is_some_and(Member::is_active);
        if !self.members.apply(update) {
            return false;
        }
        if update.is_active() && !was_active {
            self.outputs.push_back(Output::Up(host));
            self.timers.cancel(Timer::Expire(host));
            self.timers.start(Timer::Ping, now + PING_INTERVAL);
        } else if !update.is_active() && was_active {
            self.outputs.push_back(Output::Down(host));
            self.timers.set(Timer::Expire(host), now + DOWN_RETENTION);
            self.timers
                .start(Timer::Reconnect, now + RECONNECT_INTERVAL);
        }
        true
    }

    /// Changes the member list, and gossips the change.
    pub(super) fn apply_and_spread(&mut self, update: Member, now: Instant) {
        if self.apply(update, now) {
            self.members.enqueue(update);
            self.timers.start(Timer::Gossip, now);
        }
    }

    /// Sends a round of gossip. The timer only runs while there are updates, to let an idle host
    /// sleep.
    pub(super) fn gossip_backlog(&mut self, now: Instant) {
        if self.members.has_backlog() && self.members.active().next().is_some() {
            self.gossip();
            self.timers.set(Timer::Gossip, now + GOSSIP_INTERVAL);
        }
    }

    /// Sends this host's identity and the backlog to some random members.
    pub(super) fn gossip(&mut self) {
        for to in self.members.active().sample(&mut self.rng, FANOUT) {
            self.send(to, Message::Gossip);
        }
    }

    /// Contacts some of the members that are down, in turn. One that replies is told that it is
    /// considered down, and rejoins.
    pub(super) fn reconnect(&mut self, now: Instant) {
        let down = self.members.iter().filter(|member| !member.is_active());
        let mut down: Vec<Id> = down.map(|member| member.id).collect();
        let next = down.partition_point(|id| Some(id.host()) <= self.last_reconnect);
        down.rotate_left(next);
        for id in down.into_iter().take(FANOUT) {
            self.last_reconnect = Some(id.host());
            self.send(id, Message::Announce);
            self.timers
                .start(Timer::Reconnect, now + RECONNECT_INTERVAL);
        }
    }

    /// Sends a message, with as much of the backlog as it can carry.
    pub(super) fn send(&mut self, to: Id, message: Message) {
        let packet = self.members.piggyback(&self.header(to, message));
        self.outputs.push_back(Output::Send(to.host(), packet));
    }

    /// Sends this host's identity and `update`, but nothing of the backlog: that must not be used up
    /// on a suspect, which is probably dead.
    pub(super) fn send_only(&mut self, to: Id, update: Option<Member>) {
        let (packet, _) = Packet::encode(&self.header(to, Message::Gossip), update);
        self.outputs.push_back(Output::Send(to.host(), packet));
    }

    fn header(&self, dst: Id, message: Message) -> Header {
        Header {
            src: self.me,
            src_incarnation: self.incarnation,
            dst,
            message,
        }
    }
}
