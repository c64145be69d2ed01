//! Failure detection: SWIM (Das, Gupta and Motivala, 2002), without sockets or clocks. Packets go in
//! and come out by host; the gossip port carries them.
//!
//! The members are the hosts that this one is connected with, so the list differs from host to host.
//! A member is identified by its host and its life, a number that rises at each start and rejoin.
//!
//! This module has the wire format of the foca crate. It doesn't use foca, which
//! can't be configured for these departures from the paper:
//!
//! - Only a host's own packets, on its authenticated connection, change what is believed about it.
//!   What others gossip is a reason to probe it, so no host can have another one declared down.
//! - Timeouts grow with each member's round-trip time, and are put off if this host was stalled.
//! - A host's watchers ping it in turn, so that all hosts are pinged equally often.
//! - A suspect is notified and refutes directly, as are the hosts that its silence concerns, see
//!   [`Output::Silent`].
//!
//! Hosts that are down are contacted all the time, a few at once, so partitions heal by themselves.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::HostId;
use rand::rngs::StdRng;

mod config;
mod members;
mod packet;
mod probe;
mod protocol;
mod targets;
mod timers;

use config::STALL_THRESHOLD;
use members::Members;
pub use packet::{Id, Liveness};
use packet::{Incarnation, Member, Message, Packet};
use probe::Probe;
use targets::Targets;
use timers::{Timer, Timers};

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

/// The packet was refused: it is malformed, or in another host's name.
#[derive(Debug, PartialEq, Eq)]
pub struct Rejected;

/// This host's view of who is alive.
pub struct Swim {
    me: Id,
    incarnation: Incarnation,
    members: Members,
    targets: Targets,
    probes: BTreeMap<HostId, Probe>,
    timers: Timers,
    outputs: VecDeque<Output>,
    rng: StdRng,
    accusations: u64,
    /// The last host that was contacted because it was down.
    last_reconnect: Option<HostId>,
    /// When this host last took up a new life.
    last_rejoin: Option<Instant>,
}

impl Swim {
    /// Starts without knowing any other host.
    pub fn new(me: Id, rng: StdRng) -> Swim {
        Swim {
            me,
            incarnation: 0,
            members: Members::default(),
            targets: Targets::default(),
            probes: BTreeMap::new(),
            timers: Timers::default(),
            outputs: VecDeque::new(),
            rng,
            accusations: 0,
            last_reconnect: None,
            last_rejoin: None,
        }
    }

    /// This host's current identity.
    pub fn me(&self) -> Id {
        self.me
    }

    /// Takes from the cluster state which hosts this one watches, and which are managers.
    pub fn watch(&mut self, state: &ClusterState) {
        self.targets.configure(self.me.host(), state);
    }

    /// The last connection with a host has ended. Most hosts are pinged soon anyway; the others are
    /// probed now.
    pub fn disconnected(&mut self, host: HostId, now: Instant) {
        if self.targets.is_throttled(host) && !self.probes.contains_key(&host) {
            self.start_probe(host, probe::Phase::Direct, now);
        }
    }

    /// `peer` greeted this host on an authenticated connection, so it is alive.
    pub fn connected(&mut self, peer: Id, now: Instant) {
        let is_alive = |known: Member| known.id == peer && known.state == Liveness::Alive;
        if peer.host() == self.me.host() || self.members.get(peer.host()).is_some_and(is_alive) {
            return;
        }
        // This is not gossiped: `peer` greets everybody itself, and a thousand hosts that start at
        // once would crowd out other updates.
        self.apply(Member::alive(peer, 0), now);
        // If `peer` is considered down here, it learns so when it replies, and takes up a new life.
        self.send(peer, Message::Announce);
    }

    /// Forgets a host, because it was removed from the cluster or is no longer connected with this
    /// one.
    pub fn forget(&mut self, host: HostId) {
        self.members.remove(host);
        self.probes.remove(&host);
        self.timers.cancel(Timer::Probe(host));
        self.timers.cancel(Timer::Expire(host));
        self.outputs
            .retain(|output| !matches!(output, Output::Down(down) if *down == host));
    }

    /// Tells some hosts that another one doesn't answer, so that they probe it themselves.
    pub fn warn(&mut self, silent: HostId, concerned: &BTreeSet<HostId>) {
        let Some(suspect) = self.members.get(silent) else {
            return;
        };
        let is_concerned = |id: &Id| id.host() != silent && concerned.contains(&id.host());
        let others: Vec<Id> = self.members.active().filter(is_concerned).collect();
        for other in others {
            self.send_only(other, Some(suspect.with(Liveness::Suspect)));
        }
    }

    /// Takes a packet that arrived on `from`'s connection. `known` says whether a host is a member
    /// of the cluster, this one included.
    ///
    /// # Errors
    /// Returns an error if the packet is malformed, in another host's name, or from or relayed for a
    /// host that isn't another member of the cluster. It has no effect then.
    pub fn receive(
        &mut self,
        from: HostId,
        packet: &[u8],
        known: impl Fn(HostId) -> bool,
        now: Instant,
    ) -> Result<(), Rejected> {
        let Packet { header, updates } = Packet::decode(packet).ok_or(Rejected)?;
        let is_peer = |id: Id| id.host() != self.me.host() && known(id.host());
        let third_party = header.message.third_party();
        if header.src.host() != from || !is_peer(header.src) || !third_party.is_none_or(is_peer) {
            return Err(Rejected);
        }
        self.handle(&header, &updates, now);
        self.note_response(from, header.message);
        for update in updates.iter().filter(|update| known(update.id.host())) {
            self.check_update(*update, now);
        }
        Ok(())
    }

    /// When to call [`Swim::tick`] next.
    pub fn deadline(&self) -> Option<Instant> {
        // An idle host need not wake up for the timeout of a ping that was answered.
        let is_urgent = |timer: &Timer| match timer {
            Timer::Probe(host) => !self.probes.get(host).is_some_and(Probe::is_acked),
            _ => true,
        };
        let first = self.timers.iter().find(|(_, timer)| is_urgent(timer));
        first.map(|(at, _)| at)
    }

    /// Runs the timers that are due. `round_trip` says how far away a host is; zero if that isn't
    /// known. `neighbours` says which hosts are connected with one.
    pub fn tick(
        &mut self,
        now: Instant,
        round_trip: impl Fn(HostId) -> Duration,
        neighbours: impl Fn(HostId) -> BTreeSet<HostId>,
    ) {
        let late = now.saturating_duration_since(self.deadline().unwrap_or(now));
        if late > STALL_THRESHOLD {
            // This host was stopped or starved. Responses may be waiting in its sockets, so all
            // timers are put off by as long as it was away.
            self.timers.postpone(late);
        }
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Probe(host) => self.advance_probe(host, round_trip(host), &neighbours, now),
                Timer::Ping => self.ping(&round_trip, now),
                Timer::Gossip => self.gossip_backlog(now),
                Timer::Reconnect => self.reconnect(now),
                Timer::Expire(host) => self.members.remove(host),
            }
        }
    }

    /// The next thing to do. Call this until it returns `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The state of all other hosts, except those that have been down for long.
    pub fn states(&self) -> impl Iterator<Item = (HostId, Liveness)> {
        let members = self.members.iter();
        members.map(|member| (member.id.host(), member.state))
    }

    /// The state of one host, if it is known.
    pub fn state(&self, host: HostId) -> Option<Liveness> {
        self.members.get(host).map(|member| member.state)
    }

    /// How often this host has suspected another by its own probes.
    pub fn accusations(&self) -> u64 {
        self.accusations
    }
}

#[cfg(test)]
mod tests;
