//! Announces addresses that have got another MAC to this host's ports, including its router port.
//! Every host does that for itself, so nothing is sent to other hosts.

use core::time::Duration;
use std::collections::BTreeSet;

use overlay_common::layout::NeighbourKey;
use overlay_common::wire::{ETH_LEN, ETH_P_IP, ETH_P_IPV6, Ip16, map_v4};

use super::Output;
use super::discovery::Message;
use super::emit::Sink;
use super::limit::Limiter;
use super::port::FromPort;

/// Limit for the frames per tick, so that they don't fill the punt link's queue.
pub(super) const BATCH: usize = 64;
/// Time between two batches.
pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Announcer {
    /// By network and address.
    pending: BTreeSet<(u32, Ip16)>,
    /// The address that is being announced, and the last port that has been told.
    current: Option<((u32, Ip16), u32)>,
    next: Duration,
}

impl Announcer {
    pub fn add(&mut self, key: NeighbourKey) {
        self.pending.insert((key.vni(), key.ip()));
    }

    /// When [`Announcer::tick`] is due next.
    pub fn due(&self) -> Option<Duration> {
        (self.current.is_some() || !self.pending.is_empty()).then_some(self.next)
    }

    /// Sends the next batch.
    pub fn tick(&mut self, now: Duration, sink: &mut Sink<'_, impl Output>) {
        if self.due().is_none_or(|due| due > now) {
            return;
        }
        self.next = now + BATCH_INTERVAL;
        let tables = sink.tables;
        let mut sent = 0;
        while let Some(((vni, ip), mut told)) = self.take() {
            let Some(entry) = tables.neighbour_entry(vni, ip) else {
                continue;
            };
            let message = Message::announcement(ip, entry.mac, false);
            let is_other = |port| tables.port_entry(port).is_some_and(|p| p.mac != entry.mac);
            for port in tables.flood_ports(vni) {
                if port <= told || !is_other(port) {
                    continue;
                }
                if sent == BATCH {
                    self.current = Some(((vni, ip), told));
                    return;
                }
                sink.send_to_port(port, vni, &message, None);
                (sent, told) = (sent + 1, port);
            }
        }
    }

    fn take(&mut self) -> Option<((u32, Ip16), u32)> {
        let current = self.current.take();
        current.or_else(|| Some((self.pending.pop_first()?, 0)))
    }
}

/// If a frame goes to an earlier MAC of its address, tells the sender, and returns the frame with the present MAC. A
/// restarted agent doesn't know the MACs of addresses that were freed before, so it can't announce their reuse.
pub(super) fn correct(
    from: &FromPort<'_>,
    limiter: &mut Limiter,
    now: Duration,
    sink: &mut Sink<'_, impl Output>,
) -> Option<Vec<u8>> {
    let ip = match from.ethertype {
        ETH_P_IP => map_v4(*from.inner.get(ETH_LEN + 16..)?.first_chunk()?),
        ETH_P_IPV6 => *from.inner.get(ETH_LEN + 24..)?.first_chunk()?,
        _ => return None,
    };
    let vni = from.port.vni;
    let mac = from.tables.neighbour_entry(vni, ip)?.mac;
    // All MACs that we derive from an address end alike.
    let is_earlier = mac != from.dst && mac[2..] == from.dst[2..];
    if is_earlier && limiter.essential(from.ifindex, now) {
        let message = Message::announcement(ip, mac, false);
        sink.send_to_port(from.ifindex, vni, &message, None);
    }
    is_earlier.then(|| [&mac, &from.inner[mac.len()..]].concat())
}
