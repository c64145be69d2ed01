//! Key agreement: which host is given which key, and when.
//!
//! A host with a container in an encrypted network gives each other host a [`Secret`] to send to it
//! with. It asks that host with a [`KeyRequest`] and gets a [`KeyResponse`]. Both name the SPI that their
//! author currently sends with, so each host knows what became of the secrets that it gave. A new
//! secret is used as soon as the other host has it. The previous one is accepted for a while
//! longer, so no packet is lost.
//!
//! No secret is given twice, not even if the first answer was lost: a host that has forgotten what
//! it sent would start counting from 1 again, and reuse an IV.
//!
//! The same messages show whether ESP packets get through: see [`Keys::probe`].

mod peer;
mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use overlay_common::wire::Ip16;
use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::sa::Sas;
use crate::secret::Secret;
use peer::Peer;
pub use probe::{Reachability, Receipt};

/// How long keys are used, and how often they are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The age at which a key is replaced.
    pub lifetime: Duration,
    /// How much longer the old key is accepted.
    pub grace: Duration,
    /// How often hosts compare the keys that they use. Must be less than `grace`.
    pub check: Duration,
}

impl Timing {
    /// Replaces keys at this age, with defaults for the rest.
    pub fn new(lifetime: Duration) -> Timing {
        Timing {
            lifetime,
            grace: Duration::from_secs(60),
            check: Duration::from_secs(15),
        }
    }
}

/// What one host asks another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyRequest {
    /// The secret for sending to the asking host from now on.
    pub give: Option<Secret>,
    /// The SPI with which the asking host sends to the other one.
    pub holds: Option<u32>,
    /// Whether the asking host wants a new secret in any case.
    pub renew: bool,
    /// Whether the asking host has found that its ESP packets don't reach the other one.
    #[serde(default)]
    pub lost: bool,
}

/// What the other host answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyResponse {
    /// The secret for sending to the answering host from now on.
    pub give: Option<Secret>,
    /// The SPI with which the answering host sends to the one that asked.
    pub holds: Option<u32>,
    /// What has arrived with the key that the asking host sends with from now on. `None` without
    /// such a key, and on a path through NAT.
    #[serde(default)]
    pub receipt: Option<Receipt>,
    /// Whether the answering host has found that its ESP packets don't reach the one that asked.
    #[serde(default)]
    pub lost: bool,
}

/// The keys in use with one host, without anything secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerKeys {
    /// The other host.
    pub host: HostId,
    /// What the other host sends to this one with, newest last.
    pub inbound: Vec<SaStatus>,
    /// What this host sends to the other one with.
    pub outbound: Option<SaStatus>,
}

/// A security association in use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SaStatus {
    /// Its security parameter index.
    pub spi: u32,
    /// Time since this host got or made it.
    pub age: Duration,
    /// Number of packets sealed or opened with it.
    pub packets: u64,
    /// Whether it is known to be the one used for sending.
    pub current: bool,
}

/// Draws a random secret; `None` if that fails.
pub type Draw<'a> = &'a mut dyn FnMut() -> Option<Secret>;

/// The keys that this host has agreed on with others.
pub struct Keys {
    timing: Timing,
    /// Whether this host receives encrypted frames.
    active: bool,
    peers: BTreeMap<HostId, Peer>,
    /// See [`Keys::set_idle`].
    idle: BTreeSet<HostId>,
    changed: bool,
}

impl Keys {
    /// Starts without any keys.
    pub fn new(timing: Timing) -> Keys {
        Keys {
            timing,
            active: false,
            peers: BTreeMap::new(),
            idle: BTreeSet::new(),
            changed: false,
        }
    }

    /// Sets whether this host has a container in an encrypted network. Once it has none, the
    /// secrets that it gave to others are void, but those that it was given stay.
    pub fn set_active(&mut self, active: bool) {
        if self.active == active {
            return;
        }
        self.active = active;
        for peer in self.peers.values_mut() {
            peer.forget_inbound();
        }
        self.changed = true;
    }

    /// Adds a host with this VTEP. Also called when a host is back, or has moved there.
    pub fn set_peer(&mut self, host: HostId, vtep: Ip16) {
        let peer = self.peers.entry(host).or_insert_with(|| Peer::new(vtep));
        self.changed |= peer.is_at(vtep);
    }

    /// Sets the hosts with which no encrypted frames are exchanged. The secrets that they were given
    /// are void, and they aren't asked until they have asked for another one.
    pub fn set_idle(&mut self, idle: BTreeSet<HostId>) {
        for host in idle.difference(&self.idle) {
            if let Some(peer) = self.peers.get_mut(host) {
                peer.forget_inbound();
                self.changed = true;
            }
        }
        self.idle = idle;
    }

    /// Whether a host is asked. One that has a secret is, so that it is replaced in time.
    fn is_asked(&self, host: &HostId, peer: &Peer) -> bool {
        self.active && (!self.idle.contains(host) || peer.spis().next().is_some())
    }

    /// Removes a host: from now on nothing is accepted from it or sent to it.
    pub fn remove_peer(&mut self, host: HostId) {
        self.changed |= self.peers.remove(&host).is_some();
    }

    /// Replaces the keys with all hosts, in both directions.
    pub fn rotate(&mut self) {
        for peer in self.peers.values_mut() {
            peer.rotate();
        }
    }

    /// The next host to ask now. Must be followed by [`Keys::answered`] or [`Keys::failed`].
    pub fn poll(&mut self, now: Duration, draw: Draw<'_>) -> Option<(HostId, KeyRequest)> {
        for peer in self.peers.values_mut() {
            self.changed |= peer.expire(now);
        }
        let mut peers = self.peers.iter();
        let due = peers.find(|(host, peer)| peer.is_due(now) && self.is_asked(host, peer));
        let host = *due?.0;
        let taken = self.spis();
        let peer = self.peers.get_mut(&host)?;
        let talk = peer.talk(now, &self.timing, &mut |peer| {
            give(peer, (draw, &taken), now, &mut self.changed)
        });
        Some((host, talk))
    }

    /// Starts a probe of the host that [`Keys::poll`] has returned. Returns its VTEP if a
    /// [dummy packet](crate::frame::dummy) must be sent there ahead of the request.
    pub fn probe(&mut self, host: HostId, now: Duration) -> Option<Ip16> {
        self.peers.get_mut(&host)?.start_probe(now)
    }

    /// Whether this host has a container in an encrypted network.
    pub fn is_active(&self) -> bool {
        self.active
    }

    /// The other hosts.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.peers.keys().copied()
    }

    /// What the probes have shown about a host.
    pub fn reachability(&self, host: HostId) -> Reachability {
        let peer = self.peers.get(&host);
        peer.map(Peer::reachability).unwrap_or_default()
    }

    /// When to call [`Keys::poll`] next.
    pub fn wake_at(&self) -> Option<Duration> {
        self.peers
            .iter()
            .filter_map(|(host, peer)| peer.wake_at(self.is_asked(host, peer)))
            .min()
    }

    /// Takes the answer of a host that was asked.
    pub fn answered(&mut self, host: HostId, answer: &KeyResponse, now: Duration) {
        let hosts = self.peers.len();
        let Some(peer) = self.peers.get_mut(&host) else {
            return;
        };
        peer.answered(answer.holds, now, &self.timing);
        self.changed |= peer.take(answer.give.as_ref(), now);
        peer.set_inbound_lost(answer.lost);
        peer.on_receipt(answer.receipt, now, hosts);
    }

    /// A host that was asked hasn't answered.
    pub fn failed(&mut self, host: HostId, now: Duration) {
        if let Some(peer) = self.peers.get_mut(&host) {
            peer.failed(now);
        }
    }

    /// Answers another host. `None` if that host isn't known (yet): it will ask again.
    pub fn asked(
        &mut self,
        from: HostId,
        talk: &KeyRequest,
        now: Duration,
        draw: Draw<'_>,
    ) -> Option<KeyResponse> {
        let (taken, hosts) = (self.spis(), self.peers.len());
        let peer = self.peers.get_mut(&from)?;
        if peer.take(talk.give.as_ref(), now) {
            self.changed = true;
            // The host may just have got its first container, so a closed port must show soon.
            peer.ask_by(now + probe::interval(hosts));
        }
        // A host without keys sends no requests, whose responses would clear this.
        peer.set_inbound_lost(talk.lost && self.active);
        peer.heard(talk.holds, now, &self.timing);
        let lacks = talk.renew || !peer.has_given(talk.holds);
        let given = match self.active && lacks && peer.may_be_given() {
            true => give(peer, (draw, &taken), now, &mut self.changed),
            false => None,
        };
        if given.is_some() {
            peer.look_soon(now);
        }
        Some(KeyResponse {
            receipt: peer.receipt(given.as_ref().map(Secret::spi).or(talk.holds)),
            lost: peer.reachability().outbound_lost(),
            give: given,
            holds: peer.holds(),
        })
    }

    fn spis(&self) -> BTreeSet<u32> {
        self.peers.values().flat_map(Peer::spis).collect()
    }

    /// Passes [`Keys::sas`] to `set` if they have changed since it last succeeded.
    ///
    /// # Errors
    /// Returns the error of `set`.
    pub fn publish<E>(&mut self, set: impl FnOnce(Sas) -> Result<(), E>) -> Result<(), E> {
        if self.changed {
            set(self.sas())?;
            self.changed = false;
        }
        Ok(())
    }

    /// The security associations in use.
    pub fn sas(&self) -> Sas {
        let mut sas = Sas::default();
        for peer in self.peers.values() {
            peer.collect(&mut sas);
        }
        sas
    }

    /// The keys in use, as shown to users.
    pub fn rows(&self, now: Duration) -> impl Iterator<Item = PeerKeys> {
        self.peers
            .iter()
            .map(move |(host, peer)| peer.row(*host, now))
    }
}

/// Makes a secret that no other host knows, and starts accepting what is sealed with it.
fn give(
    peer: &mut Peer,
    (draw, taken): (Draw<'_>, &BTreeSet<u32>),
    now: Duration,
    changed: &mut bool,
) -> Option<Secret> {
    let secret = loop {
        let secret = draw()?;
        if !taken.contains(&secret.spi()) {
            break secret;
        }
    };
    peer.add_inbound(&secret, now)?;
    *changed = true;
    Some(secret)
}
