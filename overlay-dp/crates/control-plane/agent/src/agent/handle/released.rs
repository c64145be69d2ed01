//! Passes the [released networks](released) on to the reconciler.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use overlay_api::Instance;
use overlay_cluster::Cluster;
use overlay_core::model::Network;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::AgentHandle;
use crate::local::released;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl AgentHandle {
    /// Follows the records until the agent stops. While they can't be read, the last ones apply.
    pub(in crate::agent) async fn watch_released(self, instance: Instance) {
        let mut applied = None;
        while !self.calls.is_closed() {
            let (instance, cluster) = (instance.clone(), self.cluster.clone());
            let listed = spawn_blocking(move || list_and_prune(&instance, &cluster)).await;
            match listed.unwrap_or_else(|panic| Err(panic.into())) {
                Ok(ids) if applied.as_ref() == Some(&ids) => {}
                Ok(ids) => {
                    applied = Some(ids.clone());
                    // This only fails once the agent is stopping.
                    let _ = self.call(|agent| agent.reconciler.set_released(ids)).await;
                }
                Err(error) => tracing::debug!("{error:#}"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// A record ends when the cluster state has caught up, because a restore of Swarm may bring its id back.
fn list_and_prune(instance: &Instance, cluster: &Cluster) -> Result<BTreeSet<String>> {
    let ids = released::list(instance)?;
    for id in &ids {
        let is_known = cluster.state(|state| {
            let mut known = state.networks().filter_map(Network::swarm_ids);
            known.any(|(_, known)| known == id)
        });
        if !is_known && let Err(error) = released::remove(instance, id) {
            tracing::debug!(id, %error, "can't remove the record of a released network");
        }
    }
    Ok(ids)
}
