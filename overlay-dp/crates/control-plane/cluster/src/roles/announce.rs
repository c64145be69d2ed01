//! Keeps this host's record in the cluster state current.

use std::sync::Arc;
use std::time::Duration;

use overlay_core::backoff::Backoff;
use tokio::time::sleep;

use super::Roles;
use crate::transport::wire::Request;

/// The delay after a failed announcement.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

impl Roles {
    /// Tells the managers this host's name and addresses whenever the cluster state has others.
    pub async fn announce_own_info(self: Arc<Self>) {
        let mut changed = self.replica.changed.subscribe();
        // The epoch, and this host's info as the managers last confirmed it.
        let mut known = None;
        loop {
            changed.borrow_and_update();
            let mut backoff = BACKOFF;
            let own = Some((self.replica.version().epoch, self.own.info()));
            if self.replica.unannounced_info().is_none() {
                known = own;
            } else if known == own {
                tracing::warn!(
                    "another machine announces itself as this host: one of them has a copy of the other's state \
                     directory; run 'overlay-dp detach' on the copy, and join it with a token"
                );
            }
            while let Some(info) = self.replica.unannounced_info() {
                if let Err(error) = self.client.request(Request::Update(info)).await {
                    tracing::warn!(%error, "can't announce this host's new address yet");
                    sleep(backoff.next_delay()).await;
                }
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }
}
