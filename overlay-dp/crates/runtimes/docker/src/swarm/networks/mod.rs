//! Keeps a network of the cluster for each of Swarm's networks with our driver. Each of Swarm's
//! managers does this, since only they see all of them.

pub mod plan;
mod removals;
mod spec;

use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_cluster::Error;
use overlay_core::cluster_state::{ClusterState, Refusal};
use overlay_core::model::{Network, SWARM_LABEL};
use tokio::time::timeout_at;

use plan::{Observed, Step, has_all_hosts};
pub use removals::Removals;
pub use spec::{find, network_refusals, option_warnings, spec_for, unusable};

use super::{Swarm, membership};
use crate::client::{self, NodeState, SwarmInfo};
use crate::records::Records;

/// How long the tasks of a removed network may keep its successor waiting. New tasks wait longer.
const EVICTION_DELAY: Duration = Duration::from_secs(4);

impl Swarm {
    /// Reads both sides' networks, and finds out which of the cluster's are obsolete.
    pub(super) async fn observe_networks(&self, info: &SwarmInfo) -> Result<Observed> {
        let mut observed = Observed {
            swarm: info.cluster.as_ref().map(|swarm| swarm.id.clone()),
            // These come first, so that a network that is created meanwhile doesn't look like a leftover.
            ours: self.agent.cluster.networks(),
            ..Observed::default()
        };
        if info.local_node_state != NodeState::Inactive {
            observed.theirs = self.client.swarm_networks().await?;
            if observed.swarm.is_none() {
                return Ok(observed);
            }
        }
        let others = observed.other_swarms();
        // A swarm ends when its only manager leaves, and stays recorded until its networks are gone.
        let ended = self.store.update(|records| {
            let ended = records
                .only_manager_of
                .take()
                .filter(|swarm| others.contains(swarm));
            records.only_manager_of = ended
                .clone()
                .or(observed.swarm.clone().filter(|_| info.managers == 1));
            ended
        })?;
        observed.ended.extend(ended);
        if let Some(swarm) = &observed.swarm {
            if !others.is_empty()
                && has_all_hosts(
                    &self.client.nodes().await?,
                    &membership::hosts(&self.agent.cluster).all,
                )
            {
                observed.ended = others;
            }
            for id in observed.unlisted() {
                if self.is_removed(swarm, &id).await? {
                    observed.removed.insert(id);
                }
            }
        }
        Ok(observed)
    }

    /// Takes the planned steps. Returns what has failed.
    pub(super) async fn reconcile_networks(
        &self,
        observed: &Observed,
        removals: &mut Removals,
    ) -> Result<Vec<String>> {
        let (mut problems, mut in_use) = (Vec::new(), Vec::new());
        let deadline = Instant::now() + EVICTION_DELAY;
        for step in observed.plan() {
            problems.extend(match step {
                Step::Create(theirs) => {
                    let created = self
                        .create_swarm_network(observed.swarm.as_deref().unwrap_or_default(), theirs)
                        .await;
                    created
                        .err()
                        .map(|error| format!("{:#}", error.context(unusable(theirs))))
                }
                Step::Evict(network) => self.evict(network, deadline).await.err().map(|error| {
                    format!(
                        "can't remove the old network '{}', whose name or subnet a new network \
                         needs: {error}",
                        network.name
                    )
                }),
                Step::Remove(network) => {
                    let removed = self.remove_swarm_network(network).await;
                    if matches!(removed, Err(Error::Refused(Refusal::InUse { .. }))) {
                        in_use.push(network.vni);
                        if observed.swarm.is_none() || !self.is_overdue(network, removals).await? {
                            continue;
                        }
                    }
                    removed.err().map(|error| {
                        format!(
                            "network '{}' is gone from Swarm, but can't be removed from the \
                             cluster: {error}",
                            network.name
                        )
                    })
                }
            });
        }
        removals.retain(&in_use);
        Ok(problems)
    }

    /// Whether the tasks of a removed network should have stopped. The first call starts the wait.
    async fn is_overdue(&self, network: &Network, removals: &mut Removals) -> Result<bool> {
        let is_overdue = removals.is_overdue(network.vni, Instant::now());
        if let (None, Some((_, id))) = (is_overdue, network.swarm_ids()) {
            removals.insert(
                network.vni,
                self.client.stop_grace_period(id).await?,
                Instant::now(),
            );
        }
        Ok(is_overdue == Some(true))
    }

    /// Confirms that Swarm has removed a network, and has a leader that would know it.
    async fn is_removed(&self, swarm: &str, id: &str) -> Result<bool> {
        let is_missing = self.client.network(id).await?.is_none();
        let cluster = self.client.swarm().await?.cluster;
        Ok(is_missing && cluster.is_some_and(|it| it.id == swarm))
    }

    async fn remove_swarm_network(&self, network: &Network) -> Result<(), Error> {
        // Another manager may have removed it, and given its name to a new one.
        self.agent.cluster.refresh().await?;
        let is_there = |state: &ClusterState| state.network(network.vni) == Some(network);
        if !self.agent.cluster.state(is_there) {
            return Ok(());
        }
        match self.agent.cluster.network_remove(&network.name).await {
            Ok(()) => {
                tracing::info!(
                    network = %network.name,
                    "removed a network, because it was removed from Swarm"
                )
            }
            Err(Error::Refused(Refusal::NoNetwork(_))) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes a network as soon as its tasks are gone, or at the deadline in spite of them.
    async fn evict(&self, network: &Network, deadline: Instant) -> Result<(), Error> {
        let cluster = &self.agent.cluster;
        loop {
            let changed = cluster.state_changed();
            if !cluster.state(|state| state.is_in_use(network.vni)) {
                return self.remove_swarm_network(network).await;
            }
            if timeout_at(deadline.into(), changed).await.is_err() {
                tracing::warn!(
                    network = %network.name,
                    "detaching the last tasks of a removed network, because a new network needs \
                     its name or subnet"
                );
                return cluster.network_evict(network).await;
            }
        }
    }

    async fn create_swarm_network(&self, swarm: &str, theirs: &client::Network) -> Result<()> {
        let cluster = &self.agent.cluster;
        let exists = || cluster.state(|state| find(state, &theirs.id).is_some());
        if exists() {
            return Ok(());
        }
        let created = async {
            let mut spec = cluster.state(|state| spec_for(state, theirs))?;
            // It may have been switched before the cluster lost it.
            let was_encrypted = |it: &Records| {
                it.networks
                    .get(&theirs.id)
                    .is_some_and(|it| it.spec.encrypted)
            };
            spec.encrypted |= self.store.read(was_encrypted);
            let ids = format!("{swarm}/{}", theirs.id);
            spec.labels.insert(SWARM_LABEL.to_owned(), ids);
            self.agent.create_network(spec).await
        };
        match created.await {
            Ok(network) => tracing::info!(network = %network.name, "created a network for Swarm"),
            // Another manager may have been faster.
            Err(_) if cluster.refresh().await.is_ok() && exists() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
