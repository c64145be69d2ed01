//! Takes the finished services through their [gates](Gate).
//!
//! Swarm allocates no network whose subnet overlaps another's, and schedules no task of such a network. So a gate is a
//! tiny network that is created before the final one. Removing it opens the gate, and changes no node.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_docker::replacement::{Gate, Workload};
use overlay_docker_api::{Network, Node, ServiceTask};

use super::{Execution, run_everywhere, warn};
use crate::migrate::network::{self, gate_name};
use crate::migrate::service::{self, names};
use crate::migrate::stage::{Hop, Stage};
use crate::work::Work;
use crate::work::stand_ins::StandIns;
use crate::{REACTION_TIMEOUT, none_left, wait};

/// How long Swarm may take to create the tasks of an update.
const CREATION_TIMEOUT: Duration = Duration::from_secs(15);

impl Execution<'_> {
    /// Creates the final networks, behind gates if they have finished services, and gives these services' tasks their
    /// stand-ins. A service for which that fails stays stopped, and doesn't hold up the migration. Returns the hops from
    /// the temporary networks to the final ones.
    pub(super) async fn pass_gates(&self, temporaries: &[Network]) -> Result<Vec<Hop>> {
        let (client, nodes) = (self.nodes.client, self.nodes.client.nodes().await?);
        let mut services =
            service::on_networks(client, &Vec::from_iter(temporaries), &nodes).await?;
        services.retain(|service| self.has_gate(service, &nodes));
        for (one, temporary) in self.plan.moves.iter().zip(temporaries) {
            if services
                .iter()
                .any(|service| service.spec().is_on(&temporary.id))
                && network::find(client, one.name()).await?.is_none()
                && let Some(request) = network::gate_request(&one.wanted, temporary)
            {
                // An interrupted command may have left the gate without the final network.
                network::create(client, &request).await?;
                network::request_if_missing(client, &one.wanted).await?;
            }
        }
        let mut hops = Vec::new();
        for (one, from) in self.plan.moves.iter().zip(temporaries) {
            let to = match network::find(client, one.name()).await? {
                Some(to) if !to.is_allocated() && self.find_gate(one.name()).await?.is_some() => to,
                // This fails if a deployment has taken the name. An open gate couldn't be passed again after that.
                _ => network::create(client, &one.wanted).await?,
            };
            hops.push(Hop::new(one.name(), from.clone(), to));
        }
        let closed = Vec::from_iter(hops.iter().filter(|hop| !hop.to.is_allocated()).cloned());
        if !closed.is_empty() {
            let leg = self.leg(&closed);
            let mut services = service::on_networks(client, &leg.networks(), &nodes).await?;
            services.retain(|service| self.has_gate(service, &nodes));
            eprintln!("marking the new tasks of {} as finished", names(&services));
            for service in &services {
                if let Err(error) = self.pass_gate(service.name(), &closed, temporaries).await {
                    eprintln!(
                        "warning: can't mark the tasks of {} as finished: {error:#}",
                        service.name()
                    );
                    self.withdraw(service.name()).await?;
                }
            }
        }
        self.open_gates(&[]).await?;
        for (one, hop) in self.plan.moves.iter().zip(&mut hops) {
            if !hop.to.is_allocated() {
                hop.to = network::create(client, &one.wanted).await?;
            }
        }
        Ok(hops)
    }

    /// Removes the gates. Those of the `interrupted` services that are behind one may lack their stand-ins, so their
    /// tasks are withdrawn first, and don't run again.
    pub(super) async fn open_gates(&self, interrupted: &[Workload]) -> Result<()> {
        let mut behind = interrupted.iter().filter(|one| one.is_passing_gate());
        for one in &self.plan.moves {
            if let Some(gate) = self.find_gate(one.name()).await? {
                for service in &mut behind {
                    self.withdraw(service.name()).await?;
                }
                network::remove(self.nodes.client, &gate).await?;
            }
        }
        Ok(())
    }

    /// Waits until Docker has taken the stand-ins for the tasks' containers, and then removes them.
    pub(super) async fn remove_stand_ins(&self, hops: &[Hop]) -> Result<()> {
        let (client, leg) = (self.nodes.client, self.leg(hops));
        let (nodes, mut services) = (client.nodes().await?, Vec::new());
        let ended = wait(client, REACTION_TIMEOUT, async || {
            services = service::on_networks(client, &leg.networks(), &nodes).await?;
            services.retain(|service| self.has_gate(service, &nodes));
            let left = services.iter().filter(|service| service.is_passing_gate());
            Ok(none_left("the end of the tasks of", &names(left)))
        });
        warn(ended.await);
        let mut stand_ins = StandIns::default();
        for service in &services {
            let ended = service.history.iter().filter(|task| task.has_ended());
            for task in ended.filter(|task| service.is_latest(task)) {
                let names = stand_ins.names.entry(task.node_id.clone()).or_default();
                names.push(container_name(service.name(), task));
            }
        }
        let used = self
            .nodes
            .reachable(&nodes)
            .filter(|node| stand_ins.names.contains_key(&node.id));
        let work = Work::RemoveStandIns(stand_ins.clone());
        if !stand_ins.names.is_empty() {
            warn(run_everywhere(self.nodes, &work, used, REACTION_TIMEOUT).await);
        }
        Ok(())
    }

    /// Returns the gate of the migrated network with this name, if it has one.
    async fn find_gate(&self, name: &str) -> Result<Option<Network>> {
        network::find(self.nodes.client, &gate_name(name)).await
    }

    fn has_gate(&self, service: &Workload, nodes: &[Node]) -> bool {
        service.can_stay_finished(self.nodes.has_image())
            && Gate::of(service).is_some_and(|gate| !gate.candidates(nodes).is_empty())
    }

    async fn pass_gate(&self, name: &str, hops: &[Hop], temporaries: &[Network]) -> Result<()> {
        let (client, mut entered) = (self.nodes.client, None);
        let stand_ins = wait(client, CREATION_TIMEOUT, async || {
            let (service, nodes) = Workload::read_one(client, name).await?;
            let gate = Gate::of(&service).context("it was deployed or run again")?;
            let (candidates, tasks) = (gate.candidates(&nodes), service.current_tasks());
            let tasks = Vec::from_iter(tasks.filter(|task| service.is_latest(task)));
            let Some(replicas_node) = &entered else {
                let node = self
                    .nodes
                    .reachable(candidates)
                    .next()
                    .context("no node can take its tasks")?;
                let update = gate.enter(node, |spec| {
                    self.leg(hops).change_networks(Stage::Start, spec)
                })?;
                let is_behind = temporaries
                    .iter()
                    .any(|network| update.spec().is_on(&network.id));
                ensure!(!is_behind, "another of its networks has no gate");
                entered = update.apply(client).await?.then(|| node.id.clone());
                return Ok(Err(format!("the update of {name}")));
            };
            if tasks.len() < service.spec().replicas().unwrap_or(candidates.len()) {
                return Ok(Err(format!("the tasks of {name}")));
            }
            let mut stand_ins = StandIns {
                image: self.nodes.image().unwrap_or_default().to_owned(),
                ..StandIns::default()
            };
            for task in tasks {
                let node = if task.slot == 0 {
                    &task.node_id
                } else {
                    replicas_node
                };
                let names = stand_ins.names.entry(node.clone()).or_default();
                names.push(container_name(name, task));
            }
            Ok(Ok(stand_ins))
        });
        let (stand_ins, nodes) = (stand_ins.await?, client.nodes().await?);
        let used = nodes
            .iter()
            .filter(|node| stand_ins.names.contains_key(&node.id));
        let work = Work::CreateStandIns(stand_ins.clone());
        run_everywhere(self.nodes, &work, used, REACTION_TIMEOUT).await
    }

    /// Replaces the tasks behind a gate with placeholders.
    async fn withdraw(&self, name: &str) -> Result<()> {
        wait(self.nodes.client, REACTION_TIMEOUT, async || {
            let (service, _) = Workload::read_one(self.nodes.client, name).await?;
            let Some(update) = Gate::of(&service)
                .map(Gate::withdraw)
                .transpose()?
                .flatten()
            else {
                return Ok(Ok(()));
            };
            if update.spec().task_template != service.spec().task_template {
                update.apply(self.nodes.client).await?;
            }
            Ok(Err(format!("Swarm to withdraw the tasks of {name}")))
        })
        .await
    }
}

/// The name under which Docker looks for a task's container.
fn container_name(service: &str, task: &ServiceTask) -> String {
    match task.slot {
        0 => format!("{service}.{}.{}", task.node_id, task.id),
        slot => format!("{service}.{slot}.{}", task.id),
    }
}
