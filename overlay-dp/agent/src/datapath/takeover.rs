//! Takes over the data path of an earlier agent: removes its stale map entries, and replaces its
//! programs if their maps have another layout.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use overlay_bpf::Swept;
use overlay_common::wire::Ip16;

use super::Datapath;

/// How often to call [`Datapath::swap_when_known`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for hosts to announce their endpoints. A host that hasn't by then may be down,
/// and the others must not wait for it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is left to do.
pub struct Takeover {
    started: Instant,
    /// Whether all endpoints were known at the last check.
    was_known: bool,
    /// Whether the maps may have entries to sweep.
    is_sweep_due: bool,
    /// Whether the last sweep kept entries, because their hosts weren't alive.
    has_kept_entries: bool,
    /// Whether there has been a tick since the start. By the next one, all live hosts have
    /// announced their endpoints.
    has_ticked: bool,
}

impl Takeover {
    pub fn new() -> Takeover {
        Takeover {
            started: Instant::now(),
            was_known: false,
            is_sweep_due: true,
            has_kept_entries: true,
            has_ticked: false,
        }
    }
}

impl Datapath {
    /// Replaces the programs of another layout once our maps have everything that the old ones
    /// have. `is_known` says that all hosts have announced their endpoints in our containers'
    /// networks, and that these are in the tables.
    pub fn swap_when_known(&mut self, is_known: bool) {
        // This must be true twice in a row, because an event may still be on its way to the queue.
        let is_known = std::mem::replace(&mut self.takeover.was_known, is_known) && is_known;
        let is_late = self.takeover.started.elapsed() > ANNOUNCE_TIMEOUT;
        if self.bpf.has_late_hooks() && !is_known && !is_late {
            return;
        }
        if is_late && !is_known {
            tracing::warn!(
                "some hosts have not announced their containers yet: those are reachable once they \
                 do"
            );
        }
        self.flush();
        match self.bpf.swap() {
            Ok(()) => tracing::info!("another version's data path has been replaced"),
            Err(error) => tracing::error!("{error:#}"),
        }
    }

    /// Notes that a host has come up or left, which may make entries stale that were kept for it.
    pub(super) fn on_membership_change(&mut self) {
        self.takeover.is_sweep_due |= self.takeover.has_kept_entries;
    }

    /// Removes entries of an earlier agent from the maps, if nobody has confirmed them since. Call
    /// this at each tick. `unconfirmed` returns the VTEPs whose entries must stay, and whether some
    /// of their hosts are about to confirm them.
    pub fn sweep(&mut self, unconfirmed: impl FnOnce() -> (HashSet<Ip16>, bool)) {
        let takeover = &mut self.takeover;
        if !std::mem::replace(&mut takeover.has_ticked, true) || !takeover.is_sweep_due {
            return;
        }
        let (vteps, is_awaited) = unconfirmed();
        takeover.is_sweep_due = is_awaited;
        match self.bpf.sweep(&self.tables.read(), |ip| vteps.contains(ip)) {
            Ok(Swept { removed, kept }) => {
                takeover.has_kept_entries = kept > 0;
                if removed > 0 {
                    tracing::info!(removed, "removed stale entries from the BPF maps");
                }
            }
            Err(error) => tracing::warn!("can't look for stale entries in the BPF maps: {error:#}"),
        }
    }
}
