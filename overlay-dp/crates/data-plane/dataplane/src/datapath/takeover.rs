//! Takes over the data path of an earlier agent: brings its maps up to date, and replaces its
//! programs if their maps have another layout.

use std::time::{Duration, Instant};

use crate::tables::MapContents;

use super::Datapath;

/// How often to call [`Datapath::swap_when_known`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for hosts to announce their endpoints. A host that hasn't by then may be down,
/// and the others must not wait for it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is left to do.
pub struct Takeover {
    started: Instant,
    /// What the last agent has left in the maps. Nothing writes them until they are taken over.
    inherited: Option<MapContents>,
}

impl Takeover {
    pub fn new(inherited: MapContents) -> Takeover {
        Takeover {
            started: Instant::now(),
            inherited: Some(inherited),
        }
    }

    /// Whether the maps follow the tables.
    pub fn has_maps(&self) -> bool {
        self.inherited.is_none()
    }
}

impl Datapath {
    /// Makes the maps equal to the tables, follows the tables from now on, and lets the slow path
    /// begin. The tables must have all that is known: whatever else is in the maps is removed.
    pub fn take_over_maps(&mut self) {
        if let Some(inherited) = self.takeover.inherited.take() {
            self.tables.write().rebase_updates(&inherited);
        }
        self.flush();
        self.slow.begin();
    }

    /// Replaces the programs of another layout once our maps have everything that the old ones
    /// have. `is_known` says that all hosts have announced their endpoints in our containers'
    /// networks, and that these are in the tables.
    pub fn swap_when_known(&mut self, is_known: bool) {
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
}
