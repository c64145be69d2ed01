//! The state machine of one other host.
//!
//! ```text
//!           its private address is silent            the deadline passes, and SWIM has it alive
//!   Up ───────────────────────────────────► Failing ──────────────► fall back to the NAT path
//!   │ ▲ ◄──────── a probe is answered ─────────┘ │
//!   ▼ │ SWIM                                     │ SWIM
//!   Down ◄───────────────────────────────────────┘
//! ```

use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use overlay_api::DataPath;
use overlay_core::model::{Host, MacAddr, is_path_addr, is_public};
use overlay_dataplane::tables::AgentState;
use overlay_esp::keys::Reachability as EspVerdict;

use super::route::Route;
use super::silence::Silence;

/// How long a private address may be silent while the host's agent is up. A fallback lasts until
/// the link changes, so a host that is back from an outage must have time to answer a probe.
const FALLBACK_DELAY: Duration = Duration::from_millis(4500);

/// Whether frames of unencrypted networks go to a peer in the clear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cleartext {
    /// They don't: a NAT path encrypts everything.
    Never,
    /// They do, to a private or on-link address, or through a VPN.
    Trusted,
    /// They do, across the internet.
    Exposed,
}

/// This host's surroundings, which decide where cleartext is trusted.
#[derive(Clone, Copy, Debug)]
pub struct Site<'a> {
    /// The subnets that this host is in, with their interfaces.
    pub lans: &'a [(IpNetwork, String)],
    /// Whether the uplink is a VPN.
    pub is_vpn: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// SWIM has not reported the agent down.
    Up,
    /// As `Up`, but the private address is silent. It was proven on the gossip port, and a firewall
    /// may drop tunnel packets all the same.
    Failing { deadline: Duration },
    /// SWIM has reported the agent down. Its data path may still work.
    Down { since: Duration },
}

/// Another host of the cluster.
#[derive(Debug)]
pub struct Peer {
    /// Its record. The VTEP is the chosen address: a proven private one, or else the default.
    host: Host,
    /// The candidate that needs no proof: its path address if either host is behind NAT, or else the
    /// advertised address.
    default_addr: IpAddr,
    /// The MAC with which it has proven its private address in this host's LAN.
    pub(super) proven_mac: Option<MacAddr>,
    state: State,
    pub(super) silence: Silence,
    /// Whether ESP packets pass.
    pub(super) esp: EspVerdict,
}

impl Peer {
    pub(super) fn new(host: Host, default_addr: IpAddr) -> Peer {
        Peer {
            host,
            default_addr,
            proven_mac: None,
            state: State::Up,
            silence: Silence::default(),
            esp: EspVerdict::default(),
        }
    }

    /// The host's record, with the chosen address as its VTEP.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Whether the chosen path carries cleartext, and is trusted with it.
    pub fn cleartext(&self, site: Site<'_>) -> Cleartext {
        let vtep = self.host.vtep;
        let is_on_link = || site.lans.iter().any(|(lan, _)| lan.contains(vtep));
        if is_path_addr(vtep) {
            Cleartext::Never
        } else if site.is_vpn || !is_public(vtep) || is_on_link() {
            Cleartext::Trusted
        } else {
            Cleartext::Exposed
        }
    }

    /// Whether a private address in this host's LAN replaces its encrypted NAT path.
    pub fn is_on_lan(&self) -> bool {
        is_path_addr(self.default_addr) && !is_path_addr(self.host.vtep)
    }

    /// Whether the route leads such an address to a router or to another machine.
    pub(super) fn is_misrouted(&self, route: Route) -> bool {
        let mac = route.hop.and_then(|hop| hop.dst_mac).map(MacAddr);
        let is_on_link = route.shared_link(self.host.vtep).is_some();
        self.is_on_lan() && mac.is_some() && !(is_on_link && mac == self.proven_mac)
    }

    pub(super) fn is_down(&self) -> bool {
        matches!(self.state, State::Down { .. })
    }

    pub(super) fn agent_state(&self) -> AgentState {
        if self.silence.is_silent() {
            AgentState::Silent
        } else if self.is_down() {
            AgentState::Down
        } else {
            AgentState::Up
        }
    }

    /// When [`Peer::on_timeout`] or [`Silence::on_timeout`] is due.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let fallback = match self.state {
            State::Failing { deadline } => Some(deadline),
            State::Up | State::Down { .. } => None,
        };
        fallback.into_iter().chain(self.silence.deadline()).min()
    }

    /// Replaces the candidates. Returns the address that was chosen before, if it is another one.
    pub(super) fn set_addresses(&mut self, host: Host, default_addr: IpAddr) -> Option<IpAddr> {
        let old = Some(self.host.vtep).filter(|old| *old != host.vtep);
        (self.host, self.default_addr) = (host, default_addr);
        if old.is_some() && !self.is_down() {
            self.state = State::Up;
        }
        old
    }

    /// Handles SWIM's report that the agent is up. Returns for how long it was down, if it was.
    pub(super) fn on_up(&mut self, now: Duration) -> Option<Duration> {
        match std::mem::replace(&mut self.state, State::Up) {
            State::Down { since } => Some(now.saturating_sub(since)),
            State::Up | State::Failing { .. } => None,
        }
    }

    /// Handles SWIM's report that the agent is down.
    pub(super) fn on_down(&mut self, now: Duration) {
        if !self.is_down() {
            self.state = State::Down { since: now };
        }
    }

    /// Handles the probes' verdict on the chosen address, if it is probed. Idempotent.
    pub(super) fn on_data_path(&mut self, path: Option<DataPath>, now: Duration) {
        self.state = match (
            self.state,
            self.is_on_lan() && path.is_some_and(|it| it != DataPath::Answers),
        ) {
            (State::Up, true) => State::Failing {
                deadline: now + FALLBACK_DELAY,
            },
            (State::Failing { .. }, false) => State::Up,
            (state, _) => state,
        };
    }

    /// Handles the deadline. Returns true if the peer must fall back to its NAT path. The deadline
    /// recurs until the address has changed.
    pub(super) fn on_timeout(&mut self, is_alive: bool, now: Duration) -> bool {
        match &mut self.state {
            State::Failing { deadline } if *deadline <= now => {
                *deadline = now + FALLBACK_DELAY;
                is_alive
            }
            _ => false,
        }
    }
}
