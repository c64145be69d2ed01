//! Keeps a copy of each of Swarm's services in the cluster state, from which all nodes publish its
//! ports. Each of Swarm's managers does this, since only they know the ports and labels.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_api::findings::Code;
use overlay_cluster::Error;
use overlay_core::cluster_state::Refusal;
use overlay_core::model::Service;
use tokio::time::{Instant, sleep, timeout};

use super::service_copy::{self, ServiceCopy};
use super::{Swarm, replace_problems, swarm_finding};
use crate::LIST_TIMEOUT;
use crate::client::{SwarmInfo, SwarmService};

/// How long a change of a service may take to arrive here before `verify` reports a difference.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Swarm's services by name, with `None` for one that is gone.
type Listing = BTreeMap<String, Option<SwarmService>>;

impl Swarm {
    /// Copies the services with these names and those whose tasks may have finished, or all of them. Returns the names of those that are
    /// [unsettled](ServiceCopy::is_unsettled).
    pub async fn copy_services(&self, names: Option<BTreeSet<String>>) -> Result<BTreeSet<String>> {
        let mut listing = Listing::new();
        if names.is_none() {
            let info = self.client.swarm().await?;
            // The known problems still hold, and all services are copied when the leader is back.
            if info.lacks_leader() {
                return Ok(BTreeSet::new());
            }
            listing = self.list_services(info).await?;
            self.service_problems
                .lock()
                .retain(|name, _| listing.contains_key(name));
            self.finite_services
                .lock()
                .retain(|name| listing.contains_key(name));
        }
        if let Some(mut names) = names {
            names.extend(self.services_with_doubtful_tasks().await?);
            for name in names {
                let service = self.client.service(&name).await?;
                listing.insert(name, service);
            }
        }
        // Removals come first, because others may have taken over their ports.
        let mut listing = Vec::from_iter(listing);
        listing.sort_by_key(|(_, theirs)| theirs.is_some());
        let (mut unsettled, mut result) = (BTreeSet::new(), Ok(()));
        for (name, theirs) in listing {
            match self.copy(&name, theirs.as_ref()).await {
                Ok(is_unsettled) => unsettled.extend(is_unsettled.then_some(name)),
                Err(error) => result = Err(error.context(format!("service '{name}'"))),
            }
        }
        result.map(|()| unsettled)
    }

    /// The services whose copies say that Swarm wants a task although none is ready, or the reverse. Docker has no
    /// events for tasks, and asking it about every service that may finish would load the leader.
    async fn services_with_doubtful_tasks(&self) -> Result<Vec<String>> {
        let copies = self.agent.cluster.state(|state| {
            let names = self.finite_services.lock();
            let copy = |name: &String| {
                let service = state.service(name)?;
                Some((
                    service.vni,
                    name.clone(),
                    service.swarm.as_ref()?.wants_tasks(),
                ))
            };
            Vec::from_iter(names.iter().filter_map(copy))
        });
        let mut doubtful = Vec::new();
        for (vni, name, wants_tasks) in copies {
            if self.agent.has_ready_task(vni, name.clone()).await? != wants_tasks {
                doubtful.push(name);
            }
        }
        Ok(doubtful)
    }

    /// On a manager, describes where the VIPs and ports that this host serves differ from Swarm's.
    pub async fn verify_services(&self) -> Result<Vec<String>> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let list = async { self.list_services(self.client.swarm().await?).await };
            let listing = timeout(LIST_TIMEOUT, list)
                .await
                .context("Docker does not answer")??;
            let served = self.agent.vips().await?;
            let compare = |(name, theirs)| match theirs {
                Some(theirs) => self
                    .agent
                    .cluster
                    .state(|state| service_copy::differences(state, &theirs, &served)),
                None => vec![format!(
                    "service '{name}' is gone from Swarm, but still exists in the cluster"
                )],
            };
            let found: Vec<String> = listing.into_iter().flat_map(compare).collect();
            if found.is_empty() || Instant::now() >= deadline {
                return Ok(found);
            }
            sleep(SETTLE_TIMEOUT / 4).await;
        }
    }

    /// Lists Swarm's services and those that only have a copy. Empty unless this node is a manager.
    async fn list_services(&self, info: SwarmInfo) -> Result<Listing> {
        let mut listing = Listing::new();
        info.check_leader()?;
        if let Some(swarm) = info.cluster {
            // The copies are read first, so that a service that is created meanwhile doesn't seem gone.
            self.agent.cluster.state(|state| {
                let copies = state.services().filter(|service| {
                    let ids = state
                        .network(service.vni)
                        .and_then(|network| network.swarm_ids());
                    service.swarm.is_some() && ids.is_some_and(|(id, _)| id == swarm.id)
                });
                listing.extend(copies.map(|copy| (copy.name.clone(), None)));
            });
            let theirs = self.client.services(&[]).await?.into_iter();
            listing.extend(theirs.map(|service| (service.spec.name.clone(), Some(service))));
        }
        Ok(listing)
    }

    /// Makes the cluster state match one of Swarm's services, or its absence, and records its problems.
    /// Returns true if the copy is unsettled.
    async fn copy(&self, name: &str, theirs: Option<&SwarmService>) -> Result<bool> {
        let (cluster, mut copy) = (&self.agent.cluster, ServiceCopy::default());
        if let Some(theirs) = theirs {
            let mut tasks = Vec::new();
            if cluster.state(|state| service_copy::needs_tasks(state, theirs)) {
                tasks = self.client.service_tasks(&theirs.id).await?;
            }
            copy = cluster.state(|state| service_copy::derive(state, theirs, &tasks));
            for attachment in theirs.spec.attachments() {
                // Its labels will take effect once the cluster has its network.
                if copy.service.is_none()
                    && !copy.problems.is_empty()
                    && cluster
                        .state(|state| super::find_network(state, &attachment.target).is_none())
                    && self
                        .client
                        .network(&attachment.target)
                        .await?
                        .is_some_and(|network| network.driver == crate::SWARM_DRIVER)
                {
                    copy.problems.clear();
                }
            }
        }
        if let Err(error) = self.track_vips(name, copy.service.as_ref()) {
            tracing::warn!(service = name, "can't record a change of VIPs: {error:#}");
        }
        let stored = self.store_copy(name, copy.service).await;
        if theirs.is_some_and(|theirs| theirs.spec.may_run_out_of_tasks()) {
            self.finite_services.lock().insert(name.to_owned());
        } else {
            self.finite_services.lock().remove(name);
        }
        if let Err(error) = &stored {
            let text = format!("service '{name}' {error:#}");
            // Anything else passes, as does an upgrade that is under way.
            let code = match error.downcast_ref() {
                Some(Error::Refused(_)) => Code::SwarmService,
                _ => Code::ServiceSetting,
            };
            copy.problems.push(swarm_finding(code, text));
        }
        let mut all = self.service_problems.lock();
        let mut known = all.remove(name).unwrap_or_default();
        replace_problems(&mut known, copy.problems);
        if !known.is_empty() {
            all.insert(name.to_owned(), known);
        }
        stored.map(|()| copy.is_unsettled)
    }

    async fn store_copy(&self, name: &str, wanted: Option<Service>) -> Result<()> {
        let cluster = &self.agent.cluster;
        let stored = cluster.state(|state| state.service(name).cloned());
        match (stored.filter(|service| service.swarm.is_some()), wanted) {
            (None, None) => Ok(()),
            (Some(stored), Some(wanted)) if stored == wanted => Ok(()),
            (Some(_), None) => match cluster.service_remove(name).await {
                // Another manager has been faster.
                Ok(()) | Err(Error::Refused(Refusal::NoService(_))) => Ok(()),
                Err(error) => {
                    Err(error).context("is gone from Swarm, but can't be removed from the cluster")
                }
            },
            (_, Some(wanted)) => {
                let result = cluster.swarm_service_set(wanted).await;
                result.context("can't be copied to the cluster, so its new ports and labels have no effect, and its tasks may not start")
            }
        }
    }
}
