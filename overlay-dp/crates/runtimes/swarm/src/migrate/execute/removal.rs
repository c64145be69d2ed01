//! Removes the networks that the services have left.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use overlay_docker::replacement::Workload;
use overlay_docker::{DOCKERS_DRIVER, StaleCopies};
use overlay_docker_api::Node;

use super::{Execution, run_everywhere, warn};
use crate::dispatch::job;
use crate::dispatch::nodes::Nodes;
use crate::migrate::network::{self, temporary_name};
use crate::migrate::plan::Plan;
use crate::migrate::stage::Hop;
use crate::work::Work;
use crate::work::containers::Phase;
use crate::{REACTION_TIMEOUT, names};

/// How long a node may take to reject a task.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take to list its copies of networks. Stopped services wait for that.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a node is told to delete its copies.
const DELETION_ATTEMPTS: usize = 2;
/// How often the removal of the old networks is tried, if a deployment keeps bringing services back to them.
const REMOVAL_ATTEMPTS: usize = 4;

impl Execution<'_> {
    /// Same as [`Execution::leave`], for networks whose names are needed again. If a node can't free a name, the
    /// networks stay, so that the services can return to them. The way back goes on even then. `move_out` moves the
    /// services that a deployment has brought back meanwhile.
    pub(super) async fn leave_old_networks(
        &self,
        hops: &[Hop],
        move_out: impl AsyncFn() -> Result<()>,
    ) -> Result<()> {
        self.detach_containers(hops).await?;
        match self.delete_copies(hops).await {
            result if self.plan.migration.goes_back() => warn(result),
            result => result?,
        }
        let is_back =
            |service: &Workload| hops.iter().any(|hop| service.spec().is_on(&hop.from.id));
        let mut result = Ok(());
        for attempt in 0..REMOVAL_ATTEMPTS {
            if self.read_services(hops).await?.iter().any(is_back) {
                move_out().await?;
            } else if attempt > 0 {
                break;
            }
            result = self.remove_networks(hops).await;
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Disconnects the plain containers from the previous networks, and removes these from Swarm and its nodes.
    pub(super) async fn leave(&self, hops: &[Hop]) -> Result<()> {
        self.detach_containers(hops).await?;
        warn(self.delete_copies(hops).await);
        self.remove_networks(hops).await
    }

    async fn detach_containers(&self, hops: &[Hop]) -> Result<()> {
        self.move_containers(hops, Phase::Disconnect).await?;
        warn(self.release_leaks(hops).await);
        Ok(())
    }

    async fn remove_networks(&self, hops: &[Hop]) -> Result<()> {
        job::remove_placeholder(self.nodes.client, &self.plan.job_name()).await?;
        for hop in hops {
            network::remove(self.nodes.client, &hop.from).await?;
        }
        Ok(())
    }

    /// Deletes the nodes' [copies](crate::work::copies) of the previous networks, while Swarm still has these.
    async fn delete_copies(&self, hops: &[Hop]) -> Result<()> {
        let ids = Vec::from_iter(hops.iter().map(|hop| hop.from.id.as_str()));
        let work = Work::FindCopies(ids.iter().map(|id| (*id).to_owned()).collect());
        let needs_plugin = hops.iter().any(|hop| hop.from.driver != DOCKERS_DRIVER);
        let mut suspects = Vec::from_iter(self.survey.found.iter().map(|(node, _)| node));
        // A node that doesn't respond is treated once, in case it has a copy.
        let mut targets = Vec::from_iter(self.survey.missed.iter().map(|(node, _)| node));
        for attempt in 0..=DELETION_ATTEMPTS {
            let mut kept = BTreeSet::new();
            for (node, result) in self
                .nodes
                .run(&work, std::mem::take(&mut suspects), SEARCH_TIMEOUT)
                .await?
            {
                match result {
                    Ok(Some(found)) if found.copies.is_empty() => {}
                    Ok(Some(found)) => {
                        kept.extend(found.copies);
                        suspects.push(node);
                    }
                    _ => targets.push(node),
                }
            }
            if !suspects.is_empty() {
                let kept = hops.iter().filter(|hop| kept.contains(&hop.from.id));
                let kept = Vec::from_iter(kept.map(|hop| hop.from.name.as_str())).join(", ");
                let copies = format!("the unused copy of {kept} on {}", names(suspects.clone()));
                ensure!(
                    attempt < DELETION_ATTEMPTS,
                    "Docker does not delete {copies}: restart Docker there"
                );
                eprintln!("deleting {copies}");
            }
            targets.extend(&suspects);
            let is_treatable =
                |node: &&Node| node.takes_our_tasks() && (node.has_driver || !needs_plugin);
            let (treatable, away): (Vec<_>, Vec<_>) = targets.into_iter().partition(is_treatable);
            targets = treatable;
            if !away.is_empty() && hops.iter().any(|hop| hop.name == hop.from.name) {
                eprintln!(
                    "warning: {} may keep a copy of the old network, which blocks tasks there: if no \
                     agent runs there, repeat this command when the node is back, or restart its Docker",
                    names(away)
                );
            }
            if !targets.is_empty() {
                let (client, name) = (self.nodes.client, self.plan.job_name());
                warn(
                    job::drop_local_networks(client, &name, &ids, &targets, REJECTION_TIMEOUT)
                        .await,
                );
                targets.clear();
            }
        }
        Ok(())
    }
}

/// Deletes the nodes' copies of earlier networks that had the names of this migration's networks.
pub(super) async fn prune_copies(
    nodes: &Nodes<'_>,
    plan: &Plan<'_>,
    on: impl Iterator<Item = &Node>,
) -> Result<()> {
    let all = plan
        .moves
        .iter()
        .map(|one| &one.wanted)
        .chain(&plan.arrived);
    let names = Vec::from_iter(
        all.flat_map(|network| [network.name.clone(), temporary_name(&network.name)]),
    );
    if names.is_empty() {
        return Ok(());
    }
    let current = plan
        .networks
        .iter()
        .filter(|network| names.contains(&network.name));
    let current = current.map(|network| network.id.clone()).collect();
    let work = Work::PruneCopies(StaleCopies { names, current });
    run_everywhere(nodes, &work, on, REACTION_TIMEOUT).await
}
