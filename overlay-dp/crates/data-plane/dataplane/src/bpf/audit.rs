//! Reads the connections that the programs have seen in audit mode.

use anyhow::Result;
use overlay_common::policy::audit::AuditKey;
use overlay_common::sizes;

use super::{Bpf, absent_is_fine};

impl Bpf {
    /// Empties the map. Also returns whether it was full, so that the programs may have missed some.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn take_audited(&mut self) -> Result<(Vec<AuditKey>, bool)> {
        let (map, capacity) = (&mut self.maps.audited, sizes::AUDITED as usize);
        let keys: Vec<_> = map.keys().take(capacity).collect::<Result<_, _>>()?;
        let is_full = keys.len() == capacity;
        for key in &keys {
            absent_is_fine(map.remove(key))?;
        }
        Ok((keys, is_full))
    }
}
