//! Hole punching: rounds of ICE connectivity checks (RFC 8445) with one host.
//!
//! ICE only proposes an address. Pings decide whether it is used, and for how long.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use is::stun::{StunMessage, StunPacket};
use is::{Candidate, IceAgent, IceAgentEvent, IceCreds, Protocol};
use overlay_core::backoff::Backoff;
use overlay_core::model::is_public;

use crate::attempts::Attempts;
use crate::message::{Candidates, MAX_PUBLIC, Offer};

/// How long a round lasts.
const ROUND: Duration = Duration::from_secs(3);
/// The delays from one round to the next.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(60));
/// The shortest time between two checks (Ta).
const PACE: Duration = Duration::from_millis(20);
/// A round ends if the other host has sent this many checks. Each may add a candidate.
const MAX_CHECKS: u32 = 256;

/// What a round asks for.
pub enum Output {
    /// Send a STUN message there.
    Check(SocketAddr, Vec<u8>),
    /// Try this address.
    Found(SocketAddr),
}

#[derive(Default)]
pub struct Punch {
    round: Option<Box<Round>>,
    /// The number of rounds that were begun.
    rounds: u32,
    attempts: Attempts,
    /// The other host's last offer.
    pub theirs: Option<Offer>,
    /// Whether a round has ended since the last [`Punch::reset`].
    pub has_tried: bool,
}

struct Round {
    agent: IceAgent,
    local: SocketAddr,
    remote: Vec<SocketAddr>,
    end: Instant,
    due: Instant,
    checks: u32,
}

impl Punch {
    /// Makes the next round due, because the last one says nothing any more.
    pub fn reset(&mut self) {
        (self.attempts, self.has_tried) = (Attempts::default(), false);
    }

    /// Begins a round if one is due. Returns whether it has.
    pub fn begin_if_due(&mut self, own: &Candidates, is_controlling: bool, now: Instant) -> bool {
        let is_due = self.round.is_none() && self.attempts.start_if_due(now, BACKOFF);
        if is_due {
            self.begin(own, is_controlling, now);
        }
        is_due
    }

    fn begin(&mut self, own: &Candidates, is_controlling: bool, now: Instant) {
        self.rounds = self.rounds.wrapping_add(1);
        let mut agent = IceAgent::new(credentials(is_controlling));
        agent.set_remote_credentials(credentials(!is_controlling));
        agent.set_controlling(is_controlling);
        agent.set_timing_advance(PACE);
        if let Ok(candidate) = Candidate::host(own.local, Protocol::Udp) {
            agent.add_local_candidate(candidate);
        }
        self.round = Some(Box::new(Round {
            agent,
            local: own.local,
            remote: Vec::new(),
            end: now + ROUND,
            due: now,
            checks: 0,
        }));
    }

    /// What pings say while a round lasts.
    pub fn offer(&self, own: &Candidates) -> Option<Offer> {
        self.round.as_ref().map(|_| Offer {
            round: self.rounds,
            candidates: own.clone(),
        })
    }

    /// Takes the other host's offer. Returns whether it is new, so that it needs ours.
    pub fn offered(
        &mut self,
        mut offer: Offer,
        (own, forbidden): (&Candidates, &[IpNetwork]),
        is_controlling: bool,
        now: Instant,
    ) -> bool {
        offer.candidates.public.truncate(MAX_PUBLIC);
        let is_new = self.theirs.as_ref() != Some(&offer);
        if is_new && self.round.is_none() {
            self.begin(own, is_controlling, now);
        }
        if let Some(round) = &mut self.round {
            let theirs = &offer.candidates;
            for addr in std::iter::once(&theirs.local).chain(&theirs.public) {
                if may_check(own.local.ip(), *addr, forbidden) {
                    round.add(*addr, now);
                }
            }
        }
        self.theirs = Some(offer);
        is_new
    }

    /// Takes a STUN message.
    pub fn receive(&mut self, source: SocketAddr, bytes: &[u8], now: Instant) {
        let (Some(round), Ok(message)) = (&mut self.round, StunMessage::parse(bytes)) else {
            return;
        };
        round.checks += 1;
        if round.checks > MAX_CHECKS {
            round.end = now;
        } else if is_complete(&message) && source.is_ipv4() == round.local.is_ipv4() {
            let packet = StunPacket {
                proto: Protocol::Udp,
                source,
                destination: round.local,
                message,
            };
            round.agent.handle_packet(now, packet);
        }
        round.due = now;
    }

    /// Does what is due.
    pub fn tick(&mut self, now: Instant, mut output: impl FnMut(Output)) {
        if self.round.take_if(|round| now >= round.end).is_some() {
            self.has_tried = true;
        }
        let Some(round) = self.round.as_mut().filter(|round| now >= round.due) else {
            return;
        };
        round.agent.handle_timeout(now);
        while let Some(check) = round.agent.poll_transmit() {
            output(Output::Check(check.destination, check.contents.into()));
        }
        while let Some(event) = round.agent.poll_event() {
            if let IceAgentEvent::NominatedSend { destination, .. } = event {
                output(Output::Found(destination));
            }
        }
        let due = round.agent.poll_timeout().unwrap_or(round.end);
        round.due = due.max(now + PACE).min(round.end);
    }

    /// When the current round needs [`Punch::tick`].
    pub fn deadline(&self) -> Option<Instant> {
        self.round.as_ref().map(|round| round.due)
    }
}

impl Round {
    fn add(&mut self, addr: SocketAddr, now: Instant) {
        // Addresses may change once during a round.
        if self.remote.contains(&addr) || self.remote.len() >= 2 * (1 + MAX_PUBLIC) {
            return;
        }
        // An address on the same LAN beats the way through its NAT.
        let candidate = match is_public(addr.ip()) {
            false => Candidate::host(addr, Protocol::Udp),
            true => Candidate::server_reflexive(addr, addr, Protocol::Udp),
        };
        if let Ok(candidate) = candidate {
            self.remote.push(addr);
            self.agent.add_remote_candidate(candidate);
            (self.end, self.due) = (now + ROUND, now);
        }
    }
}

/// These are no secret: the session authenticates each check.
pub fn credentials(is_controlling: bool) -> IceCreds {
    IceCreds {
        ufrag: if is_controlling { "ctrl" } else { "ctld" }.to_owned(),
        pass: "authenticatedbysession".to_owned(),
    }
}

/// Whether a message has the attributes that the ICE agent takes for granted.
fn is_complete(message: &StunMessage<'_>) -> bool {
    if message.is_binding_request() {
        return message.split_username().is_some() && message.prio().is_some();
    }
    message.is_successful_binding_response() && message.mapped_address().is_some()
}

/// A host with a public interface calls no private address: its provider would take that for a scan.
fn may_check(own: IpAddr, addr: SocketAddr, forbidden: &[IpNetwork]) -> bool {
    let ip = addr.ip();
    ip.is_ipv4() == own.is_ipv4()
        && addr.port() != 0
        && !(ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
        && (is_public(ip) || !is_public(own))
        && !forbidden.iter().any(|subnet| subnet.contains(ip))
}
