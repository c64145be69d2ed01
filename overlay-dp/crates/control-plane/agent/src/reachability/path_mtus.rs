//! A copy of the NAT paths' MTUs for the crypt workers, which must not wait for the table's lock.

use std::collections::BTreeMap;

use overlay_common::{esp, punt};
use overlay_core::model::HostId;
use parking_lot::RwLock;

/// The largest inner packet that needs no fragmentation, for each host with a NAT path.
#[derive(Default)]
pub struct PathMtus(RwLock<BTreeMap<HostId, u32>>);

impl PathMtus {
    /// A host's MTU, in bytes. Without a known one, nothing is too large.
    pub fn get(&self, host: HostId) -> usize {
        self.0.read().get(&host).copied().unwrap_or(punt::MTU) as usize
    }

    /// Sets a host's MTU from what would fit without encryption.
    pub(super) fn set(&self, host: HostId, clear: Option<u32>) {
        match clear {
            Some(clear) => self.0.write().insert(host, esp::inner_mtu(clear)),
            None => self.0.write().remove(&host),
        };
    }
}
