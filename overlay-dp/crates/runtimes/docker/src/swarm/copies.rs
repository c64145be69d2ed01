//! Finds this node's copies of networks that Swarm has removed. They block the networks' names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_core::cluster_state::ClusterState;
use tokio::time::{sleep, timeout};

use super::networks::{find, spec_for};
use super::{StaleCopies, Swarm};
use crate::client::Network;
use crate::installation::PLAN_LABEL;
use crate::{LIST_TIMEOUT, SWARM_DRIVER};

/// How long Docker may take to delete a copy by itself.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the cluster must have lacked a copy's network before the copy is deleted. A task may be faster than the
/// news of its network.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);

impl Swarm {
    /// Describes the copies that Docker has failed to delete. Other checks report a Docker that doesn't respond.
    pub async fn verify_network_copies(&self) -> Vec<String> {
        let list = async || match timeout(LIST_TIMEOUT, self.stale_copies()).await {
            Ok(Ok(copies)) => copies,
            _ => Vec::new(),
        };
        let mut copies = list().await;
        if !copies.is_empty() {
            sleep(DELETION_TIMEOUT).await;
            let later = list().await;
            copies.retain(|copy| later.iter().any(|other| other.id == copy.id));
        }
        let describe = |copy: &Network| {
            format!(
                "this node keeps a copy of the removed network '{}' ({:.12}), so its tasks can't use \
                 another network with that name: repeat 'swarm migrate' if that has removed it, or \
                 restart Docker on this node",
                copy.name, copy.id
            )
        };
        copies.iter().map(describe).collect()
    }

    /// Deletes the unused copies of our removed networks, which a node keeps if it was away during their migration.
    pub(super) async fn prune_copies(
        &self,
        listed: &[Network],
        orphans: &mut BTreeMap<String, Instant>,
    ) {
        let mut copies = Vec::from_iter(
            listed
                .iter()
                .filter(|network| network.driver == SWARM_DRIVER && network.is_copy()),
        );
        self.agent
            .cluster
            .state(|state| copies.retain(|copy| seems_removed(state, copy)));
        orphans.retain(|id, _| copies.iter().any(|copy| copy.id == *id));
        copies.retain(|copy| {
            orphans
                .entry(copy.id.clone())
                .or_insert_with(Instant::now)
                .elapsed()
                > ORPHAN_TIMEOUT
        });
        if copies.is_empty() {
            return;
        }
        let others = listed
            .iter()
            .filter(|network| copies.iter().all(|copy| copy.id != network.id));
        let stale = StaleCopies {
            names: copies.iter().map(|copy| copy.name.clone()).collect(),
            current: others.map(|network| network.id.clone()).collect(),
        };
        // 'verify' reports the copies that stay.
        if let Err(error) = stale.prune(&self.client).await {
            tracing::debug!("can't delete this node's copies of removed networks: {error:#}");
        }
    }

    async fn stale_copies(&self) -> Result<Vec<Network>> {
        // A manager with a leader only lists its copy of a network if Swarm has removed that network.
        let mut suspects = self.client.swarm_networks().await?;
        suspects.retain(Network::is_copy);
        if !suspects.is_empty() && self.client.swarm().await?.cluster.is_none() {
            let cluster = &self.agent.cluster;
            cluster.state(|state| suspects.retain(|copy| seems_removed(state, copy)));
        }
        let mut copies = Vec::new();
        for network in suspects {
            copies.extend(self.client.local_network(&network.id).await?);
        }
        copies.retain(|copy| !copy.has_containers());
        Ok(copies)
    }
}

/// Whether Swarm has removed the network of an unused copy, as far as a worker can tell. It can't query Swarm.
fn seems_removed(state: &ClusterState, copy: &Network) -> bool {
    let successor = state
        .find_network(&copy.name)
        .and_then(|network| network.swarm_ids());
    // The cluster has each network of our driver that it can accept.
    find(state, &copy.id).is_none()
        && (successor.is_some()
            || copy.labels.contains_key(PLAN_LABEL)
            || copy.driver == SWARM_DRIVER && spec_for(state, copy).is_ok())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::DOCKERS_DRIVER;

    #[test]
    fn a_worker_only_suspects_temporary_networks_and_those_that_the_cluster_should_have() {
        let pool = json!({"Subnet": "10.0.1.0/24"});
        for (driver, label, pools, expected) in [
            (SWARM_DRIVER, "other", json!([pool]), true),
            (SWARM_DRIVER, "other", json!([pool, pool]), false),
            (DOCKERS_DRIVER, "other", json!([pool]), false),
            (DOCKERS_DRIVER, PLAN_LABEL, json!([pool]), true),
        ] {
            let copy = json!({"Name": "net", "Driver": driver, "Labels": {label: ""}, "IPAM": {"Config": pools}});
            assert_eq!(
                seems_removed(&ClusterState::default(), &from_value(copy).unwrap()),
                expected
            );
        }
    }
}
