//! All paths of one host: takes its inputs, and schedules its peers and contacts.

mod forwarding;
mod status;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use overlay_core::model::HostId;
use rand::rngs::StdRng;

use crate::contact::{self, Contact};
use crate::message::{Candidates, MAX_PUBLIC};
use crate::peer::{Context, Peer};
use crate::session::Keying;
use crate::types::{Command, DuplicateHost, Link, Refusal, RelayAddr, Remote, StreamId};
use crate::types::{Target, Way};
use crate::wire::Channel;

/// How often the contacts are checked.
const CONTACT_INTERVAL: Duration = Duration::from_millis(250);

/// The paths from this host to all others that it needs.
pub struct Paths {
    me: HostId,
    is_relay: bool,
    is_port_forwarded: bool,
    candidates: Candidates,
    forbidden: Vec<IpNetwork>,
    peers: HashMap<HostId, Peer>,
    /// The peer of each session.
    sessions: HashMap<u32, HostId>,
    /// The peers by their deadlines.
    schedule: BTreeSet<(Instant, HostId)>,
    contacts: Vec<Contact>,
    contacts_due: Instant,
    /// The hosts of those contacts that are reached directly.
    relays: Vec<HostId>,
    last_stream: u64,
    rng: StdRng,
    commands: VecDeque<Command>,
}

impl Paths {
    /// Starts without relays. `local` is the uplink's address, with the port of the UDP socket.
    pub fn new(me: HostId, local: SocketAddr, rng: StdRng, now: Instant) -> Paths {
        Paths {
            me,
            is_relay: false,
            is_port_forwarded: false,
            candidates: Candidates {
                local,
                public: Vec::new(),
            },
            forbidden: Vec::new(),
            peers: HashMap::new(),
            sessions: HashMap::new(),
            schedule: BTreeSet::new(),
            contacts: Vec::new(),
            contacts_due: now,
            relays: Vec::new(),
            last_stream: 0,
            rng,
            commands: VecDeque::new(),
        }
    }

    /// Sets whether this host forwards between others.
    pub fn set_relay(&mut self, is_relay: bool) {
        self.is_relay = is_relay;
    }

    /// Sets whether the NAT may forward the UDP socket's port to this host.
    pub fn set_port_forwarded(&mut self, is_forwarded: bool) {
        self.is_port_forwarded = is_forwarded;
    }

    /// Changes this host's own address.
    pub fn set_local(&mut self, local: SocketAddr) {
        if std::mem::replace(&mut self.candidates.local, local) != local {
            self.peers.values_mut().for_each(|peer| peer.punch.reset());
        }
    }

    /// Sets the subnets in which other hosts may not have this one send checks.
    pub fn set_forbidden(&mut self, subnets: Vec<IpNetwork>) {
        self.forbidden = subnets;
    }

    /// Sets where relays may be.
    pub fn set_relay_addrs(&mut self, addrs: &BTreeSet<RelayAddr>, now: Instant) {
        for gone in self.contacts.extract_if(.., |it| !addrs.contains(&it.addr)) {
            let streams = gone.streams.iter().map(|it| Command::Close(it.id));
            self.commands.extend(streams);
        }
        for addr in addrs {
            if self.contacts.iter().all(|contact| contact.addr != *addr) {
                self.contacts.push(Contact::new(*addr, now));
            }
        }
        self.contacts_due = now;
    }

    /// Finds a path to a host, and keeps it for half a minute after the last call.
    pub fn want(&mut self, host: HostId, now: Instant) {
        if host != self.me && !self.peer(host, now).want(now) {
            self.update(host, now, |_, _| ());
        }
    }

    /// Forgets a host that is no longer a member.
    pub fn remove(&mut self, host: HostId) {
        let Some(peer) = self.peers.remove(&host) else {
            return;
        };
        self.schedule.remove(&(peer.deadline, host));
        for session in &peer.sessions {
            self.sessions.remove(&session.id);
        }
        for contact in &mut self.contacts {
            contact.host.take_if(|own| *own == host);
        }
        self.relays.retain(|relay| *relay != host);
    }

    /// Takes the result of a handshake with a member. `called` is the [`Target::Relay`] that it was
    /// made for, if so.
    ///
    /// # Errors
    /// Fails if the other side is a clone of a running host.
    pub fn keyed(
        &mut self,
        host: HostId,
        keying: &Keying,
        called: Option<Remote>,
        now: Instant,
    ) -> Result<(), DuplicateHost> {
        let is_called = |it: &&mut Contact| it.remotes().any(|remote| Some(remote) == called);
        for contact in self.contacts.iter_mut().filter(is_called) {
            contact.host = Some(host);
        }
        if host == self.me {
            return Ok(());
        }
        self.peer(host, now);
        let keyed = self.update(host, now, |peer, _| {
            peer.keyed(keying, now)?;
            called.and_then(|remote| peer.try_route(Way::Direct(remote), now));
            Ok(())
        });
        keyed.unwrap_or(Ok(()))
    }

    /// Replaces all sessions within ten seconds, because their certificates are no longer trusted.
    pub fn rekey(&mut self, now: Instant) {
        self.peers.values_mut().for_each(|peer| peer.rekey(now));
    }

    /// Returns the id for a TCP connection that this host has accepted.
    pub fn accept_stream(&mut self) -> StreamId {
        self.last_stream += 1;
        StreamId(self.last_stream)
    }

    /// The connection of a [`Command::Connect`] is ready.
    pub fn stream_opened(&mut self, id: StreamId, now: Instant) {
        let streams = self.contacts.iter_mut().flat_map(|it| &mut it.streams);
        for stream in streams.filter(|stream| stream.id == id) {
            stream.is_open = true;
        }
        self.contacts_due = now;
    }

    /// A connection has ended, or couldn't be made. `host` is the one that has used it, if any.
    pub fn stream_closed(&mut self, id: StreamId, host: Option<HostId>, now: Instant) {
        for contact in &mut self.contacts {
            contact.streams.retain(|stream| stream.id != id);
        }
        if let Some(host) = host {
            let way = Way::Direct(Remote::Stream(id));
            self.update(host, now, |peer, _| peer.remove_route(way));
        }
    }

    /// Takes a payload of [`Channel::Control`], as [`Paths::classify`] has described it.
    ///
    /// # Errors
    /// Fails unless it is a fresh message of that host.
    pub fn receive(
        &mut self,
        (from, way): (HostId, Way),
        link: Link,
        payload: &[u8],
        now: Instant,
    ) -> Result<(), Refusal> {
        let came = (way, link.local);
        let receive = |peer: &mut Peer, it: &mut Context<'_>| peer.receive(came, payload, it);
        let received = self.update(from, now, receive).flatten();
        received.ok_or(Refusal::Unauthenticated)
    }

    /// Notes that QUIC from a host has come through a relay. If the path there is direct, the host
    /// may have restarted.
    pub fn note_relayed(&mut self, from: HostId, now: Instant) {
        if self.peers.get(&from).and_then(Peer::direct).is_some() {
            self.update(from, now, |peer, _| peer.check_active(now));
        }
    }

    /// When to call [`Paths::tick`]. Any other call may make that earlier.
    pub fn deadline(&self) -> Instant {
        let peer = self.schedule.first().map(|(deadline, _)| *deadline);
        peer.map_or(self.contacts_due, |peer| peer.min(self.contacts_due))
    }

    /// Does what is due.
    pub fn tick(&mut self, now: Instant) {
        let due = self.schedule.range(..=(now, HostId(u64::MAX)));
        for (_, host) in due.copied().collect::<Vec<_>>() {
            match self.peers.get(&host).is_some_and(|it| it.has_expired(now)) {
                true => self.remove(host),
                false => _ = self.update(host, now, |_, _| ()),
            }
        }
        if now >= self.contacts_due {
            self.tick_contacts(now);
            self.contacts_due = now + CONTACT_INTERVAL;
        }
    }

    /// The next thing to do.
    pub fn poll_command(&mut self) -> Option<Command> {
        self.commands.pop_front()
    }

    fn peer(&mut self, host: HostId, now: Instant) -> &mut Peer {
        self.peers.entry(host).or_insert_with(|| {
            self.schedule.insert((now, host));
            Peer::new(host, now)
        })
    }

    /// Changes a peer, lets it act, and sends its messages. Returns `None` if there is no such peer.
    fn update<R>(
        &mut self,
        host: HostId,
        now: Instant,
        change: impl FnOnce(&mut Peer, &mut Context<'_>) -> R,
    ) -> Option<R> {
        let peer = self.peers.get_mut(&host)?;
        let mut context = Context {
            now,
            is_controlling: self.me < host,
            relays: &self.relays,
            candidates: &self.candidates,
            forbidden: &self.forbidden,
            rng: &mut self.rng,
            outbox: Vec::new(),
            needs_handshake: false,
        };
        self.schedule.remove(&(peer.deadline, host));
        for session in &peer.sessions {
            self.sessions.remove(&session.id);
        }
        let result = change(peer, &mut context);
        peer.tick(&mut context);
        self.schedule.insert((peer.deadline, host));
        let sessions = peer.sessions.iter().map(|session| (session.id, host));
        self.sessions.extend(sessions);

        let way = peer.working().map(|route| route.way);
        if std::mem::replace(&mut peer.reported, way) != way {
            self.commands.push_back(Command::Changed(host, way));
            if self.contacts.iter().any(|it| it.host == Some(host)) {
                self.contacts_due = now;
            }
        }
        if context.needs_handshake {
            let handshake = Command::Handshake(Target::Host(host));
            self.commands.push_back(handshake);
        }
        let mut sealed = Vec::new();
        if let Some(session) = peer.sending().and_then(|at| peer.sessions.get_mut(at)) {
            let all = context.outbox.iter();
            sealed.extend(all.map(|(way, local, it)| (*way, *local, session.seal(self.me, it))));
        }
        for (way, local, payload) in sealed {
            if let Some(hop) = self.hop_by(host, way, local, Channel::Control) {
                let datagram = hop.header.datagram(&payload);
                self.commands.push_back(Command::Send(hop.link, datagram));
            }
        }
        Some(result)
    }

    fn tick_contacts(&mut self, now: Instant) {
        let mut context = contact::Context {
            now,
            is_alone: self.relays.is_empty() && !self.is_relay,
            last_stream: &mut self.last_stream,
            commands: &mut self.commands,
        };
        let others = self.contacts.iter_mut();
        for contact in others.filter(|contact| contact.host != Some(self.me)) {
            let peer = contact.host.and_then(|host| self.peers.get_mut(&host));
            contact.tick(peer, &mut context);
        }
        let hosts: BTreeSet<HostId> = self.contacts.iter().filter_map(|it| it.host).collect();
        for host in &hosts {
            self.update(*host, now, |peer, _| peer.want(now));
        }
        let is_reached = |host: &HostId| self.peers.get(host).and_then(Peer::direct).is_some();
        let relays: Vec<HostId> = hosts.into_iter().filter(is_reached).collect();
        let public = self.public_addresses();
        let has_moved = public.iter().any(|it| !self.candidates.public.contains(it));
        let has_new_relay = relays.iter().any(|it| !self.relays.contains(it));
        (self.relays, self.candidates.public) = (relays, public);
        if has_moved || has_new_relay {
            for host in BTreeSet::from_iter(self.peers.keys().copied()) {
                self.update(host, now, |peer, _| {
                    if has_moved {
                        peer.punch.reset();
                        peer.check_active(now);
                    }
                });
            }
        }
    }

    /// The addresses from which relays see this host, after that of its forwarded port.
    fn public_addresses(&self) -> Vec<SocketAddr> {
        let seen = self.contacts.iter().filter_map(|contact| {
            let way = Way::Direct(Remote::Udp(contact.addr.udp));
            let route = self.peers.get(&contact.host?)?.route(way)?;
            route.seen.filter(|_| route.works())
        });
        let mut seen = Vec::from_iter(seen.collect::<BTreeSet<_>>());
        // Those of its own site come last.
        seen.sort_by_key(|addr| *addr == self.candidates.local);
        if let Some(first) = seen.first().filter(|_| self.is_port_forwarded) {
            let forwarded = SocketAddr::new(first.ip(), self.candidates.local.port());
            seen.retain(|addr| *addr != forwarded);
            seen.insert(0, forwarded);
        }
        seen.truncate(MAX_PUBLIC);
        seen
    }
}
