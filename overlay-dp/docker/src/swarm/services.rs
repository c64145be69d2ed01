//! Keeps a copy of each of Swarm's services in the cluster state, from which all nodes publish its
//! ports. Each of Swarm's managers does this, since only they know the ports and labels.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::Error;
use overlay_core::cluster_state::Refusal;
use overlay_core::model::Service;

use super::service_copy::{self, ServiceCopy};
use super::{Swarm, SwarmProblem, replace_problems};
use crate::client::SwarmService;

impl Swarm {
    /// Copies the services with these names, or all of them.
    pub async fn copy_services(&self, names: Option<BTreeSet<String>>) -> Result<()> {
        let mut is_done = names.is_some() || self.copy_all().await?;
        for name in names.iter().flatten() {
            is_done &= self
                .copy(name, self.client.service(name).await?.as_ref())
                .await;
        }
        ensure!(is_done, "the cluster has not stored all of them");
        Ok(())
    }

    /// Returns false if a copy has failed.
    async fn copy_all(&self) -> Result<bool> {
        let Some(swarm) = self.client.swarm().await?.cluster.map(|it| it.id) else {
            self.service_problems.lock().clear();
            return Ok(true);
        };
        // A service that is created meanwhile must not look like a leftover.
        let mut leftovers: BTreeSet<String> = self.agent.cluster.state(|state| {
            let is_its = |it: &&Service| {
                let ids = state
                    .network(it.vni)
                    .and_then(|network| network.swarm_ids());
                it.swarm.is_some() && ids.is_some_and(|(its, _)| its == swarm)
            };
            state
                .services()
                .filter(is_its)
                .map(|it| it.name.clone())
                .collect()
        });
        leftovers.extend(self.service_problems.lock().keys().cloned());
        let theirs = self.client.services().await?.into_iter();
        let theirs: BTreeMap<_, _> = theirs.map(|it| (it.spec.name.clone(), it)).collect();
        let mut is_done = true;
        // Removals come first, because others may have taken over their ports.
        for name in leftovers.iter().filter(|it| !theirs.contains_key(*it)) {
            is_done &= self.copy(name, None).await;
        }
        for (name, service) in &theirs {
            is_done &= self.copy(name, Some(service)).await;
        }
        Ok(is_done)
    }

    /// Makes the cluster state match one of Swarm's services, or its absence, and records its problems.
    /// Returns false if that has failed.
    async fn copy(&self, name: &str, theirs: Option<&SwarmService>) -> bool {
        let derive = |it| {
            self.agent
                .cluster
                .state(|state| service_copy::derive(state, it))
        };
        let ServiceCopy {
            service,
            mut problems,
        } = theirs.map(derive).unwrap_or_default();
        let stored = self.store_copy(name, service).await;
        if let Err(error) = &stored {
            let text = format!("service '{name}' {error:#}");
            // Anything else passes, as does an upgrade that is under way.
            let is_fault = matches!(error.downcast_ref(), Some(Error::Refused(_)));
            problems.push(SwarmProblem { text, is_fault });
        }
        let mut all = self.service_problems.lock();
        let mut known = all.remove(name).unwrap_or_default();
        replace_problems(&mut known, problems);
        if !known.is_empty() {
            all.insert(name.to_owned(), known);
        }
        stored.is_ok()
    }

    async fn store_copy(&self, name: &str, wanted: Option<Service>) -> Result<()> {
        let cluster = &self.agent.cluster;
        let stored = cluster.state(|state| state.service(name).cloned());
        if stored.filter(|it| it.swarm.is_some()) == wanted {
            return Ok(());
        }
        let Some(service) = wanted else {
            return match cluster.service_remove(name).await {
                // Another manager has been faster.
                Ok(()) | Err(Error::Refused(Refusal::NoService(_))) => Ok(()),
                Err(error) => Err(error).context("is gone from Swarm, but stays here"),
            };
        };
        let stored = cluster.swarm_service_set(service).await;
        stored.context("can't be copied, so Docker's ingress serves its new ports, and its labels have no effect")
    }
}
