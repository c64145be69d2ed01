//! Takes the steps of a plan, and gets the services running again if one of them fails.

mod containers;
mod finished;
mod removal;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_api::NetworkUpdate;
use overlay_api::consent::RiskKind;
use overlay_core::model::Ingress;
use overlay_docker::replacement::{Step, Workload, unpark};
use overlay_docker::{DOCKERS_DRIVER, SWARM_DRIVER, ingress_ports};
use overlay_docker_api::{Node, escape};
use serde::de::IgnoredAny;

use super::network::{self, temporary_name};
use super::plan::Plan;
use super::rollout::{Patience, Rollout};
use super::service::{self, Role as _, is_traefiks_image, names};
use super::stage::{Hop, Leg, Stage};
use crate::REACTION_TIMEOUT;
use crate::dispatch::nodes::Nodes;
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
        let error = match self.migrate().await {
            Ok(released) => {
                return released.with_context(|| format!("{} has moved", self.plan.names()));
            }
            Err(error) => error,
        };
        let outcome = self.recover(&error).await.unwrap_or_else(|next| {
            format!("its services may be down ({next:#}), and the same command resumes it")
        });
        warn(self.unpark_services().await);
        Err(anyhow!(
            "the migration of {} has stopped: {error:#}; {outcome}",
            self.plan.names()
        ))
    }

    /// The inner result says whether the nodes that have passed the survey have released their ports.
    async fn migrate(&self) -> Result<Result<()>> {
        let (client, plan, [there, back]) =
            (self.nodes.client, self.plan, Stage::all(self.plan.pauses));
        let goes_back = plan.migration.goes_back();
        let patience =
            if goes_back && plan.pauses && plan.migration.consent.accepts(RiskKind::Faults) {
                Patience::SkipFailing
            } else {
                Patience::Strict
            };
        self.enable_plugins().await;
        let responsive = self.survey.found.iter().map(|(node, _)| node);
        warn(removal::prune_copies(self.nodes, plan, responsive).await);
        let (mut temporaries, mut outward, mut homeward) = (Vec::new(), Vec::new(), Vec::new());
        for one in &plan.moves {
            let temporary = network::create(client, &plan.temporary_request(one)?).await?;
            outward.extend(one.old.clone().map(|from| Hop {
                name: one.name().to_owned(),
                from,
                to: temporary.clone(),
            }));
            temporaries.push(temporary);
        }
        if !outward.is_empty() {
            if !plan.pauses {
                self.switch_to_dockers_ingress(&outward).await?;
            }
            self.move_containers(&outward, Phase::Connect).await?;
            self.move_services(&outward, there, patience).await?;
            self.leave_old_networks(&outward).await?;
        }
        for (one, from) in plan.moves.iter().zip(temporaries) {
            let to = network::create(client, &one.wanted).await?;
            homeward.push(Hop {
                name: to.name.clone(),
                from,
                to,
            });
        }
        let must_release = goes_back && !self.do_agents_work;
        let removed = Vec::from_iter(plan.moves.iter().map(|one| one.old_id.clone()));
        let mut released = Ok(());
        if must_release {
            released = self
                .release_ports(&removed, self.survey.found.iter().map(|(node, _)| node))
                .await;
        }
        self.connect_containers(&homeward).await;
        self.move_services(&homeward, back, patience).await?;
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
        self.leave(&homeward).await.map(|()| released)
    }

    /// Starts the services that a failed migration has left down. Returns where they run, and how to go on.
    async fn recover(&self, cause: &anyhow::Error) -> Result<String> {
        let (client, mut hops, mut is_usable) = (self.nodes.client, Vec::new(), true);
        for one in &self.plan.moves {
            let Some(from) = network::find(client, &temporary_name(one.name())).await? else {
                continue;
            };
            let to = network::find(client, one.name()).await?.unwrap_or_default();
            is_usable &= to.driver == DOCKERS_DRIVER || self.do_agents_work && to.id == one.old_id;
            hops.push(Hop {
                name: one.name().to_owned(),
                from,
                to,
            });
        }
        if hops.is_empty() {
            return Ok(
                "no service is on a temporary network, and the same command resumes it".to_owned(),
            );
        }
        if self.services_down(&hops).await?.is_empty() {
            return Ok("its services run, and the same command resumes it".to_owned());
        }
        eprintln!("starting the services again, because the migration has failed: {cause:#}");
        let outcome = if is_usable {
            self.connect_containers(&hops).await;
            self.move_services(&hops, Stage::all(true)[1], Patience::SkipAny)
                .await?;
            warn(self.leave(&hops).await);
            format!("the services run with the driver {}", hops[0].to.driver)
        } else {
            for hop in &mut hops {
                std::mem::swap(&mut hop.from, &mut hop.to);
            }
            self.connect_containers(&hops).await;
            let stages = [Stage::Prepare, Stage::Stop, Stage::Start];
            self.move_services(&hops, &stages, Patience::SkipAny)
                .await?;
            warn(self.move_containers(&hops, Phase::Disconnect).await);
            warn(
                self.release_ports(&[], self.nodes.reachable(&self.plan.nodes))
                    .await,
            );
            "the services run on a temporary network of Docker's driver: repeat the command, with \
             either driver in --to, before you deploy them again"
                .to_owned()
        };
        Ok(match &*self.services_down(&hops).await? {
            "" => outcome,
            down => format!("except for {down}, {outcome}"),
        })
    }

    async fn unpark_services(&self) -> Result<()> {
        let client = self.nodes.client;
        let (nodes, mut services) = (client.nodes().await?, client.services(&[]).await?);
        services.retain(|service| {
            self.plan
                .services
                .iter()
                .any(|own| own.service.id == service.id)
        });
        for service in Workload::read(client, services, &nodes).await? {
            if let Step::Update(update) = unpark(&service, &nodes)? {
                update.apply(client).await?;
            }
        }
        Ok(())
    }

    async fn services_down(&self, hops: &[Hop]) -> Result<String> {
        let (client, leg) = (self.nodes.client, self.leg(hops));
        let all = service::on_networks(client, &leg.networks(), &client.nodes().await?).await?;
        Ok(names(all.iter().filter(|service| service.is_down())))
    }

    fn leg<'h>(&self, hops: &'h [Hop]) -> Leg<'h> {
        Leg {
            hops,
            has_traefik: self.plan.services.iter().any(Workload::is_traefik)
                || self
                    .survey
                    .containers()
                    .any(|(_, plain)| is_traefiks_image(&plain.image)),
            may_repeat: self.plan.migration.consent.accepts(RiskKind::RepeatedTasks),
        }
    }

    async fn move_services(
        &self,
        hops: &[Hop],
        stages: &[Stage],
        patience: Patience,
    ) -> Result<()> {
        for stage in stages {
            if *stage == Stage::Finish {
                self.pass_gates(hops).await?;
            }
            let rollout = Rollout::new(self.leg(hops), *stage, patience);
            rollout.run(self.nodes, self.survey).await?;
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
    let outcomes = nodes.run(work, on, limit).await?.into_iter();
    let failures = Vec::from_iter(
        outcomes.filter_map(|(node, result)| Some(format!("{}: {:#}", node.name, result.err()?))),
    );
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

fn warn(result: Result<()>) {
    if let Err(error) = result {
        eprintln!("warning: {error:#}");
    }
}
