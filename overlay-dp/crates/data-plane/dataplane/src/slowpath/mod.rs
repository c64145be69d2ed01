//! The slow path: decides about frames that the eBPF programs couldn't decide about. Reads punted
//! frames; returns frames for the punt link, and missing map entries.
//!
//! Each frame goes through the programs' own verdict code ([`overlay_common::verdict`]) again, with
//! the full tables instead of the maps. If only a map entry was missing, the frame is treated
//! exactly as on the fast path, source checks included, and the map gets the entry. The rest is
//! what the fast path never does: replication, replies from the gateway, and ICMP errors.
//! Containers' DNS queries and TCP segments to the gateway are passed to the caller. Handling a
//! frame allocates nothing.

mod announce;
mod discovery;
mod emit;
mod floating;
mod flood;
mod gateway;
mod icmp;
mod limit;
mod message;
mod neighbour;
mod pending;
mod port;
mod probes;
mod query;
mod reset;
mod snoop;
pub mod test_frame;
mod too_big;
mod uplink;
mod view;

use core::time::Duration;

use overlay_common::conntrack::Key;
use overlay_common::counters::DropReason;
use overlay_common::layout::NeighbourKey;
use overlay_common::punt::{self, Kind, Reason};
use overlay_common::verdict::Way;
use overlay_common::wire::{ETH_LEN, ETH_P_IP, Mac, OUTER_V4_LEN};

use crate::tables::{MapUpdate, Tables};
use announce::Announcer;
use emit::Sink;
use floating::Holders;
pub use limit::FloodLimit;
use limit::Limiter;
use overlay_core::model::ip_addr;
use pending::{FrameSource, MissingEntry, PendingFrame, PendingFrames};
use port::FromPort;
use probes::Probes;
pub use query::DnsClient;
use snoop::Snooper;
pub use snoop::{LEARNING, MdbEntry};
pub use uplink::EchoReply;
use uplink::FromUplink;
pub use view::Bytes;

/// Receives the slow path's decisions.
pub trait Output {
    /// Sends a frame of exactly `len` bytes, filled in by `write`, on the punt link. If there is no
    /// room, counts it as dropped instead.
    fn frame(&mut self, len: usize, write: impl FnOnce(&mut [u8]));

    /// Adds an entry that a map lacks. It is valid for the [`Tables::version`] at the time of the
    /// call. Written after the tables have changed, it could undo the change.
    fn update(&mut self, update: MapUpdate);

    /// A container has sent its gateway a DNS query. `payload` is the DNS message, still unchecked.
    /// Reply with [`DnsClient::answer`].
    fn query(&mut self, from: DnsClient, payload: &[u8]);

    /// A container has sent its gateway a TCP segment, to any port. Its checksum is right. Reply with
    /// [`DnsClient::send_segment`].
    fn segment(&mut self, _from: DnsClient, _segment: &[u8]) {}

    /// A DNS query or TCP segment was dropped because the container has sent too many.
    fn query_refused(&mut self);

    /// A reply to an echo request has come to the data port. Matters only to an implementation that
    /// sends these.
    fn echo(&mut self, _reply: EchoReply) {}

    /// A fragment to a service's VIP was dropped: only the first fragment of a packet contains the ports.
    fn fragment_to_service(&mut self) {}

    /// Containers have been told that a floating address is at `mac`. Pass this on to
    /// [`Tables::neighbour_seen`].
    fn announced(&mut self, _address: NeighbourKey, _mac: Mac) {}

    /// The container behind this port has asked for an address of its network that nobody has.
    fn unanswered(&mut self, _ifindex: u32, _address: NeighbourKey) {}

    /// A frame, or one copy of it, was dropped.
    fn drop(&mut self, reason: DropReason);

    /// This frame from the punt link was dropped as a whole.
    fn drop_frame(&mut self, reason: DropReason, _frame: &[u8]) {
        self.drop(reason);
    }
}

/// The slow path. Its state is the rate limit of each port, the multicast groups that ports have
/// joined, who holds which floating address, the addresses that it has yet to announce, and the
/// frames of the last second that may concern other hosts' endpoints not known here yet.
#[derive(Debug)]
pub struct SlowPath {
    limiter: Limiter,
    waiting: PendingFrames,
    snooper: Snooper,
    holders: Holders,
    announcer: Announcer,
    probes: Probes,
}

impl SlowPath {
    /// Creates a slow path with these limits for broadcast and multicast.
    pub fn new(flood: FloodLimit) -> SlowPath {
        SlowPath {
            limiter: Limiter::new(flood),
            waiting: PendingFrames::default(),
            snooper: Snooper::default(),
            holders: Holders::default(),
            announcer: Announcer::default(),
            probes: Probes::default(),
        }
    }

    /// Handles a frame from the punt link. `now` is the time since the slow path started: until
    /// [`LEARNING`] has passed, it doesn't rely on the group memberships it knows.
    pub fn handle(&mut self, tables: &Tables, frame: &[u8], now: Duration, out: &mut impl Output) {
        if let Err(reason) = self.decide(tables, frame, now, out) {
            out.drop_frame(reason, frame);
        }
    }

    /// Whether frames are waiting for the tables to change. If so, [`SlowPath::look_again`] is due
    /// within a few milliseconds.
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Handles waiting frames whose missing entry is now in the tables, and drops those that have
    /// waited too long.
    pub fn look_again(&mut self, tables: &Tables, now: Duration, out: &mut impl Output) {
        while let Some((kept, ended)) = self.waiting.next(tables, now) {
            if ended {
                self.handle(tables, kept.frame(), now, out);
            } else {
                given_up(tables, &kept, out);
            }
        }
    }

    /// Tells this host's ports, from the next tick on, that an address has another MAC.
    pub fn announce(&mut self, address: NeighbourKey) {
        self.announcer.add(address);
    }

    /// Probes the connection with this key in the name of its `peer`, after a short delay.
    pub fn probe(&mut self, key: Key, peer: Mac, now: Duration) {
        self.probes.add(key, peer, now);
    }

    /// Another host is back that may have missed everything since this time. Repeats what has
    /// happened to floating addresses here meanwhile.
    pub fn host_returned(&mut self, since: Duration) {
        self.holders.repeat_since(since);
    }

    /// When [`SlowPath::tick`] is due next.
    pub fn due(&self) -> Option<Duration> {
        let all = [
            self.snooper.due(),
            self.holders.due(),
            self.announcer.due(),
            self.probes.due(),
        ];
        all.into_iter().flatten().min()
    }

    /// Whether [`SlowPath::tick`] is due, which is also the case if the ports may have changed.
    pub fn is_due(&self, tables: &Tables, now: Duration) -> bool {
        self.snooper.is_due(tables, now) || self.due().is_some_and(|due| due <= now)
    }

    /// Sends what is due: membership queries, probes for floating addresses, announcements and probes.
    /// Removes members that haven't answered.
    pub fn tick(&mut self, tables: &Tables, now: Duration, out: &mut impl Output) {
        let mut sink = Sink { tables, out };
        self.snooper.tick(now, &mut sink);
        self.holders.tick(now, &mut sink);
        self.announcer.tick(now, &mut sink);
        self.probes.tick(now, &mut sink);
    }

    /// Which ports have joined which groups, sorted by network and group.
    pub fn members(&self) -> &[MdbEntry] {
        self.snooper.members()
    }

    /// Changes whenever a port joins or leaves a group.
    pub fn members_revision(&self) -> u64 {
        self.snooper.revision()
    }

    fn keep(&mut self, tables: &Tables, kept: PendingFrame, out: &mut impl Output) {
        if let Some(kept) = self.waiting.keep(kept) {
            given_up(tables, &kept, out);
        }
    }

    fn decide(
        &mut self,
        tables: &Tables,
        frame: &[u8],
        now: Duration,
        out: &mut impl Output,
    ) -> Result<(), DropReason> {
        let eth: &[u8; ETH_LEN] = frame.first_chunk().ok_or(DropReason::Truncated)?;
        let marker = punt::decode(eth).ok_or(DropReason::NotPunted)?;
        let reason = marker.reason.ok_or(DropReason::NotPunted)?;
        let mut sink = Sink { tables, out };
        match marker.kind {
            Kind::FromPort => {
                if punt::ethertype(eth) != ETH_P_IP {
                    return Err(DropReason::NotPunted);
                }
                let split = frame.split_first_chunk::<OUTER_V4_LEN>();
                let (outer, inner) = split.ok_or(DropReason::Truncated)?;
                let from = FromPort::new(tables, marker.ifindex, reason, outer, inner)?;
                let (limiter, snooper) = (&mut self.limiter, &mut self.snooper);
                from.decide(limiter, snooper, &mut self.holders, now, &mut sink)?;
                if let Some(asked) = from.unanswered() {
                    let (lack, sender) = (
                        MissingEntry::Neighbour(asked),
                        FrameSource::Port(marker.ifindex),
                    );
                    if let Some(kept) = PendingFrame::new(lack, sender, frame, now) {
                        self.keep(tables, kept, out);
                    }
                }
                Ok(())
            }
            // The program has already checked the frame.
            Kind::FromUplink if reason == Reason::Echo => {
                sink.out.echo(uplink::echo(frame)?);
                Ok(())
            }
            Kind::FromUplink | Kind::FromOpened => {
                let way = match marker.kind {
                    Kind::FromOpened => Way::Sealed,
                    _ => Way::Clear,
                };
                let from = FromUplink::new(tables, way, reason, frame)?;
                let decided = from.decide(&self.snooper, &mut self.holders, now, &mut sink);
                if decided == Err(DropReason::UnknownSource) {
                    let (source, vtep) = from.source();
                    let (lack, sender) = (MissingEntry::Source(source), FrameSource::Vtep(vtep));
                    if let Some(kept) = PendingFrame::new(lack, sender, frame, now) {
                        self.keep(tables, kept, out);
                        return Ok(());
                    }
                }
                decided
            }
            Kind::ToPort
            | Kind::ToVtep
            | Kind::ToSeal
            | Kind::ToOpen
            | Kind::ToReopen
            | Kind::ToRedispatch
            | Kind::ToOffer
            | Kind::ToCheck
            | Kind::Opened => Err(DropReason::NotPunted),
        }
    }
}

/// The missing entry didn't come in time. A neighbour request is not lost: it has also been flooded.
fn given_up(tables: &Tables, kept: &PendingFrame, out: &mut impl Output) {
    match (kept.lack, kept.sender) {
        (MissingEntry::Source(_), _) => out.drop_frame(DropReason::UnknownSource, kept.frame()),
        (MissingEntry::Neighbour(address), FrameSource::Port(ifindex)) => {
            let network = tables.active_network(address.vni());
            let is_near = network.and_then(|network| network.offset_of(ip_addr(&address.ip())));
            // Behind a static VTEP, a machine that we don't know may have answered.
            if is_near.is_some() && tables.static_vteps(address.vni()).next().is_none() {
                out.unanswered(ifindex, address);
            }
        }
        (MissingEntry::Neighbour(_), FrameSource::Vtep(_)) => {}
    }
}
