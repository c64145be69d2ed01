//! Compares Swarm's nodes with the cluster's hosts, and reports what could keep tasks from starting.

use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_api::findings::{Code, Finding};
use overlay_core::cluster_state::ClusterState;
use overlay_core::shell::quote;

use super::membership::{self, Live};
use super::{Swarm, swarm_finding};
use crate::client::{Network, TaskState};
use crate::installation::{PLAN_LABEL, SettingsCopy, replace_duplicate_tasks};
use crate::replacement::{SAVED_LABEL, Saved};

/// The shortest time between two attempts to replace tasks with duplicate addresses.
const REPAIR_INTERVAL: Duration = Duration::from_secs(30);

impl Swarm {
    /// Has the hosts follow the nodes if that is switched on, and returns what is wrong.
    pub async fn compare_nodes(&self) -> Result<Vec<Finding>> {
        let (client, cluster) = (&*self.client, &self.agent.cluster);
        let followed = async {
            self.keep_settings().await?;
            membership::follow(&Live { client, cluster }).await
        }
        .await;
        self.check_agents().await?;
        if cluster.has_contested_address() && self.is_repair_due() {
            let messages = replace_duplicate_tasks(client, &self.daemon).await;
            for message in messages.unwrap_or_else(|error| {
                vec![format!(
                    "can't replace tasks with duplicate addresses yet: {error:#}"
                )]
            }) {
                tracing::warn!("{message}");
            }
        }
        let mut problems = Vec::from_iter(followed.err().map(|error| {
            swarm_finding(
                Code::DockerRequest,
                format!("can't update the cluster's hosts to match Swarm's nodes yet: {error:#}"),
            )
        }));
        problems.extend(
            self.waiting_for_addresses()
                .await?
                .into_iter()
                .map(|text| swarm_finding(Code::SwarmNetwork, text)),
        );
        for service in client.services(&[("label", SAVED_LABEL)]).await? {
            if Saved::of(&service.spec).is_some_and(|saved| saved.is_restart()) {
                problems.push(swarm_finding(Code::TasksReplaced, format!(
                    "an earlier release is restarting service '{0}', and keeps its new tasks from the \
                     nodes: if that lasts, run 'overlay-dp swarm restart {0}'",
                    service.spec.name
                )));
            }
        }
        let filters = [("scope", "swarm"), ("label", PLAN_LABEL)];
        for network in client.networks(&filters).await? {
            let plan = network.labels.get(PLAN_LABEL);
            let wanted: Network = plan
                .and_then(|plan| serde_json::from_str(plan).ok())
                .unwrap_or_default();
            problems.push(swarm_finding(
                Code::Migration,
                format!(
                    "a migration is not complete, because the network {:?} still exists, and its \
                 services may be stopped: run \
                 'overlay-dp swarm migrate --to {} {}', unless it is still running",
                    network.name,
                    quote(&wanted.driver),
                    quote(&wanted.name)
                ),
            ));
        }
        Ok(problems)
    }

    /// Spaces the attempts to repair, because each may run a job on other nodes.
    fn is_repair_due(&self) -> bool {
        let mut last = self.last_repair.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= REPAIR_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    /// Updates the copy of the settings, or restores them from it.
    async fn keep_settings(&self) -> Result<()> {
        let last = self.store.read(|records| records.swarm_settings.clone());
        self.set_settings_copy(SettingsCopy::reconcile(&self.client, last).await?)
    }

    pub(super) fn set_settings_copy(&self, copy: Option<SettingsCopy>) -> Result<()> {
        self.store.update(|records| records.swarm_settings = copy)
    }

    /// Swarm leaves a task in the state New, without an error, if it has no address for it.
    async fn waiting_for_addresses(&self) -> Result<Vec<String>> {
        let full = self.agent.cluster.state(nearly_full_subnets);
        if full.is_empty() {
            return Ok(Vec::new());
        }
        let tasks = self
            .client
            .tasks(&[("desired-state", "ready"), ("desired-state", "running")])
            .await?;
        let new = tasks
            .iter()
            .filter(|task| task.status.state == TaskState::New);
        let wanted = new.flat_map(|task| &task.spec.networks);
        let blocked = full
            .into_iter()
            .filter(|(id, _)| wanted.clone().any(|network| network.target == *id));
        Ok(blocked
            .map(|(_, text)| format!("tasks wait in the state New, because {text}"))
            .collect())
    }
}

/// Describes Swarm's networks that have at most a tenth of their addresses left, each with Docker's id.
pub fn nearly_full_subnets(state: &ClusterState) -> Vec<(String, String)> {
    let described = state.networks().filter_map(|network| {
        let (vni, (_, id)) = (network.vni, network.swarm_ids()?);
        // The gateway takes one address.
        let size = state.chosen_from(vni)?.count() - 1;
        let leases = state
            .participants(vni)
            .into_iter()
            .flat_map(|host| state.granted(host, vni));
        let tasks: u64 = leases
            .filter(|range| !network.is_swarm_router(range.first))
            .map(|range| range.count())
            .sum();
        let vips = state
            .services()
            .flat_map(|service| &service.swarm)
            .filter(|copy| copy.vips.contains_key(&vni));
        let used = size.min(tasks + vips.count() as u64);
        let text = format!(
            "network '{}' uses {used} of its {size} addresses: move services to a network with a \
             larger --subnet",
            network.name
        );
        (10 * used >= 9 * size).then(|| (id.to_owned(), text))
    });
    described.collect()
}
