//! How this host finds out whether another one is alive: it asks, has others ask, says that it
//! suspects the host, and in the end declares it down. Hosts that are farther away get more time
//! for each answer.
//!
//! An inquiry begins with one of foca's pings, or when another host spreads news. Such news is
//! never believed, only a reason to ask: no host can have another one declared down that answers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use foca::{Header, Member, Message, State};
use overlay_core::model::HostId;

use super::config::{
    ACCUSATIONS, ACCUSE_EVERY, ACCUSE_SHARE, ASKED, CLEARED, NEARBY, OTHERS, OTHERS_ASKED,
};
use super::{Id, Output, Swim, Timer};

/// There is one at a time about each host, and each has one timer.
pub(super) struct Inquiry {
    /// Its timer's. Others are left over from earlier inquiries.
    number: u64,
    step: Step,
    /// Who was asked to ask the host, too.
    others: Vec<HostId>,
    /// Whether this host began it by itself, and not because of what others say.
    found: bool,
    /// Whether the host was heard since this began, by this host or by one of `others`.
    heard: bool,
}

impl Inquiry {
    /// Whether it was a ping that has been answered. Its timer can wait for another one then.
    pub fn is_answered(&self) -> bool {
        self.heard && self.step == Step::Asked
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Asked,
    OthersAsked,
    /// The host was told so often that it is suspected.
    Accused(u32),
    /// It has answered that. For a while, others can't make this host ask again.
    Cleared,
}

impl Swim {
    /// Takes over from foca, which has just sent a ping and would wait equally long for all hosts:
    /// foca is told that the host has answered.
    pub(super) fn take_over_ping(&mut self, round_trip: impl Fn(HostId) -> Duration, now: Instant) {
        let sent = self.sent.clone();
        let Ok((ping, _)) = postcard::take_from_bytes::<Header<Id>>(&sent) else {
            return;
        };
        let (host, Message::Ping(number)) = (ping.dst.host(), ping.message) else {
            return;
        };
        let answer = Header {
            src: ping.dst,
            src_incarnation: 0,
            dst: self.me,
            message: Message::<Id>::Ack(number),
        };
        if let Ok(answer) = postcard::to_allocvec(&answer) {
            let handled = self.foca.handle_data(&answer, &mut self.runtime);
            self.done(handled, now);
        }
        let distance = round_trip(host);
        if self.is_left_out(host) {
            self.outputs
                .retain(|output| !matches!(output, Output::Send(_, packet) if *packet == sent));
        } else {
            self.asked(host, distance, now);
        }
        // foca pings one host at a time. Those that are far away, or that others watch, must not make
        // it slower to notice the death of a close one, or of one that this host watches.
        if distance > NEARBY {
            let nearby = |host| round_trip(host) <= NEARBY;
            self.pinged_nearby = self.ping_next(self.pinged_nearby, nearby, &round_trip, now);
        }
        if !self.watched.contains(&host) {
            let watched = std::mem::take(&mut self.watched);
            let is_watched = |host| watched.contains(&host);
            self.pinged_watched = self.ping_next(self.pinged_watched, is_watched, &round_trip, now);
            self.watched = watched;
        }
    }

    /// Whether to leave out this ping of a host that is spared.
    fn is_left_out(&mut self, host: HostId) -> bool {
        if !self.spared.contains(&host) {
            return false;
        }
        self.left_out = (self.left_out + 1) % self.spared_turns;
        self.left_out != 0
    }

    /// Pings some hosts, which take turns, and returns which one it was this time.
    fn ping_next(
        &mut self,
        last: u64,
        which: impl Fn(HostId) -> bool,
        round_trip: impl Fn(HostId) -> Duration,
        now: Instant,
    ) -> u64 {
        let members = self.foca.iter_members().map(|member| *member.id());
        let members = members.filter(|id| which(id.host()));
        let Some(next) = members.min_by_key(|id| (id.host <= last, id.host)) else {
            return last;
        };
        self.send(next, Message::Ping(0), None);
        self.asked(next.host(), round_trip(next.host()), now);
        next.host
    }

    /// A host was pinged: waits for its answer, unless that is being done already.
    fn asked(&mut self, host: HostId, round_trip: Duration, now: Instant) {
        if self.inquiries.get(&host).is_none_or(|open| open.heard) {
            self.inquire(host, Step::Asked, now + ASKED + round_trip);
        }
    }

    pub(super) fn inquire(&mut self, host: HostId, step: Step, until: Instant) {
        let number = self.schedule(until, Timer::Inquiry(host));
        let inquiry = Inquiry {
            number,
            step,
            others: Vec::new(),
            found: step == Step::Asked,
            heard: false,
        };
        self.inquiries.insert(host, inquiry);
    }

    /// Takes note that `from` has sent a message.
    pub(super) fn heard(&mut self, from: HostId, message: &Message<Id>) {
        if let Some(inquiry) = self.inquiries.get_mut(&from) {
            inquiry.heard = true;
        }
        if let Message::ForwardedAck { origin, .. } = message
            && let Some(inquiry) = self.inquiries.get_mut(&origin.host())
        {
            inquiry.heard |= inquiry.others.contains(&from);
        }
    }

    /// Takes note of what one host says of another one.
    pub(super) fn consider(&mut self, news: &Member<Id>, now: Instant) {
        let host = news.id().host();
        let Some(known) = self.find(host).cloned() else {
            return;
        };
        let newer = news.id().life > known.id().life;
        let current = news.id() == known.id() && news.incarnation() >= known.incarnation();
        // What is heard again soon after the host has answered is no reason to ask again.
        let open = self.inquiries.get(&host);
        if !(newer || current) || open.is_some_and(|open| open.heard) {
            return;
        }
        match (news.state(), known.state()) {
            (State::Alive, _) if newer && open.is_none() => {
                self.announce(*known.id(), now);
                self.inquire(host, Step::Asked, now + ASKED);
            }
            (State::Suspect | State::Down, State::Alive) => {
                self.suspect(&known, now);
                self.inquire(host, Step::Accused(0), now);
            }
            _ => {}
        }
    }

    /// Takes the next step of an inquiry.
    pub(super) fn go_on(
        &mut self,
        host: HostId,
        number: u64,
        round_trip: Duration,
        neighbours: impl Fn(HostId) -> BTreeSet<HostId>,
        now: Instant,
    ) {
        let open = self.inquiries.remove(&host);
        let Some(mut inquiry) = open else { return };
        if inquiry.number != number {
            self.inquiries.insert(host, inquiry);
            return;
        }
        let Some(member) = self.find(host).cloned() else {
            return;
        };
        let pause = match (inquiry.step, member.state()) {
            (_, State::Down) | (Step::Cleared, _) => return,
            (Step::Accused(_), State::Alive) => {
                inquiry.step = Step::Cleared;
                CLEARED
            }
            (_, State::Alive) if inquiry.heard => return,
            (Step::Asked, State::Alive) => {
                inquiry.step = Step::OthersAsked;
                inquiry.others = self.ask_others(&member, &neighbours(host));
                OTHERS_ASKED + 2 * round_trip
            }
            (Step::Accused(ACCUSATIONS), State::Suspect) => {
                // It may answer others, but not this host.
                if !inquiry.heard {
                    self.declare_down(&member, now);
                }
                return;
            }
            (step, state) => {
                let told = match step {
                    Step::Accused(told) => told,
                    _ => 0,
                };
                if state == State::Alive {
                    self.accusations += 1;
                    self.suspect(&member, now);
                }
                inquiry.step = Step::Accused(told + 1);
                let suspect = Member::new(*member.id(), member.incarnation(), State::Suspect);
                self.send(*member.id(), Message::Gossip, Some(&suspect));
                if told == 1 {
                    let found = inquiry.found;
                    self.outputs.push_back(Output::Silent { host, found });
                    inquiry.others = self.ask_others(&member, &neighbours(host));
                    // It may be in a new life, and ignore what is meant for the earlier one.
                    self.announce(*member.id(), now);
                }
                ACCUSE_EVERY + round_trip.mul_f64(ACCUSE_SHARE)
            }
        };
        inquiry.number = self.schedule(now + pause, Timer::Inquiry(host));
        self.inquiries.insert(host, inquiry);
    }

    /// Asks some of a host's neighbours to ask it; those that are spared only if there are too few
    /// others.
    fn ask_others(&mut self, about: &Member<Id>, neighbours: &BTreeSet<HostId>) -> Vec<HostId> {
        let target = *about.id();
        // foca keeps its members in random order.
        let others = self.foca.iter_members().map(|member| *member.id());
        let others = others.filter(|id| *id != target && neighbours.contains(&id.host()));
        let is_spared = |id: &Id| self.spared.contains(&id.host());
        let (spared, others): (Vec<Id>, Vec<Id>) = others.partition(is_spared);
        let others: Vec<Id> = others.into_iter().chain(spared).take(OTHERS).collect();
        let ask = Message::PingReq {
            target,
            probe_number: 0,
        };
        for other in &others {
            self.send(*other, ask.clone(), None);
        }
        others.into_iter().map(Id::host).collect()
    }

    /// Asks a host in which life it is.
    fn announce(&mut self, to: Id, now: Instant) {
        let announced = self.foca.announce(to, &mut self.runtime);
        self.done(announced, now);
    }

    fn suspect(&mut self, member: &Member<Id>, now: Instant) {
        self.tell(member, State::Suspect, now);
        // All hosts take equally long from here on, so each should begin as soon as it can.
        let gossiped = self.foca.gossip(&mut self.runtime);
        self.done(gossiped, now);
    }

    fn declare_down(&mut self, member: &Member<Id>, now: Instant) {
        self.tell(member, State::Down, now);
        self.send(*member.id(), Message::TurnUndead, None);
    }

    /// Considers a host to be in this state, and tells all others, who will ask it themselves.
    fn tell(&mut self, member: &Member<Id>, state: State, now: Instant) {
        let news = Member::new(*member.id(), member.incarnation(), state);
        let news = std::iter::once(news);
        let applied = self.foca.apply_many(news, true, &mut self.runtime);
        self.done(applied, now);
    }
}
