//! One way to another host, and whether it answers.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::types::{Link, Remote, Way};

/// The time between two pings. It also keeps NAT mappings alive.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The same after a ping without an answer.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// After this many pings without an answer, they are sent at the usual interval again.
const RETRIES: u32 = 12;
/// A route has failed after this many pings without an answer.
const MAX_MISSES: u32 = 3;
/// The number of pings to which an answer still counts.
const MAX_PENDING: usize = 16;

pub struct Route {
    pub way: Way,
    /// See [`Link::local`].
    pub local: Option<IpAddr>,
    /// When it is dropped, unless it is the active one.
    pub expiry: Instant,
    /// This host's address, as the other one has last seen it.
    pub seen: Option<SocketAddr>,
    /// The last round trip. `None` if it has never answered.
    pub rtt: Option<Duration>,
    /// When the next ping is due.
    pub due: Instant,
    last_ping: Option<Instant>,
    /// The pings since the last answer: their nonces, and when they were sent.
    pending: VecDeque<(u64, Instant)>,
    /// How many of them are overdue.
    misses: u32,
}

impl Route {
    pub fn new(way: Way, now: Instant) -> Route {
        Route {
            way,
            local: None,
            expiry: now,
            seen: None,
            rtt: None,
            due: now,
            last_ping: None,
            pending: VecDeque::new(),
            misses: 0,
        }
    }

    pub fn works(&self) -> bool {
        self.rtt.is_some() && self.misses < MAX_MISSES
    }

    /// Whether it has answered its last ping, or still has the time to.
    pub fn is_sound(&self) -> bool {
        self.rtt.is_some() && self.misses == 0
    }

    /// `None` for a route through a relay.
    pub fn link(&self) -> Option<Link> {
        let Way::Direct(remote) = self.way else {
            return None;
        };
        let local = self.local;
        Some(Link { remote, local })
    }

    /// Lower is better.
    pub fn cost(&self) -> u8 {
        match self.way {
            Way::Direct(Remote::Udp(_)) => 0,
            Way::Direct(Remote::Stream(_)) => 1,
            Way::Relay(_) => 2,
        }
    }

    /// Makes the next ping due as soon as the rate allows, unless an answer is on its way.
    pub fn ping_soon(&mut self, now: Instant) {
        if self.pending.is_empty() || !self.works() {
            let earliest = self.last_ping.map_or(now, |at| at + RETRY_INTERVAL / 4);
            self.due = self.due.min(earliest.max(now));
        }
    }

    /// Accounts for a ping that is sent now.
    pub fn pinged(&mut self, nonce: u64, now: Instant) {
        if !self.pending.is_empty() {
            self.misses = self.misses.saturating_add(1);
        }
        if self.misses == MAX_MISSES {
            // This host may no longer have that address.
            self.local = None;
        }
        let pause = match self.misses {
            0 => RETRY_INTERVAL + self.rtt.unwrap_or_default().min(PING_INTERVAL) * 3 / 2,
            1..RETRIES => RETRY_INTERVAL,
            _ => PING_INTERVAL,
        };
        (self.due, self.last_ping) = (now + pause, Some(now));
        if self.pending.len() == MAX_PENDING {
            self.pending.pop_front();
        }
        self.pending.push_back((nonce, now));
    }

    /// Takes a pong, if it answers one of this route's pings.
    pub fn answered(&mut self, nonce: u64, seen: Option<SocketAddr>, now: Instant) {
        let Some((_, sent)) = self.pending.iter().find(|(own, _)| *own == nonce) else {
            return;
        };
        self.rtt = Some(now - *sent);
        self.due = (*sent + PING_INTERVAL).max(now);
        (self.seen, self.misses) = (seen, 0);
        self.pending.clear();
    }
}
