//! Keeps a copy of each of Swarm's services in the cluster state, from which all nodes publish its
//! ports. Each of Swarm's managers does this, since only they know the ports and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use overlay_cluster::Error;
use overlay_core::cluster_state::{ClusterState, Refusal};
use overlay_core::model::{Ingress, Service, Vni};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::service_copy::{self, ServiceCopy};
use super::{BACKOFF, RETRY_INTERVAL, SUBSCRIBE_TIMEOUT, SwarmProblem, replace_problems};
use crate::Plugin;
use crate::client::{SwarmService, take_events};

/// A node's event may mean that this one has become a manager.
const TYPES: [&str; 2] = ["service", "node"];
const EVENTS: [&str; 3] = ["create", "update", "remove"];

/// Runs as long as the agent, and connects to Docker again whenever it restarts.
pub async fn run(plugin: Arc<Plugin>) {
    loop {
        let subscribe = plugin.client.events(&TYPES, &EVENTS);
        if let Ok(Ok(events)) = timeout(SUBSCRIBE_TIMEOUT, subscribe).await {
            plugin.follow_services(events).await;
        }
        plugin.swarm.service_problems.lock().clear();
        sleep(RETRY_INTERVAL).await;
    }
}

impl Plugin {
    /// Copies one service for each of its events. Copies all of them at first, after a failure or a
    /// change of networks, and every minute. Returns when the event stream ends.
    async fn follow_services(&self, mut events: Incoming) {
        let (mut backoff, mut text) = (BACKOFF, Vec::new());
        let (mut next_round, mut networks, mut is_manager) = (Instant::now(), Vec::new(), false);
        loop {
            let mut is_done = true;
            tokio::select! {
                frame = events.frame() => {
                    let Some(Ok(frame)) = frame else { return };
                    text.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                    for event in take_events(&mut text) {
                        is_done &= match event.actor.attributes.get("name") {
                            Some(name) if event.kind == "service" => self.copy_named(name).await,
                            _ => is_manager,
                        };
                    }
                }
                () = self.state_differs(swarm_networks, &networks) => {
                    networks = self.agent.cluster.state(swarm_networks);
                    backoff.reset();
                    next_round = Instant::now();
                }
                () = sleep_until(next_round) => {
                    let copied = self.copy_all().await;
                    let log = |error: &_| tracing::debug!("Docker Swarm's services: {error:#}");
                    is_manager = copied.inspect_err(log).unwrap_or(false);
                    next_round = Instant::now() + backoff.next_delay();
                }
            }
            if !is_done {
                backoff.reset();
                next_round = next_round.min(Instant::now() + backoff.next_delay());
            }
        }
    }

    /// Returns false if this node is no manager of a swarm.
    async fn copy_all(&self) -> Result<bool> {
        let Some(swarm) = self.client.swarm().await?.cluster.map(|it| it.id) else {
            self.swarm.service_problems.lock().clear();
            return Ok(false);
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
        leftovers.extend(self.swarm.service_problems.lock().keys().cloned());
        let theirs = self.client.services().await?.into_iter();
        let theirs: BTreeMap<_, _> = theirs.map(|it| (it.spec.name.clone(), it)).collect();
        // Removals come first, because others may have taken over their ports.
        for name in leftovers.iter().filter(|it| !theirs.contains_key(*it)) {
            self.copy(name, None).await;
        }
        for (name, service) in &theirs {
            self.copy(name, Some(service)).await;
        }
        Ok(true)
    }

    /// Returns false if that has failed.
    async fn copy_named(&self, name: &str) -> bool {
        match self.client.service(name).await {
            Ok(theirs) => self.copy(name, theirs.as_ref()).await,
            Err(_) => false,
        }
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
        let mut all = self.swarm.service_problems.lock();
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

/// What the copies depend on, other than Swarm's services.
fn swarm_networks(state: &ClusterState) -> Vec<(Vni, Ingress)> {
    let all = state.networks().map(|network| network.vni);
    all.filter_map(|vni| Some((vni, state.ingress(vni)?)))
        .collect()
}
