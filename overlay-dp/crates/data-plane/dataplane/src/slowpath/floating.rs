//! Who holds a floating address: the container that announced it last, for as long as it has it.
//! Only that one is asked for it, because another one may not have given it up, and would answer as
//! well.
//!
//! Announcements alone are not enough. After a partition, one of two VRRP masters gives up the
//! address silently, and the other one, which may never have heard of it, announces nothing. So each
//! host probes its own containers that may have a floating address, its candidates:
//!
//! - When a candidate stops answering, its host sends the other hosts a release.
//! - After a release, the host of a candidate that has the address announces it in its name, unless
//!   a third container is the holder.
//! - When a host is back, the announcements and releases that it may have missed are repeated.

use core::time::Duration;
use std::collections::BTreeMap;

use overlay_common::layout::{FdbKey, NeighbourKey};
use overlay_common::outer::Meta;
use overlay_common::wire::{Ip16, Mac};

use super::Output;
use super::discovery::{Message, Reply};
use super::emit::Sink;
use super::port::FromPort;
use super::view::{Bytes, Discovery};
use crate::tables::Tables;

/// The source of probes. No endpoint has the MAC of the address 0.0.0.0, so replies are punted.
pub(super) const PROBE_MAC: Mac = [0x02, 0x42, 0, 0, 0, 0];
/// A release is a probe from the candidate's MAC to this group, which no container has joined.
const RELEASE_MAC: Mac = [0x03, 0x42, 0, 0, 0, 0];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A candidate has given up the address after so many unanswered probes.
const MAX_UNANSWERED: u8 = 3;
/// How often a change is sent, once per probe. A host that is just back drops the first ones,
/// until it knows their source again.
const REPEATS: u8 = 5;
/// Limit for the probes per tick.
const BATCH: usize = 64;

/// A network and an address.
type Address = (u32, Ip16);

/// The floating addresses that containers of this host may use. For other addresses, there is
/// nobody here to leave out or to speak for.
#[derive(Debug, Default)]
pub(super) struct Holders {
    holders: BTreeMap<Address, Holder>,
    /// By address and port.
    candidates: BTreeMap<(Address, u32), Candidate>,
    /// Version of the tables that `candidates` was made from.
    version: Option<u64>,
    /// When the next probe is due, or earlier.
    due: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Holder {
    Known(Mac),
    /// The holder has given it up. The first candidate that answers a probe follows it.
    Vacant,
}

#[derive(Debug, Default)]
struct Candidate {
    mac: Mac,
    state: State,
    next_probe: Duration,
    /// When it last became the holder, or gave up the address.
    changed: Option<Duration>,
    /// How many more times its announcement or release is sent.
    repeats: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// It hasn't answered yet. Some containers never answer probes.
    #[default]
    Silent,
    Answering {
        unanswered: u8,
    },
    Released,
}

impl Holders {
    /// Notes what ARP or neighbour discovery to everybody announces or releases. Returns which of
    /// this host's ports get it.
    pub fn listeners<'t, O: Output>(
        &mut self,
        vni: u32,
        inner: &[u8],
        now: Duration,
        sink: &mut Sink<'t, O>,
    ) -> impl Fn(&u32) -> bool + use<'t, O> {
        let tables = sink.tables;
        let said = Discovery::of(&Bytes::whole(inner)).unwrap_or_default();
        // Announcements are for all.
        let asked = said.asked.filter(|_| said.announced.is_none());
        let is_release = inner.starts_with(&RELEASE_MAC);
        match (source(inner), said.announced, asked) {
            (Some(mac), Some(ip), _)
                if !is_release && tables.neighbour_entry(vni, ip).is_none() =>
            {
                sink.out.announced(NeighbourKey::new(vni, ip), mac);
                self.announced(tables, (vni, ip), mac, now);
            }
            (Some(mac), _, Some(ip)) if is_release => self.released(tables, (vni, ip), mac),
            _ => {}
        }
        let holder = asked.and_then(|ip| Some((ip, self.holder(tables, (vni, ip))?)));
        move |port| {
            !is_release
                && holder.is_none_or(|(ip, mac)| {
                    let its = tables.port_entry(*port).is_some_and(|its| its.mac == mac);
                    its || !tables.may_use(*port, &ip)
                })
        }
    }

    /// Handles a frame to [`PROBE_MAC`].
    pub fn answered(
        &mut self,
        from: &FromPort<'_>,
        now: Duration,
        sink: &mut Sink<'_, impl Output>,
    ) {
        let Some(reply) = Reply::parse(from.ethertype, from.inner) else {
            return;
        };
        let (vni, mac) = (from.port.vni, from.port.mac);
        let address = (vni, reply.ip);
        let Some(candidate) = self.candidates.get_mut(&(address, from.ifindex)) else {
            return;
        };
        candidate.state = State::Answering { unanswered: 0 };
        match self.holders.get(&address) {
            Some(Holder::Vacant) => {
                self.holders.insert(address, Holder::Known(mac));
                (candidate.changed, candidate.repeats) = (Some(now), REPEATS);
            }
            Some(Holder::Known(holder)) if *holder == mac => {}
            _ => candidate.repeats = 0,
        }
        if candidate.take_repeat() {
            let message = Message::announcement(reply.ip, mac, reply.is_router);
            let ports = from.tables.flood_ports(vni);
            for port in ports.filter(|port| *port != from.ifindex) {
                sink.send_to_port(port, vni, &message, None);
            }
            to_vteps(vni, &message, sink);
            sink.out.announced(NeighbourKey::new(vni, reply.ip), mac);
        }
    }

    /// Repeats what has changed here since this time. Older announcements stay unrepeated, or a
    /// host that returns with an outdated holder would take the address back.
    pub fn repeat_since(&mut self, since: Duration) {
        for candidate in self.candidates.values_mut() {
            if candidate.changed.is_some_and(|changed| changed >= since) {
                candidate.repeats = REPEATS;
            }
        }
    }

    /// When [`Holders::tick`] is due next.
    pub fn due(&self) -> Option<Duration> {
        self.due
    }

    /// Sends the probes and releases that are due.
    pub fn tick(&mut self, now: Duration, sink: &mut Sink<'_, impl Output>) {
        let tables = sink.tables;
        self.reconcile(tables);
        let mut released = Vec::new();
        let all = self.candidates.iter_mut();
        for (&(address, port), candidate) in all.filter(|(_, c)| c.next_probe <= now).take(BATCH) {
            let ((vni, ip), mac) = (address, candidate.mac);
            match &mut candidate.state {
                State::Answering { unanswered } if *unanswered < MAX_UNANSWERED => *unanswered += 1,
                State::Answering { .. } => {
                    candidate.state = State::Released;
                    (candidate.changed, candidate.repeats) = (Some(now), REPEATS);
                    released.push((address, mac));
                }
                State::Silent | State::Released => {}
            }
            if candidate.state == State::Released && candidate.take_repeat() {
                to_vteps(vni, &Message::probe(ip, mac, RELEASE_MAC), sink);
            }
            sink.send_to_port(port, vni, &Message::probe(ip, PROBE_MAC, mac), None);
            candidate.next_probe = now + PROBE_INTERVAL;
        }
        for (address, mac) in released {
            self.released(tables, address, mac);
        }
        self.due = self.candidates.values().map(|c| c.next_probe).min();
    }

    /// The holder, while it can be reached. Once it is gone, anyone may have the address.
    fn holder(&self, tables: &Tables, address: Address) -> Option<Mac> {
        let Holder::Known(mac) = *self.holders.get(&address)? else {
            return None;
        };
        let entry = tables.fdb_entry(&FdbKey::new(address.0, mac))?;
        (!entry.is_unreachable()).then_some(mac)
    }

    fn announced(&mut self, tables: &Tables, address: Address, mac: Mac, now: Duration) {
        self.reconcile(tables);
        for (_, candidate) in self.candidates.range_mut(ports_of(address)) {
            self.holders.insert(address, Holder::Known(mac));
            if candidate.mac != mac {
                continue;
            }
            (candidate.changed, candidate.repeats) = (Some(now), 0);
            if !matches!(candidate.state, State::Answering { .. }) {
                // It may give up the address again before the next regular probe.
                (candidate.state, candidate.next_probe) = (State::Silent, now);
                self.due = Some(now);
            }
        }
    }

    fn released(&mut self, tables: &Tables, address: Address, mac: Mac) {
        self.reconcile(tables);
        let holder = self.holder(tables, address).filter(|holder| *holder != mac);
        for (_, candidate) in self.candidates.range_mut(ports_of(address)) {
            match holder {
                None => drop(self.holders.insert(address, Holder::Vacant)),
                // Other hosts may have taken the one that gave up for the holder.
                Some(holder) if holder == candidate.mac => {
                    candidate.repeats = candidate.repeats.max(1);
                }
                Some(_) => {}
            }
        }
    }

    /// Updates the candidates if the tables have changed.
    fn reconcile(&mut self, tables: &Tables) {
        if self.version.replace(tables.version()) == Some(tables.version()) {
            return;
        }
        let mut before = std::mem::take(&mut self.candidates);
        for (port, entry, ip) in tables.floating_ports() {
            let (key, mac) = (((entry.vni, ip), port), entry.mac);
            let same = before.remove(&key).filter(|candidate| candidate.mac == mac);
            let new = Candidate {
                mac,
                ..Candidate::default()
            };
            self.candidates.insert(key, same.unwrap_or(new));
        }
        let candidates = &self.candidates;
        let has_any = |address| candidates.range(ports_of(address)).next().is_some();
        self.holders.retain(|address, _| has_any(*address));
        self.due = candidates.values().map(|c| c.next_probe).min();
    }
}

impl Candidate {
    fn take_repeat(&mut self) -> bool {
        let is_due = self.repeats > 0;
        self.repeats = self.repeats.saturating_sub(1);
        is_due
    }
}

fn ports_of(address: Address) -> std::ops::RangeInclusive<(Address, u32)> {
    (address, 0)..=(address, u32::MAX)
}

fn to_vteps(vni: u32, frame: &[u8], sink: &mut Sink<'_, impl Output>) {
    let tables = sink.tables;
    for (dst, vtep) in tables.flood_vteps(vni).filter(|(_, v)| v.ifindex != 0) {
        sink.send_to_vtep(vtep, dst, Meta::default(), vni, frame);
    }
}

/// The MAC that a frame comes from.
fn source(inner: &[u8]) -> Option<Mac> {
    inner.get(6..)?.first_chunk().copied()
}
