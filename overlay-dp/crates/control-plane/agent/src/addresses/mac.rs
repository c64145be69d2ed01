//! Chooses a new endpoint's MAC.
//!
//! A host whose agent is down keeps a removed container's address, MAC and VTEP in its maps, with all that its
//! policies allow for them. Only the MAC can tell that container from its successor on the same host. So the
//! successor gets an [alternative](Network::alternative_mac), which that host neither accepts nor sends to.

use std::time::Duration;

use overlay_core::model::{MacAddr, Network};
use tokio::time::Instant;

use super::{Addresses, State};

/// For this long after a removal, an agent may have missed it without being known to be down. The failure
/// detector takes a few seconds.
const DETECTION_TIME: Duration = Duration::from_secs(30);

impl State {
    /// Forgets the offsets that were freed more than [`DETECTION_TIME`] ago.
    pub(super) fn expire_freed(&mut self) {
        let is_old = |(at, _): &(Instant, _)| at.elapsed() > DETECTION_TIME;
        self.freed.drain(..self.freed.partition_point(is_old));
    }
}

impl Addresses {
    /// Takes an alternative MAC for an offset, if another host may still know an earlier endpoint there.
    pub(super) fn take_alternative_mac(&self, network: &Network, offset: u32) -> Option<MacAddr> {
        // No container has had the MAC of such a router, and other hosts find its offset by that MAC.
        if network.is_swarm_router(offset) {
            return None;
        }
        let vni = network.vni;
        let may_lag = self.cluster.may_have_lagging_host(vni);
        let own = &mut *self.state.lock();
        own.expire_freed();
        let is_recent = own.freed.iter().any(|(_, freed)| *freed == (vni, offset));
        let mac = self.cluster.state(|state| {
            let is_shared = || state.participants(vni).iter().any(|host| *host != self.me);
            if !(may_lag || is_recent && is_shared()) {
                return None;
            }
            let mut candidates = (0..=u16::MAX).map(|_| {
                own.mac_serial = own.mac_serial.wrapping_add(1);
                network.alternative_mac(offset, own.mac_serial)
            });
            candidates.find(|mac| state.claim(vni, *mac).is_none())
        })?;
        // It goes with the address's lease, so this needs no manager.
        own.leases.keep_mac(vni, mac);
        Some(mac)
    }
}
