//! What was agreed with one other host.

use std::sync::Arc;
use std::time::Duration;

use overlay_common::wire::{Ip16, is_path_addr};
use overlay_core::backoff::Backoff;
use overlay_core::model::HostId;

use super::probe::{Probe, Reachability, Receipt};
use super::{KeyRequest, PeerKeys, SaStatus, Timing};
use crate::sa::{Inbound, Outbound, Sas};
use crate::secret::Secret;

/// After this many packets a new key is due. Sequence numbers have 32 bits, so three times as many
/// are left for while the hosts can't talk.
const ENOUGH_PACKETS: u64 = 1 << 30;
/// Maximum number of secrets given to a host that may or may not have arrived.
const UNHEARD: usize = 3;
/// The delays after failed requests.
const RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// Answers arrive within this time, if at all.
const SOON: Duration = Duration::from_millis(500);

/// A secret that this host has given, in use for receiving.
struct Given {
    sa: Arc<Inbound>,
    since: Duration,
    /// The other host has said that it sends with it.
    heard: bool,
    /// When it stops being accepted.
    until: Option<Duration>,
}

/// Another host.
pub(super) struct Peer {
    vtep: Ip16,
    /// Newest last.
    inbound: Vec<Given>,
    outbound: Option<(Arc<Outbound>, Duration)>,
    /// Set while the host is being asked: whether that includes a request to renew.
    asked: Option<bool>,
    due: Duration,
    backoff: Backoff,
    /// The next talk gives no secret, because one is already on its way.
    look_first: bool,
    renew: bool,
    probe: Probe,
}

impl Peer {
    pub fn new(vtep: Ip16) -> Peer {
        Peer {
            vtep,
            inbound: Vec::new(),
            outbound: None,
            asked: None,
            due: Duration::ZERO,
            backoff: RETRY,
            look_first: false,
            renew: false,
            probe: Probe::default(),
        }
    }

    /// Sets the host's VTEP, and makes it due to be asked. Returns true if that changes what is in
    /// use.
    pub fn is_at(&mut self, vtep: Ip16) -> bool {
        self.due = Duration::ZERO;
        self.backoff.reset();
        // It may be back with another release.
        self.probe = Probe::default();
        if self.vtep == vtep {
            return false;
        }
        self.vtep = vtep;
        // What it was given is bound to the old address.
        self.forget_inbound();
        true
    }

    pub fn forget_inbound(&mut self) {
        self.inbound.clear();
        self.due = Duration::ZERO;
        self.backoff.reset();
        self.look_first = false;
        self.probe = Probe::default();
    }

    pub fn rotate(&mut self) {
        self.renew = true;
        self.due = Duration::ZERO;
    }

    pub fn is_due(&self, now: Duration) -> bool {
        self.asked.is_none() && self.due <= now
    }

    /// Removes what is no longer accepted. Returns true if there was anything.
    pub fn expire(&mut self, now: Duration) -> bool {
        let before = self.inbound.len();
        self.inbound
            .retain(|given| given.until.is_none_or(|until| now < until));
        self.inbound.len() != before
    }

    pub fn wake_at(&self, active: bool) -> Option<Duration> {
        let expiry = self.inbound.iter().filter_map(|given| given.until).min();
        let due = (active && self.asked.is_none()).then_some(self.due);
        [expiry, due].into_iter().flatten().min()
    }

    /// What to ask the host now.
    pub fn talk(
        &mut self,
        now: Duration,
        timing: &Timing,
        give: &mut dyn FnMut(&mut Peer) -> Option<Secret>,
    ) -> KeyRequest {
        let renew = std::mem::take(&mut self.renew);
        self.asked = Some(renew);
        let wants_new = match self.inbound.last() {
            None => true,
            Some(newest) => {
                !newest.heard
                    || now >= newest.since + timing.lifetime
                    || newest.sa.sent() >= ENOUGH_PACKETS
            }
        };
        let look_first = std::mem::take(&mut self.look_first) && !renew;
        let look = look_first || self.unheard() >= UNHEARD;
        let new = (renew || wants_new) && !look;
        KeyRequest {
            give: if new { give(self) } else { None },
            holds: self.holds(),
            renew,
            lost: self.reachability().outbound_lost(),
        }
    }

    pub fn answered(&mut self, holds: Option<u32>, now: Duration, timing: &Timing) {
        self.asked = None;
        let newest = self.heard(holds, now, timing);
        // What the host hasn't confirmed by now didn't arrive, unless an answer is still on its
        // way.
        for given in self.inbound.iter_mut().filter(|given| !given.heard) {
            given.until.get_or_insert(now + timing.grace);
        }
        if newest {
            self.backoff.reset();
            // A rotation may have been ordered while the request was under way.
            self.due = if self.renew { now } else { now + timing.check };
        } else {
            self.retry(now);
        }
    }

    pub fn failed(&mut self, now: Duration) {
        // A request to renew is repeated.
        self.renew |= self.asked.take() == Some(true);
        self.probe = Probe::default();
        self.retry(now);
    }

    /// Returns the host's VTEP if a dummy packet must be sent there now.
    pub fn start_probe(&mut self, now: Duration) -> Option<Ip16> {
        let (sa, _) = self.outbound.as_ref()?;
        self.probe.start(sa, now).then_some(self.vtep)
    }

    /// What has arrived with a key. A path through NAT has no ESP port, and probes of its own.
    pub fn receipt(&self, spi: Option<u32>) -> Option<Receipt> {
        let given = self.inbound.iter().find(|it| Some(it.sa.spi()) == spi)?;
        (!is_path_addr(&self.vtep)).then(|| Receipt::of(&given.sa))
    }

    /// Handles the receipt of a response. `hosts` is the number of other hosts.
    pub fn on_receipt(&mut self, receipt: Option<Receipt>, now: Duration, hosts: usize) {
        if let Some(wait) = self.probe.on_response(receipt, now, hosts) {
            self.ask_by(now + wait);
        }
    }

    pub fn set_inbound_lost(&mut self, lost: bool) {
        self.probe.reachability.inbound_lost = lost;
    }

    pub fn reachability(&self) -> Reachability {
        self.probe.reachability
    }

    /// Makes the next request due at this time at the latest.
    pub fn ask_by(&mut self, time: Duration) {
        self.due = self.due.min(time);
    }

    fn retry(&mut self, now: Duration) {
        self.due = now + self.backoff.next_delay();
    }

    /// The host has said which SPI it sends with. Returns true if that is the newest one.
    pub fn heard(&mut self, holds: Option<u32>, now: Duration, timing: &Timing) -> bool {
        // What the host sends with must stay accepted.
        let mut given = self.inbound.iter_mut();
        if let Some(its) = given.find(|given| holds == Some(given.sa.spi())) {
            its.heard = true;
            its.until = None;
        }
        let Some((newest, older)) = self.inbound.split_last_mut() else {
            return false;
        };
        if holds != Some(newest.sa.spi()) {
            return false;
        }
        for given in older {
            given.until.get_or_insert(now + timing.grace);
        }
        true
    }

    /// Whether the host may send with this SPI.
    pub fn has_given(&self, spi: Option<u32>) -> bool {
        let mut given = self.inbound.iter();
        given.any(|given| Some(given.sa.spi()) == spi)
    }

    /// An answer gave the host a secret. Asks again soon, to see whether it arrived.
    pub fn look_soon(&mut self, now: Duration) {
        self.look_first = true;
        self.ask_by(now + SOON);
    }

    /// How many of the secrets given may or may not have arrived. If there are too many, the host
    /// is only asked which one it has: it may use any of them.
    fn unheard(&self) -> usize {
        let unknown = |given: &&Given| !given.heard && given.until.is_none();
        self.inbound.iter().filter(unknown).count()
    }

    /// Whether another secret may be given in an answer.
    pub fn may_be_given(&self) -> bool {
        self.unheard() < UNHEARD
    }

    /// Starts to accept what the host seals with a secret. `None` if the cipher refuses it.
    pub fn add_inbound(&mut self, secret: &Secret, now: Duration) -> Option<()> {
        self.inbound.push(Given {
            sa: Arc::new(Inbound::new(secret, self.vtep)?),
            since: now,
            heard: false,
            until: None,
        });
        Some(())
    }

    /// Sends to the host with this secret from now on. Returns true if it is a new one. One that
    /// arrives twice keeps its sequence numbers.
    pub fn take(&mut self, secret: Option<&Secret>, now: Duration) -> bool {
        let Some(secret) = secret.filter(|secret| Some(secret.spi()) != self.holds()) else {
            return false;
        };
        match Outbound::new(secret) {
            Some(sa) => self.outbound = Some((Arc::new(sa), now)),
            None => return false,
        }
        true
    }

    /// The SPIs of the secrets that the host was given.
    pub fn spis(&self) -> impl Iterator<Item = u32> {
        self.inbound.iter().map(|given| given.sa.spi())
    }

    pub fn holds(&self) -> Option<u32> {
        self.outbound.as_ref().map(|(sa, _)| sa.spi())
    }

    pub fn collect(&self, sas: &mut Sas) {
        for given in &self.inbound {
            sas.inbound.insert(given.sa.spi(), Arc::clone(&given.sa));
        }
        if let Some((sa, _)) = &self.outbound {
            sas.outbound.insert(self.vtep, Arc::clone(sa));
        }
    }

    pub fn row(&self, host: HostId, now: Duration) -> PeerKeys {
        let last = self.inbound.len().wrapping_sub(1);
        let given = self.inbound.iter().enumerate();
        PeerKeys {
            host,
            inbound: given
                .map(|(index, given)| SaStatus {
                    spi: given.sa.spi(),
                    age: now.saturating_sub(given.since),
                    packets: given.sa.packets(),
                    current: index == last && given.heard,
                })
                .collect(),
            outbound: self.outbound.as_ref().map(|(sa, since)| SaStatus {
                spi: sa.spi(),
                age: now.saturating_sub(*since),
                packets: sa.packets(),
                current: true,
            }),
        }
    }
}
