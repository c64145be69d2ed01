//! Finds out whether ESP packets reach another host.
//!
//! Keys travel over QUIC, so hosts agree on them even if a firewall drops all ESP. A host therefore
//! sends a [dummy packet](crate::frame::dummy) ahead of each key request, and the response has a
//! [`Receipt`]. Only responses count as evidence, so a stopped or slow agent is never mistaken for
//! a closed port.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::sa::{Inbound, Outbound};

/// Time between two probes of a host while the result is open.
const INTERVAL: Duration = Duration::from_secs(1);
/// With many hosts, the time between two such probes to any of them.
const COST: Duration = Duration::from_millis(20);
/// Packets count as lost after this many receipts without any, over at least [`TIMEOUT`].
const MISSES: u32 = 5;
/// A request may overtake its probe, which waits for a crypt worker.
const TIMEOUT: Duration = Duration::from_secs(4);

/// What a host has received with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The key's SPI.
    pub spi: u32,
    /// The highest sequence number in the subspace of dummy packets.
    pub highest: u32,
    /// The number of packets in all subspaces.
    pub packets: u64,
}

impl Receipt {
    pub(super) fn of(sa: &Inbound) -> Receipt {
        Receipt {
            spi: sa.spi(),
            highest: sa.highest_dummy_number(),
            packets: sa.packets(),
        }
    }
}

/// Whether ESP packets pass between this host and another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    /// Whether this host's packets arrive there. `None` before the first result, while the agent
    /// there doesn't respond, and if it sends no receipts.
    pub outbound: Option<bool>,
    /// Whether the other host reports that its packets don't arrive here.
    pub inbound_lost: bool,
}

impl Reachability {
    /// Whether this host's packets are known not to arrive there.
    pub fn outbound_lost(self) -> bool {
        self.outbound == Some(false)
    }
}

/// The probes of one host.
#[derive(Default)]
pub(super) struct Probe {
    pub reachability: Reachability,
    /// Whether the last response had a receipt. A host behind NAT sends none, and is not probed.
    has_receipts: bool,
    pending: Option<Pending>,
}

/// The oldest probe that no receipt has confirmed.
struct Pending {
    spi: u32,
    /// Its sequence number, or that of an earlier packet that was sent after the probe began.
    number: u64,
    since: Duration,
    misses: u32,
    /// [`Receipt::packets`] at the first miss.
    packets: Option<u64>,
}

impl Probe {
    /// Returns true if a dummy packet must be sent with `sa` now.
    pub fn start(&mut self, sa: &Outbound, now: Duration) -> bool {
        if self.has_receipts && self.pending.as_ref().is_none_or(|it| it.spi != sa.spi()) {
            self.pending = Some(Pending {
                spi: sa.spi(),
                number: sa.next_dummy_number(),
                since: now,
                misses: 0,
                packets: None,
            });
        }
        self.has_receipts
    }

    /// Handles the receipt of a response. Returns the time until the next probe, unless the next
    /// regular request will do. `hosts` is the number of other hosts.
    pub fn on_response(
        &mut self,
        receipt: Option<Receipt>,
        now: Duration,
        hosts: usize,
    ) -> Option<Duration> {
        self.has_receipts = receipt.is_some();
        let Some(receipt) = receipt else {
            (self.pending, self.reachability.outbound) = (None, None);
            return None;
        };
        let was_lost = self.reachability.outbound_lost();
        let has_arrived = self.evaluate(receipt, now);
        let is_lost = self.reachability.outbound_lost();
        // The next request tells the other host of a change.
        (!has_arrived || was_lost)
            .then(|| interval(hosts) * if is_lost && was_lost { 2 } else { 1 })
    }

    /// Returns true if a packet has arrived since the pending probe was sent.
    fn evaluate(&mut self, receipt: Receipt, now: Duration) -> bool {
        let Some(pending) = self.pending.as_mut().filter(|it| it.spi == receipt.spi) else {
            return false;
        };
        // A congested path may lose every probe, and still deliver other packets.
        let before = *pending.packets.get_or_insert(receipt.packets);
        if u64::from(receipt.highest) >= pending.number || receipt.packets > before {
            (self.pending, self.reachability.outbound) = (None, Some(true));
            return true;
        }
        pending.misses = pending.misses.saturating_add(1);
        if pending.misses >= MISSES && now >= pending.since + TIMEOUT {
            self.reachability.outbound = Some(false);
        }
        false
    }
}

/// The time between two probes of one of so many hosts, while the result is open.
pub(super) fn interval(hosts: usize) -> Duration {
    INTERVAL.max(COST * u32::try_from(hosts).unwrap_or(u32::MAX))
}
