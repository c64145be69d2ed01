//! Who is alive: SWIM, as implemented by foca, without sockets or clocks. Packets go in and come
//! out by host; the gossip port carries them.
//!
//! foca's identity is the host with a number, its life, which rises at each start and rejoin. The
//! address is the host alone, so foca keeps one entry per host. It only gets to see what hosts say
//! of themselves, over connections that prove who they are. What they say of each other is a reason
//! to ask, see `inquiry.rs`: so no host can say in which life another one is, or that it is down.
//!
//! Its members are the hosts that this one is connected with, and these are not the same everywhere.
//! So that each host is pinged equally often, its watchers take turns at that. And who finds that a
//! host doesn't answer tells those whom that concerns, see [`Output::Silent`].
//!
//! Some additions to foca detect failures quickly without false alarms. How long a host has to
//! answer depends on how far away it is. A suspect is told so, and answers directly. A host that was
//! stalled itself doesn't hold the others' silence against them. Hosts that are down are contacted
//! all the time, a few at once, so partitions heal by themselves.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use foca::{
    AccumulatingRuntime, Foca, Header, Incarnation, Member, Message, NoCustomBroadcast,
    OwnedNotification, PostcardCodec, State,
};
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::HostId;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

mod config;
mod filter;
mod inquiry;

use config::{LATE, RENEW_EVERY, REVIVE_COUNT, REVIVE_EVERY, config, spared_turns};
use filter::filter_packet;
use inquiry::{Inquiry, Step};

/// A host in one of its lives, which begin at each start and rejoin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Id {
    host: u64,
    life: u64,
}

impl Id {
    /// `life` must be higher than at any earlier start of the host.
    pub fn new(host: HostId, life: u64) -> Id {
        Id { host: host.0, life }
    }

    /// The host, whichever life it is in.
    pub fn host(self) -> HostId {
        HostId(self.host)
    }

    /// The number of its life, which a later start must exceed.
    pub fn life(self) -> u64 {
        self.life
    }
}

impl foca::Identity for Id {
    type Addr = u64;

    fn renew(&self) -> Option<Id> {
        Some(Id {
            life: self.life.checked_add(1)?,
            ..*self
        })
    }

    fn addr(&self) -> u64 {
        self.host
    }

    fn win_addr_conflict(&self, adversary: &Id) -> bool {
        self.life > adversary.life
    }
}

/// What the caller must do.
#[derive(Debug)]
pub enum Output {
    /// Send a datagram to a host. It may get lost.
    Send(HostId, Bytes),
    /// A host is alive.
    Up(HostId),
    /// A host does not answer.
    Down(HostId),
    /// A host has not answered for a while. Call [`Swim::warn`] with those whom that
    /// [concerns](crate::ClusterView::concerned).
    Silent {
        /// The host that doesn't answer.
        host: HostId,
        /// Whether this host noticed that by itself.
        found: bool,
    },
}

/// Whether another host is alive, suspected or down.
pub use foca::State as Liveness;

/// The packet was refused: it is malformed, or in another host's name.
#[derive(Debug, PartialEq, Eq)]
pub struct Rejected;

enum Timer {
    Foca(foca::Timer<Id>),
    /// Take the next step of the inquiry about a host.
    Inquiry(HostId),
    /// Contact hosts that are down.
    Revive,
}

/// This host's view of who is alive.
pub struct Swim {
    foca: Foca<Id, PostcardCodec, StdRng, NoCustomBroadcast>,
    me: Id,
    /// The cluster size that foca is configured for.
    size: usize,
    runtime: AccumulatingRuntime<Id>,
    outputs: VecDeque<Output>,
    /// The number keeps timers of the same instant in order.
    timers: BTreeMap<(Instant, u64), Timer>,
    timer_number: u64,
    /// foca's timer for gossip. It only runs while there is news, to let an idle host sleep.
    gossip: Option<(Instant, foca::Timer<Id>)>,
    /// Whether foca has just pinged a host.
    pinged: bool,
    /// The last host that was pinged because it is close.
    pinged_nearby: u64,
    /// The hosts that this one watches, and the last of them that was pinged because of that.
    watched: BTreeSet<HostId>,
    pinged_watched: u64,
    /// Hosts that this one pings only once in so many turns, because all others do, too, and how many
    /// pings it has left out since.
    spared: BTreeSet<HostId>,
    spared_turns: usize,
    left_out: usize,
    /// What this host does to find out about others.
    inquiries: BTreeMap<HostId, Inquiry>,
    accusations: u64,
    reviving: bool,
    /// The last host that was contacted because it was down.
    revived: u64,
    /// When this host last took up a new life because others had declared it down.
    renewed: Option<Instant>,
    /// This host's latest packet, whose header has the current incarnation.
    sent: Bytes,
}

impl Swim {
    /// Starts without knowing any other host.
    pub fn new(me: Id, rng: StdRng) -> Swim {
        Swim {
            foca: Foca::new(me, config(0), rng, PostcardCodec),
            me,
            size: 0,
            runtime: AccumulatingRuntime::new(),
            outputs: VecDeque::new(),
            timers: BTreeMap::new(),
            timer_number: 0,
            gossip: None,
            pinged: false,
            pinged_nearby: 0,
            watched: BTreeSet::new(),
            pinged_watched: 0,
            spared: BTreeSet::new(),
            spared_turns: 1,
            left_out: 0,
            inquiries: BTreeMap::new(),
            accusations: 0,
            reviving: false,
            revived: 0,
            renewed: None,
            sent: Bytes::new(),
        }
    }

    /// This host's current identity.
    pub fn me(&self) -> Id {
        self.me
    }

    /// Takes from the cluster state which hosts this one pings in turn, beside random ones. Managers
    /// are connected with everybody. So that they don't have to answer more in a larger cluster,
    /// those who don't watch them ping them less often there.
    pub fn watch(&mut self, state: &ClusterState) {
        self.watched = state.watchers(self.me.host());
        self.spared_turns = spared_turns(state.hosts().count());
        let managers = state.managers().map(|host| host.id);
        let spared = managers.filter(|id| self.spared_turns > 1 && !self.watched.contains(id));
        self.spared = spared.collect();
    }

    /// The last connection with a host has ended. Most are pinged soon; about the others, this host
    /// finds out now.
    pub fn disconnected(&mut self, host: HostId, now: Instant) {
        let is_open = self.inquiries.contains_key(&host);
        if self.spared.contains(&host) && !is_open {
            self.inquire(host, Step::Asked, now);
        }
    }

    /// `peer` greeted this host on an authenticated connection, so it is alive.
    pub fn connected(&mut self, peer: Id, now: Instant) {
        if peer.host == self.me.host {
            return;
        }
        let known = self.find(peer.host());
        if known.is_some_and(|member| *member.id() == peer && member.state() == State::Alive) {
            return;
        }
        let alive = std::iter::once(Member::alive(peer));
        // Not gossiped: `peer` greets everybody itself, and when a thousand hosts start at once,
        // gossip has better things to carry.
        let applied = self.foca.apply_many(alive, false, &mut self.runtime);
        // If `peer` is considered down here, it learns so when it replies, and takes up a new life.
        let announced = self.foca.announce(peer, &mut self.runtime);
        self.done(applied.and(announced), now);
    }

    /// Forgets a host, because it was removed from the cluster or is no longer connected with this
    /// one.
    pub fn forget(&mut self, host: HostId, now: Instant) {
        let Some(id) = self.find(host).map(|member| *member.id()) else {
            return;
        };
        // foca only forgets hosts that are down.
        let down = std::iter::once(Member::down(id));
        let applied = self.foca.apply_many(down, false, &mut self.runtime);
        let forgotten = foca::Timer::RemoveDown(id);
        let forgotten = self.foca.handle_timer(forgotten, &mut self.runtime);
        self.inquiries.remove(&host);
        self.done(applied.and(forgotten), now);
        self.outputs
            .retain(|output| !matches!(output, Output::Down(down) if *down == host));
    }

    /// Tells some hosts that another one doesn't answer, so that they ask it themselves.
    pub fn warn(&mut self, silent: HostId, concerned: &BTreeSet<HostId>) {
        let Some(silent) = self.find(silent).cloned() else {
            return;
        };
        let news = Member::new(*silent.id(), silent.incarnation(), State::Suspect);
        let others = self.foca.iter_members().map(|member| *member.id());
        let others = others.filter(|id| id != silent.id() && concerned.contains(&id.host()));
        for other in others.collect::<Vec<Id>>() {
            self.send(other, Message::Gossip, Some(&news));
        }
    }

    /// Takes a packet that arrived on `from`'s connection. `known` says whether a host is a member
    /// of the cluster, this one included.
    ///
    /// # Errors
    /// Returns an error if the packet is malformed or in another host's name.
    pub fn receive(
        &mut self,
        from: HostId,
        packet: &[u8],
        known: impl Fn(HostId) -> bool,
        now: Instant,
    ) -> Result<(), Rejected> {
        let me = (self.me, self.incarnation());
        let sifted = filter_packet(from, packet, known, me).ok_or(Rejected)?;
        let message = &sifted.header.message;
        let lately = |at: Instant| now.saturating_duration_since(at) < RENEW_EVERY;
        if *message == Message::TurnUndead && self.renewed.is_some_and(lately) {
            // Each new life begins with forgetting what this host has asked others. Who really
            // considers it down says so again.
            return Ok(());
        }
        let handled = self.foca.handle_data(&sifted.packet, &mut self.runtime);
        let refused = handled.is_err();
        self.done(handled, now);
        if refused {
            return Err(Rejected);
        }
        self.heard(from, message);
        if sifted.accuses_me {
            // Refutes the suspicion: every packet from this host carries its new incarnation.
            self.send(sifted.header.src, Message::Gossip, None);
        }
        for member in &sifted.news {
            self.consider(member, now);
        }
        Ok(())
    }

    /// When to call [`Swim::tick`] next.
    pub fn deadline(&self) -> Option<Instant> {
        let is_urgent = |timer: &Timer| match timer {
            Timer::Inquiry(host) => !self.inquiries.get(host).is_some_and(Inquiry::is_answered),
            _ => true,
        };
        let first = self.timers.iter().find(|(_, timer)| is_urgent(timer));
        first.map(|((at, _), _)| *at)
    }

    /// Runs the timers that are due. `round_trip` says how far away a host is; zero if that isn't
    /// known. `neighbours` says which hosts are connected with one.
    pub fn tick(
        &mut self,
        now: Instant,
        round_trip: impl Fn(HostId) -> Duration,
        neighbours: impl Fn(HostId) -> BTreeSet<HostId>,
    ) {
        if let Some(late) = self
            .deadline()
            .map(|due| now.saturating_duration_since(due))
            .filter(|late| *late > LATE)
        {
            // This host was stopped or starved. Answers may be waiting in its sockets, so all
            // timers are put off by as long as it was away.
            let timers = std::mem::take(&mut self.timers).into_iter();
            self.timers = timers
                .map(|((at, number), timer)| ((at + late, number), timer))
                .collect();
        }
        while let Some(entry) = self
            .timers
            .first_entry()
            .filter(|entry| entry.key().0 <= now)
        {
            let ((_, number), timer) = entry.remove_entry();
            match timer {
                Timer::Foca(timer) => {
                    let handled = self.foca.handle_timer(timer, &mut self.runtime);
                    self.done(handled, now);
                    if std::mem::take(&mut self.pinged) {
                        self.take_over_ping(&round_trip, now);
                    }
                }
                Timer::Inquiry(host) => {
                    self.go_on(host, number, round_trip(host), &neighbours, now);
                }
                Timer::Revive => self.revive(now),
            }
        }
    }

    /// The next thing to do. Call this until it returns `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The state of all other hosts, except those that have been down for long.
    pub fn states(&self) -> impl Iterator<Item = (HostId, Liveness)> {
        self.foca
            .iter_membership_state()
            .map(|member| (member.id().host(), member.state()))
    }

    /// The state of one host, if it is known.
    pub fn state(&self, host: HostId) -> Option<Liveness> {
        self.find(host).map(Member::state)
    }

    /// How often this host has suspected another by its own probes.
    pub fn accusations(&self) -> u64 {
        self.accusations
    }

    fn find(&self, host: HostId) -> Option<&Member<Id>> {
        self.foca
            .iter_membership_state()
            .find(|member| member.id().host == host.0)
    }

    /// Returns the timer's number.
    fn schedule(&mut self, at: Instant, timer: Timer) -> u64 {
        self.timer_number += 1;
        self.timers.insert((at, self.timer_number), timer);
        self.timer_number
    }

    fn done(&mut self, result: Result<(), foca::Error>, now: Instant) {
        if let Err(error) = result {
            tracing::debug!(%error, "membership");
        }
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(id) => self.outputs.push_back(Output::Up(id.host())),
                OwnedNotification::MemberDown(id) => {
                    self.outputs.push_back(Output::Down(id.host()));
                    if !self.reviving {
                        self.reviving = true;
                        self.schedule(now + REVIVE_EVERY, Timer::Revive);
                    }
                }
                OwnedNotification::Rejoin(id) => {
                    self.me = id;
                    self.renewed = Some(now);
                    // foca only announces the new life to members that it considers alive.
                    self.announce_to_down();
                }
                _ => {}
            }
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            match timer {
                foca::Timer::PeriodicGossip(_) => self.gossip = Some((now + after, timer)),
                // foca has nothing to wait for, see `take_over_ping`.
                foca::Timer::SendIndirectProbe { .. } => {
                    self.pinged = true;
                    self.schedule(now, Timer::Foca(timer));
                }
                _ => _ = self.schedule(now + after, Timer::Foca(timer)),
            }
        }
        if let Some((due, timer)) = self.gossip.take_if(|_| self.foca.updates_backlog() > 0) {
            self.schedule(due.max(now), Timer::Foca(timer));
        }
        while let Some((to, packet)) = self.runtime.to_send() {
            self.sent = packet.clone();
            self.outputs.push_back(Output::Send(to.host(), packet));
        }
        let size = self.foca.iter_membership_state().len();
        if size != self.size {
            self.size = size;
            // Only settings that foca can change at run time depend on the size.
            if let Err(error) = self.foca.set_config(config(size)) {
                tracing::debug!(%error, "membership");
            }
        }
    }

    /// Counts the suspicions that this host has refuted in its present life.
    fn incarnation(&self) -> Incarnation {
        let last = postcard::from_bytes::<Header<Id>>(&self.sent).ok();
        let last = last.filter(|header| header.src == self.me);
        last.map_or(0, |header| header.src_incarnation)
    }

    /// Sends a message of our choice, which foca doesn't offer.
    fn send(&mut self, to: Id, message: Message<Id>, update: Option<&Member<Id>>) {
        let header = Header {
            src: self.me,
            src_incarnation: self.incarnation(),
            dst: to,
            message,
        };
        let encoded = postcard::to_allocvec(&header).and_then(|header| {
            let update = update.map(postcard::to_allocvec).transpose()?;
            Ok((header, update))
        });
        if let Ok((header, update)) = encoded {
            let mut packet = BytesMut::from(&header[..]);
            packet.put_u16(update.is_some().into());
            packet.put_slice(&update.unwrap_or_default());
            self.outputs
                .push_back(Output::Send(to.host(), packet.freeze()));
        }
    }

    fn revive(&mut self, now: Instant) {
        self.reviving = self.announce_to_down();
        if self.reviving {
            self.schedule(now + REVIVE_EVERY, Timer::Revive);
        }
        self.done(Ok(()), now);
    }

    /// Contacts some of the hosts that are down, taking turns. Returns false if there are none. A
    /// host that learns this way that it was considered down takes up a new life.
    fn announce_to_down(&mut self) -> bool {
        let down = self.foca.iter_membership_state();
        let down = down.filter(|member| member.state() == State::Down);
        let mut down: Vec<Id> = down.map(|member| *member.id()).collect();
        down.sort();
        let next = down.partition_point(|id| id.host <= self.revived);
        let wrapped = next == down.len();
        down.rotate_left(if wrapped { 0 } else { next });
        for id in down.iter().take(REVIVE_COUNT) {
            self.revived = id.host;
            if let Err(error) = self.foca.announce(*id, &mut self.runtime) {
                tracing::debug!(%error, "membership");
            }
        }
        !down.is_empty()
    }
}

#[cfg(test)]
mod tests;
