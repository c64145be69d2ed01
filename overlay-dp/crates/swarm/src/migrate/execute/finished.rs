//! Takes the finished services through their [gates](Gate).

use std::time::Duration;

use anyhow::{Context as _, Result};
use overlay_docker::replacement::{Gate, Workload};
use overlay_docker_api::{Node, ServiceTask};

use super::{Execution, run_everywhere, warn};
use crate::migrate::service;
use crate::migrate::stage::Hop;
use crate::work::Work;
use crate::work::stand_ins::StandIns;
use crate::{REACTION_TIMEOUT, wait};

/// How long Swarm may take to assign tasks once their gate is open.
const ASSIGN_TIMEOUT: Duration = Duration::from_secs(15);

impl Execution<'_> {
    /// A service that doesn't pass its gate stays stopped, and doesn't hold up the migration.
    pub(super) async fn pass_gates(&self, hops: &[Hop]) -> Result<()> {
        let client = self.nodes.client;
        for service in
            service::on_networks(client, &self.leg(hops).networks(), &client.nodes().await?).await?
        {
            let Some(gate) = Gate::of(&service) else {
                continue;
            };
            let name = service.name();
            if service.can_stay_finished(self.nodes.has_image()) {
                eprintln!("marking the new tasks of {name} as finished");
                let mut passed = self.pass_gate(name).await;
                // Another update of the service may have stranded its tasks.
                if passed.is_err() {
                    let (latest, _) = self.read_service(name).await?;
                    gate_of(&latest)?.renew()?.apply(client).await?;
                    passed = self.pass_gate(name).await;
                }
                warn(passed.with_context(|| format!("can't mark the tasks of {name} as finished")));
            }
            self.close_gate(&gate).await?;
            warn(self.remove_stand_ins(name).await);
        }
        Ok(())
    }

    async fn pass_gate(&self, name: &str) -> Result<()> {
        let client = self.nodes.client;
        let (service, nodes) = self.read_service(name).await?;
        let gate = gate_of(&service)?;
        if let Some(value) = gate.label_value().filter(|_| !gate.is_passed(&nodes)) {
            if service.spec().replicas().is_some() {
                self.complete_replicas(name, value).await?;
            } else {
                for node in gate.candidates(&nodes) {
                    client
                        .set_node_label(&node.id, &gate.label_key(), Some(value))
                        .await?;
                }
                self.wait_for(name, ASSIGN_TIMEOUT, |gate, nodes| {
                    gate.has_all_tasks(nodes)
                })
                .await?;
            }
        }
        self.close_gate(&gate).await?;
        self.wait_for(name, REACTION_TIMEOUT, |gate, nodes| gate.is_passed(nodes))
            .await
            .map(drop)
    }

    /// The gate only opens on a node that has a stand-in for each task.
    async fn complete_replicas(&self, name: &str, value: &str) -> Result<()> {
        let client = self.nodes.client;
        let (service, nodes) = self
            .wait_for(name, ASSIGN_TIMEOUT, |gate, nodes| {
                gate.has_all_tasks(nodes)
            })
            .await?;
        let gate = gate_of(&service)?;
        let node = self
            .nodes
            .reachable(gate.candidates(&nodes))
            .next()
            .context("no node can take its tasks")?;
        let stand_ins = StandIns {
            image: self.nodes.image().unwrap_or_default().to_owned(),
            names: [(
                node.id.clone(),
                service
                    .unplaced_tasks()
                    .map(|task| container_name(name, task))
                    .collect(),
            )]
            .into(),
        };
        run_everywhere(
            self.nodes,
            &Work::CreateStandIns(stand_ins),
            [node],
            REACTION_TIMEOUT,
        )
        .await?;
        client
            .set_node_label(&node.id, &gate.label_key(), Some(value))
            .await?;
        wait(ASSIGN_TIMEOUT, async || {
            let (latest, _) = self.read_service(name).await?;
            let is_parked = latest.unplaced_tasks().next().is_none()
                && gate_of(&latest)?.park()?.apply(client).await?;
            Ok(is_parked
                .then_some(())
                .ok_or_else(|| format!("a node for the tasks of {name}")))
        })
        .await
    }

    async fn close_gate(&self, gate: &Gate<'_>) -> Result<()> {
        let (client, key) = (self.nodes.client, gate.label_key());
        for node in client
            .nodes()
            .await?
            .iter()
            .filter(|node| node.labels.contains_key(&key))
        {
            client.set_node_label(&node.id, &key, None).await?;
        }
        Ok(())
    }

    async fn remove_stand_ins(&self, name: &str) -> Result<()> {
        let ((service, nodes), mut stand_ins) =
            (self.read_service(name).await?, StandIns::default());
        for task in service
            .history
            .iter()
            .filter(|task| task.slot > 0 && task.has_ended())
        {
            stand_ins
                .names
                .entry(task.node_id.clone())
                .or_default()
                .push(container_name(name, task));
        }
        let used = self
            .nodes
            .reachable(&nodes)
            .filter(|node| stand_ins.names.contains_key(&node.id));
        run_everywhere(
            self.nodes,
            &Work::RemoveStandIns(stand_ins.clone()),
            used,
            REACTION_TIMEOUT,
        )
        .await
    }

    async fn wait_for(
        &self,
        name: &str,
        limit: Duration,
        is_met: fn(&Gate, &[Node]) -> bool,
    ) -> Result<(Workload, Vec<Node>)> {
        wait(limit, async || {
            let (service, nodes) = self.read_service(name).await?;
            let is_met = is_met(&gate_of(&service)?, &nodes);
            Ok(is_met
                .then_some((service, nodes))
                .ok_or_else(|| format!("the tasks of {name}")))
        })
        .await
    }

    async fn read_service(&self, name: &str) -> Result<(Workload, Vec<Node>)> {
        let client = self.nodes.client;
        let nodes = client.nodes().await?;
        Ok((Workload::read_one(client, name, &nodes).await?, nodes))
    }
}

fn gate_of(service: &Workload) -> Result<Gate<'_>> {
    Gate::of(service).with_context(|| format!("service '{}' was deployed again", service.name()))
}

/// The name under which Docker looks for a replica's container.
fn container_name(service: &str, task: &ServiceTask) -> String {
    format!("{service}.{}.{}", task.slot, task.id)
}
