//! Takes the steps of a plan.

mod containers;
mod finished;
mod recovery;
mod removal;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_api::NetworkUpdate;
use overlay_api::consent::RiskKind;
use overlay_core::model::Ingress;
use overlay_docker::replacement::Workload;
use overlay_docker::{SWARM_DRIVER, ingress_ports};
use overlay_docker_api::{Node, escape};
use serde::de::IgnoredAny;

use super::network;
use super::plan::Plan;
use super::rollout::{Failures, Patience, Rollout};
use super::service::{self, Role as _, is_outage, is_traefiks_image};
use super::stage::{Hop, Leg, Stage};
use crate::REACTION_TIMEOUT;
use crate::dispatch::nodes::Nodes;
use crate::dispatch::split;
use crate::survey::Survey;
use crate::work::Work;
use crate::work::containers::Phase;
pub use containers::move_late_containers;
use containers::{destinations, try_containers};

/// A migration that has passed its review.
pub struct Execution<'a> {
    /// The ways to the nodes.
    pub nodes: &'a Nodes<'a>,
    /// What to do.
    pub plan: &'a Plan<'a>,
    /// What the nodes have.
    pub survey: &'a Survey,
    /// Whether all agents are known to follow Swarm's changes.
    pub do_agents_work: bool,
}

impl Execution<'_> {
    /// Migrates the networks. An error says where the services run.
    pub async fn run(&self) -> Result<()> {
        let names = self.plan.names();
        let error = match self.migrate().await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.context(format!("{names} has moved")),
            Err(error) => {
                let outcome = self.recover(&error).await.unwrap_or_else(|next| {
                    format!("its services may be down ({next:#}), and the same command resumes it")
                });
                let losses = self.describe_lost_homes().await.unwrap_or_default();
                let outcome = [losses, vec![outcome]].concat().join("; ");
                anyhow!("the migration of {names} has stopped: {error:#}; {outcome}")
            }
        };
        warn(self.print_states().await);
        Err(error)
    }

    /// The inner result has what is wrong although the networks have their new driver, and the other services run.
    async fn migrate(&self) -> Result<Result<()>> {
        let (client, plan, [there, back]) =
            (self.nodes.client, self.plan, Stage::all(self.plan.pauses));
        let goes_back = plan.migration.goes_back();
        let is_emergency =
            goes_back && plan.pauses && plan.migration.consent.accepts(RiskKind::Faults);
        let [strict, lenient] = match is_emergency {
            true => [Patience::SkipFailing; 2],
            false => [Patience::Strict, Patience::Continue],
        };
        self.enable_plugins().await;
        let responsive = self.survey.found.iter().map(|(node, _)| node);
        warn(removal::prune_copies(self.nodes, plan, responsive).await);
        let (mut temporaries, mut outward) = (Vec::new(), Vec::new());
        for one in &plan.moves {
            let temporary = network::create(client, &plan.temporary_request(one)?).await?;
            if let Some(old) = &one.old {
                outward.push(Hop::new(one.name(), old.clone(), temporary.clone()));
            }
            temporaries.push(temporary);
        }
        if !outward.is_empty() {
            if !plan.pauses {
                self.switch_to_dockers_ingress(&outward).await?;
            }
            self.move_containers(&outward, Phase::Connect).await?;
            let move_out = async || {
                self.move_services(&outward, there, strict, &mut Failures::new())
                    .await
            };
            move_out().await?;
            self.leave_old_networks(&outward, move_out).await?;
        }
        let homeward = self.pass_gates(&temporaries).await?;
        let must_release = goes_back && !self.do_agents_work;
        let removed = Vec::from_iter(plan.moves.iter().map(|one| one.old_id.clone()));
        let mut released = Ok(());
        if must_release {
            released = self
                .release_ports(&removed, self.survey.found.iter().map(|(node, _)| node))
                .await;
        }
        self.connect_containers(&homeward).await;
        let mut failures = Failures::new();
        self.move_services(&homeward, back, lenient, &mut failures)
            .await?;
        // These nodes may take long, so the services don't wait for them.
        let late = self.survey.missed.iter().map(|(node, _)| node);
        if must_release {
            warn(
                self.release_ports(&removed, late.clone().filter(|node| node.is_ready))
                    .await,
            );
        }
        let late = self.nodes.reachable(late);
        try_containers(self.nodes, destinations(&homeward), late).await;
        let (services, leg) = (self.read_services(&homeward).await?, self.leg(&homeward));
        let mut faults = Vec::from_iter(failures.into_values().filter(|_| !is_emergency));
        if !faults.is_empty() && services.iter().any(|service| leg.is_behind(service)) {
            faults.push(
                "when that is solved, the same command removes the temporary network".to_owned(),
            );
        } else {
            self.leave(&homeward).await?;
        }
        faults.extend(self.describe_lost_homes().await?);
        faults.extend(released.err().map(|error| format!("{error:#}")));
        Ok(if faults.is_empty() {
            Ok(())
        } else {
            Err(anyhow!(faults.join("; ")))
        })
    }

    /// Names the tasks that run away from their data, as after a deployment without the pin.
    async fn describe_lost_homes(&self) -> Result<Vec<String>> {
        let (services, nodes) = self.read_planned_services().await?;
        Ok(Vec::from_iter(services.iter().filter_map(|service| {
            service.describe_lost_homes(self.plan.homes.get(service.name())?, &nodes)
        })))
    }

    /// The services on these networks.
    async fn read_services(&self, hops: &[Hop]) -> Result<Vec<Workload>> {
        let client = self.nodes.client;
        service::on_networks(client, &self.leg(hops).networks(), &client.nodes().await?).await
    }

    /// The services of the plan as they are now, on whatever network, and the nodes.
    async fn read_planned_services(&self) -> Result<(Vec<Workload>, Vec<Node>)> {
        let client = self.nodes.client;
        let (nodes, mut services) = (client.nodes().await?, client.services(&[]).await?);
        services.retain(|service| {
            self.plan
                .services
                .iter()
                .any(|own| own.name() == service.spec.name)
        });
        Ok((Workload::read(client, services, &nodes).await?, nodes))
    }

    fn leg<'h>(&'h self, hops: &'h [Hop]) -> Leg<'h> {
        Leg {
            hops,
            has_traefik: self.plan.services.iter().any(Workload::is_traefik)
                || self
                    .survey
                    .containers()
                    .any(|(_, plain)| is_traefiks_image(&plain.image)),
            may_repeat: self.plan.migration.consent.accepts(RiskKind::RepeatedTasks),
            pauses: self.plan.pauses,
            homes: &self.plan.homes,
            initial: &self.plan.services,
        }
    }

    /// Takes the services through these stages, and adds those that don't get through to the `failures`.
    async fn move_services(
        &self,
        hops: &[Hop],
        stages: &[Stage],
        patience: Patience,
        failures: &mut Failures,
    ) -> Result<()> {
        let mut leg = self.leg(hops);
        leg.pauses |= stages.contains(&Stage::Start);
        for &stage in stages {
            let mut rollout = Rollout::new(leg, stage, patience);
            if stage == Stage::Finish {
                if let Some(reason) = failures.values().next()
                    && patience == Patience::Continue
                {
                    ensure!(!is_outage(&self.read_services(hops).await?), "{reason}");
                }
                self.remove_stand_ins(hops).await?;
            } else {
                rollout.skipped.clone_from(failures);
            }
            rollout.run(self.nodes.client, self.survey).await?;
            failures.append(&mut rollout.skipped);
        }
        Ok(())
    }

    /// Without the plugin, Docker takes a minute to disconnect a container, and a leader never frees a removed
    /// network's subnet.
    async fn enable_plugins(&self) {
        let plan = self.plan;
        let tasks = plan
            .services
            .iter()
            .flat_map(Workload::running_tasks)
            .chain(&plan.attachments);
        let in_use = BTreeSet::from_iter(tasks.map(|task| &task.node_id));
        let disabled = self
            .survey
            .found
            .iter()
            .filter(|(_, found)| found.is_plugin_enabled == Some(false));
        let nodes = disabled
            .map(|(node, _)| node)
            .filter(|node| node.is_manager || in_use.contains(&node.id));
        warn(run_everywhere(self.nodes, &Work::EnablePlugin, nodes, REACTION_TIMEOUT).await);
    }

    /// Unlike the removal of our network from a service, this keeps open connections.
    async fn switch_to_dockers_ingress(&self, hops: &[Hop]) -> Result<()> {
        let update = NetworkUpdate {
            encrypted: false,
            force: true,
            ingress: Some(Ingress::Docker),
        };
        for hop in hops.iter().filter(|hop| hop.from.driver == SWARM_DRIVER) {
            let path = format!(
                "/v1/networks/{}/update",
                escape(network::name_in_cluster(&hop.from))
            );
            self.nodes.post::<IgnoredAny>(&path, &update).await?;
        }
        if self.plan.migration.goes_back() && !self.do_agents_work {
            warn(
                self.release_ports(&[], self.nodes.reachable(&self.plan.nodes))
                    .await,
            );
        }
        Ok(())
    }

    /// Takes the services' ports from agents that are dead, or that don't hear of Swarm's changes.
    async fn release_ports(
        &self,
        removed: &[String],
        nodes: impl Iterator<Item = &Node>,
    ) -> Result<()> {
        let plan = self.plan;
        let leaving = plan.services.iter().filter(|service| {
            plan.remaining_networks(service)
                .all(|network| network.internal)
        });
        let work = Work::Release {
            removed: removed.to_vec(),
            ports: leaving
                .flat_map(|service| ingress_ports(&service.service, &mut Vec::new()))
                .collect(),
        };
        run_everywhere(self.nodes, &work, nodes, REACTION_TIMEOUT).await
  .context("published ports may stay closed on these nodes until their agents work or are removed")
    }
}

/// Fails with the errors of all nodes.
async fn run_everywhere(
    nodes: &Nodes<'_>,
    work: &Work,
    on: impl IntoIterator<Item = &Node>,
    limit: Duration,
) -> Result<()> {
    let (_, failures) = split(nodes.run(work, on, limit).await?);
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

fn warn(result: Result<()>) {
    if let Err(error) = result {
        eprintln!("warning: {error:#}");
    }
}
