//! Writes the replica's changes to the store.

use std::sync::Arc;
use std::time::Duration;

use overlay_core::cluster_state::StateId;
use tokio::time::sleep;

use super::replica::Replica;
use super::{Store, Unsaved};
use crate::error::Error;
use crate::identity::pki::Identity;

/// The shortest time between two periodic writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed write.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The only writer of the state file and its journal.
pub struct Saver {
    store: Store,
    replica: Arc<Replica>,
}

impl Saver {
    /// `store` must have the state that `replica` has started with.
    pub fn new(store: Store, replica: &Arc<Replica>) -> Arc<Saver> {
        let replica = replica.clone();
        Arc::new(Saver { store, replica })
    }

    /// Saves the cluster state whenever it has changed.
    pub async fn run(self: Arc<Self>) {
        let mut changed = self.replica.changed.subscribe();
        loop {
            if let Err(error) = self.save_changes().await {
                tracing::warn!(%error, "can't save updates from the managers");
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            sleep(SAVE_INTERVAL).await;
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Saves what has changed, to the journal if possible.
    pub async fn save_changes(&self) -> Result<(), Error> {
        self.store.keep(|have| self.unsaved(have)).await
    }

    /// Saves everything to the state file, because another version of overlay-dp may start next.
    pub async fn save_snapshot(&self) -> Result<(), Error> {
        self.store.keep_whole(|have| self.unsaved(have)).await
    }

    /// Saves another certificate. If that fails, the old one stays.
    pub async fn save_identity(&self, identity: Identity) -> Result<(), Error> {
        self.store
            .certify(identity, |have| self.unsaved(have))
            .await
    }

    /// Removes the files. Later writes fail.
    pub async fn delete(&self) -> Result<(), Error> {
        self.store.delete().await
    }

    fn unsaved(&self, have: StateId) -> Unsaved {
        let view = self.replica.read_view();
        Unsaved {
            update: view.state_since(have),
            signature: view.state_id().signature,
            removed: view.removed().collect(),
            removals: view.removals().clone(),
        }
    }
}
