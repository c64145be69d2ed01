//! The sessions with one other host, its routes, and the choice among them.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use overlay_core::backoff::Backoff;
use overlay_core::model::HostId;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::attempts::Attempts;
use crate::message::{Candidates, Message, Ping};
use crate::punch::{Output, Punch};
use crate::route::Route;
use crate::session::{Keying, Session};
use crate::types::{DuplicateHost, Link, Remote, Way};

/// How long a path is kept after the last sign that either host needs it.
const LINGER: Duration = Duration::from_secs(30);
/// How long a route is tried, or kept for the other host.
const TRIAL: Duration = Duration::from_secs(3);
/// How long a direct route is still tried after it was the active one.
const SECOND_CHANCE: Duration = Duration::from_secs(10);
/// How long the routes have to answer after a handshake, before there is another one.
const KEY_TRIAL: Duration = Duration::from_secs(1);
/// How long sessions last that are to be replaced.
const REKEY_TIME: Duration = Duration::from_secs(10);
/// The delays between two handshakes.
const HANDSHAKE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));
/// The longest time between two ticks.
const IDLE_TICK: Duration = Duration::from_secs(1);
/// Both hosts may begin handshakes at the same time.
const MAX_SESSIONS: usize = 4;
const MAX_ROUTES: usize = 24;

/// What a peer needs to know about this host, and where its messages go.
pub struct Context<'a> {
    pub now: Instant,
    /// Whether this host has the lower id.
    pub is_controlling: bool,
    /// The relays that this host reaches.
    pub relays: &'a [HostId],
    pub candidates: &'a Candidates,
    pub forbidden: &'a [IpNetwork],
    pub rng: &'a mut StdRng,
    pub outbox: Vec<(Way, Option<IpAddr>, Message)>,
    pub needs_handshake: bool,
}

pub struct Peer {
    id: HostId,
    /// Newest last.
    pub sessions: Vec<Session>,
    pub punch: Punch,
    /// When its next tick is due.
    pub deadline: Instant,
    /// The way that the caller was last told of.
    pub reported: Option<Way>,
    routes: Vec<Route>,
    /// The route for traffic. If none works, this stays the last one that did.
    active: Option<Way>,
    wanted_until: Option<Instant>,
    expiry: Instant,
    handshakes: Attempts,
    keyed_at: Option<Instant>,
    /// See [`Keying::instance`].
    instance: Option<u64>,
    /// The instance before it.
    replaced: Option<u64>,
    /// An instance that was found to run beside it.
    duplicate: Option<u64>,
}

impl Peer {
    pub fn new(id: HostId, now: Instant) -> Peer {
        Peer {
            id,
            sessions: Vec::new(),
            punch: Punch::default(),
            deadline: now,
            reported: None,
            routes: Vec::new(),
            active: None,
            wanted_until: None,
            expiry: now + LINGER,
            handshakes: Attempts::default(),
            keyed_at: None,
            instance: None,
            replaced: None,
            duplicate: None,
        }
    }

    /// Returns whether it was wanted already.
    pub fn want(&mut self, now: Instant) -> bool {
        let was_wanted = self.is_wanted(now);
        (self.wanted_until, self.expiry) = (Some(now + LINGER), now + LINGER);
        was_wanted
    }

    fn is_wanted(&self, now: Instant) -> bool {
        self.wanted_until.is_some_and(|until| now < until)
    }

    pub fn has_expired(&self, now: Instant) -> bool {
        now >= self.expiry
    }

    /// Adds a session. An agent that comes back after another one has replaced it was never
    /// restarted: the other one is a clone.
    pub fn keyed(&mut self, keying: &Keying, now: Instant) -> Result<(), DuplicateHost> {
        let instance = Some(keying.instance);
        if instance != self.instance {
            if instance == self.duplicate && self.working().is_some() {
                return Err(DuplicateHost);
            }
            self.duplicate = self.instance.filter(|_| instance == self.replaced);
            self.replaced = std::mem::replace(&mut self.instance, instance);
            self.sessions.clear();
            self.routes.clear();
            (self.active, self.punch) = (None, Punch::default());
        }
        if self.sessions.len() == MAX_SESSIONS {
            self.sessions.remove(0);
        }
        self.sessions.push(Session::new(keying));
        self.routes.iter_mut().for_each(|it| it.ping_soon(now));
        (self.keyed_at, self.expiry) = (Some(now), now + LINGER);
        Ok(())
    }

    /// Has all sessions replaced.
    pub fn rekey(&mut self, now: Instant) {
        for session in &mut self.sessions {
            session.expiry.get_or_insert(now + REKEY_TIME);
        }
    }

    /// The index of the session to send with.
    pub fn sending(&self) -> Option<usize> {
        let confirmed = self.sessions.iter().rposition(|it| it.is_confirmed);
        confirmed.or(self.sessions.len().checked_sub(1))
    }

    pub fn route(&self, way: Way) -> Option<&Route> {
        self.routes.iter().find(|route| route.way == way)
    }

    pub fn active(&self) -> Option<&Route> {
        self.route(self.active?)
    }

    /// The active route, if it works.
    pub fn working(&self) -> Option<&Route> {
        self.active().filter(|route| route.works())
    }

    /// The link of that route, if it is direct.
    pub fn direct(&self) -> Option<Link> {
        self.working()?.link()
    }

    /// Tries a route for a while, or keeps it that long. Returns `None` if there is no room.
    pub fn try_route(&mut self, way: Way, now: Instant) -> Option<&mut Route> {
        if self.route(way).is_none() && self.routes.len() < MAX_ROUTES {
            self.routes.push(Route::new(way, now));
        }
        let route = self.routes.iter_mut().find(|route| route.way == way)?;
        route.expiry = route.expiry.max(now + TRIAL);
        Some(route)
    }

    pub fn remove_route(&mut self, way: Way) {
        self.routes.retain(|route| route.way != way);
        self.active.take_if(|active| *active == way);
    }

    /// Checks the active route ahead of time.
    pub fn check_active(&mut self, now: Instant) {
        let active = self.active;
        let routes = self.routes.iter_mut().filter(|it| Some(it.way) == active);
        routes.for_each(|route| route.ping_soon(now));
    }

    /// Takes a sealed message. Returns `None` if it isn't authentic.
    pub fn receive(
        &mut self,
        (way, local): (Way, Option<IpAddr>),
        sealed: &[u8],
        context: &mut Context<'_>,
    ) -> Option<()> {
        let mut sessions = self.sessions.iter_mut().rev();
        let message = sessions.find_map(|session| session.open(self.id, sealed))?;
        let now = context.now;
        let source = match way {
            Way::Direct(Remote::Udp(addr)) => Some(addr),
            _ => None,
        };
        match message {
            Message::Ping(ping) => {
                let (nonce, seen) = (ping.nonce, source);
                context
                    .outbox
                    .push((way, local, Message::Pong { nonce, seen }));
                self.pinged((way, local), ping, context);
            }
            Message::Pong { nonce, seen } => {
                for route in &mut self.routes {
                    route.answered(nonce, seen, now);
                }
            }
            Message::Check(bytes) => self.punch.receive(source?, &bytes, now),
        }
        Some(())
    }

    fn pinged(&mut self, (way, local): (Way, Option<IpAddr>), ping: Ping, context: &Context<'_>) {
        let now = context.now;
        if ping.is_wanted {
            self.expiry = now + LINGER;
        }
        // The source may be forged, so the route only counts once it has answered a ping of ours.
        // If each trial renewed the other host's, neither would ever end.
        let is_of_use = ping.is_active || self.working().is_none();
        if is_of_use && let Some(route) = self.try_route(way, now) {
            route.local = local;
            if !route.works() {
                route.ping_soon(now);
            }
        }
        let own = (context.candidates, context.forbidden);
        if let Some(offer) = ping.offer
            && self.punch.offered(offer, own, context.is_controlling, now)
        {
            self.check_active(now);
        }
    }

    /// Does what is due, and sets the deadline.
    pub fn tick(&mut self, context: &mut Context<'_>) {
        let now = context.now;
        self.sessions
            .retain(|session| session.expiry.is_none_or(|expiry| now < expiry));
        let active = self.active;
        self.routes
            .retain(|route| Some(route.way) == active || now < route.expiry);
        if self.sessions.is_empty() {
            self.routes.clear();
        } else {
            self.choose(context);
            self.punch(context);
            self.ping(context);
            // A ping that is overdue may have changed the choice.
            self.choose(context);
        }
        let retry = self.handshake(context);
        let times = self.routes.iter().map(|route| route.due);
        let times = times.chain(self.punch.deadline().filter(|_| !self.sessions.is_empty()));
        self.deadline = times.chain(retry).fold(now + IDLE_TICK, Instant::min);
    }

    /// Makes the best route the active one, and tries the relays if that one is in doubt.
    fn choose(&mut self, context: &Context<'_>) {
        let (before, now) = (self.active, context.now);
        let rank = |it: &&Route| (it.cost(), !it.is_sound(), Some(it.way) != before, it.rtt);
        let best = self.routes.iter().filter(|it| it.works()).min_by_key(rank);
        self.active = best.map(|route| route.way).or(before);
        if self.active != before {
            // The other host follows when it hears of the change.
            self.check_active(now);
            let left = self.routes.iter_mut().find(|it| Some(it.way) == before);
            if let Some(left) = left.filter(|route| route.cost() == 0) {
                left.expiry = now + SECOND_CHANCE;
                self.punch.reset();
            }
        }
        if !self.active().is_some_and(Route::is_sound) {
            let id = self.id;
            for relay in context.relays.iter().filter(|relay| **relay != id) {
                self.try_route(Way::Relay(*relay), now);
            }
        }
    }

    fn punch(&mut self, context: &mut Context<'_>) {
        let (now, own) = (context.now, context.candidates);
        let is_indirect = self.working().is_some_and(|route| route.cost() > 0);
        if is_indirect && self.punch.begin_if_due(own, context.is_controlling, now) {
            self.check_active(now);
        }
        let mut found = None;
        self.punch.tick(now, |output| match output {
            Output::Check(to, bytes) => {
                let way = Way::Direct(Remote::Udp(to));
                context.outbox.push((way, None, Message::Check(bytes)));
            }
            Output::Found(addr) => found = Some(Way::Direct(Remote::Udp(addr))),
        });
        if let Some(route) = found.and_then(|way| self.try_route(way, now)) {
            route.ping_soon(now);
        }
    }

    fn ping(&mut self, context: &mut Context<'_>) {
        let (now, is_wanted) = (context.now, self.is_wanted(context.now));
        for route in self.routes.iter_mut().filter(|route| now >= route.due) {
            let (nonce, is_active) = (context.rng.random(), Some(route.way) == self.active);
            route.pinged(nonce, now);
            let ping = Message::Ping(Ping {
                nonce,
                is_active,
                is_wanted,
                offer: self.punch.offer(context.candidates).filter(|_| is_active),
            });
            context.outbox.push((route.way, route.local, ping));
        }
    }

    /// Asks for a handshake if the other host may have lost its keys. Returns when to ask again.
    fn handshake(&mut self, context: &mut Context<'_>) -> Option<Instant> {
        let works = self.working().is_some();
        if works && self.sessions.iter().any(|it| it.expiry.is_none()) {
            self.handshakes = Attempts::default();
            return None;
        }
        let has_relay = context.relays.iter().any(|relay| *relay != self.id);
        let is_new = self.keyed_at.is_some_and(|at| context.now < at + KEY_TRIAL);
        if !works && (!has_relay || !self.is_wanted(context.now) || is_new) {
            return None;
        }
        context.needs_handshake = self.handshakes.start_if_due(context.now, HANDSHAKE_BACKOFF);
        self.handshakes.due(HANDSHAKE_BACKOFF)
    }
}
