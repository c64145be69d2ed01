//! The checks of the nodes and their plain containers, which need no agent.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use overlay_api::consent::RiskKind;
use overlay_docker::SWARM_DRIVER;
use overlay_docker_api::Node;

use super::Review;
use crate::dispatch::nodes::Nodes;
use crate::migrate::network::is_encrypted;
use crate::migrate::plan::Plan;
use crate::migrate::service;
use crate::survey::Survey;
use crate::work::Work;
use crate::work::containers::Plain;
use crate::work::tunnels::{self, Tunnel, TunnelProbe};
use crate::{REACTION_TIMEOUT, names};

/// The VXLAN port of a swarm that is older than `--data-path-port`.
const DEFAULT_DATA_PORT: u16 = 4789;

impl Review {
    pub(super) fn check_nodes(&mut self, nodes: &Nodes, plan: &Plan, survey: &Survey) {
        let has_tasks = |node: &Node| {
            let mut services = plan.services.iter();
            services.any(|service| service.nodes().contains(&*node.id))
        };
        for node in &plan.nodes {
            let name = &node.name;
            let here = plan
                .attachments
                .iter()
                .filter(|task| task.node_id == node.id);
            let containers = here.filter_map(|task| task.plain_container());
            let containers = Vec::from_iter(containers.map(|id| format!("{id:.12}"))).join(", ");
            if !containers.is_empty() && !node.is_ready {
                self.obstacles.push(format!(
                    "Swarm keeps a network for the plain containers of {name}, which is down: start \
                     that node, or run 'docker node rm --force {}'",
                    node.id
                ));
            } else if let Some(cause) = nodes
                .why_unreachable(node)
                .filter(|_| !containers.is_empty())
            {
                self.obstacles.push(format!(
                    "can't move the plain containers {containers} on {name}, because {cause}"
                ));
            }
            if !plan.migration.goes_back()
                && !node.has_driver
                && (node.is_manager || has_tasks(node) || !containers.is_empty())
            {
                self.obstacles.push(format!(
                    "{name} lacks the driver {SWARM_DRIVER}: see 'overlay-dp status'"
                ));
            }
        }
        for (node, found) in survey.found.iter().filter(|_| plan.migration.goes_back()) {
            if node.is_manager && found.is_plugin_enabled.is_none() {
                self.add_risk(RiskKind::Faults, format!("manager {} lacks our plugin: if it leads, Swarm may keep the subnets until Docker \
                     restarts there, and the services run on a temporary network until then", node.name));
            }
        }
        let is_attachable = plan.moves.iter().any(|one| one.wanted.attachable);
        for (node, cause) in &survey.missed {
            let mut text = format!("{} was not checked ({cause})", node.name);
            if is_attachable {
                text += ": if it has stopped containers on the network, repeat the command when that is solved";
            }
            // The operator has kept us off the other nodes.
            let is_broken = !node.is_ready || nodes.has_image() && node.takes_our_tasks();
            if is_broken && (plan.migration.goes_back() || has_tasks(node)) {
                self.add_risk(RiskKind::Unchecked, text);
            } else {
                self.warnings.push(text);
            }
        }
    }

    pub(super) fn check_containers(&mut self, plan: &Plan, survey: &Survey) {
        for (node, plain @ Plain { name, network, .. }) in survey.containers() {
            let container = format!("container '{name}' on {}", node.name);
            if plain.is_tied_to_id {
                let text = format!(
                    "{container} was created with the id of {network}, so Docker can't move it: \
                     create it again with the network's name"
                );
                if plain.is_running {
                    self.obstacles.push(text);
                } else {
                    self.warnings.push(text);
                }
            }
            if plain.has_fixed_mac {
                self.warnings.push(format!("{container} loses its fixed MAC address with Docker 28 or earlier: create it again afterwards"));
            }
            let subnet = plan
                .moves
                .iter()
                .find(|one| one.name() == network)
                .and_then(|one| one.subnet());
            if let Some((ip, subnet)) = plain
                .address
                .zip(subnet)
                .filter(|(ip, subnet)| !subnet.contains(*ip))
            {
                self.add_risk(
                    RiskKind::Addresses,
                    format!(
                        "{container} would lose its fixed address {ip}, which is not in {subnet}"
                    ),
                );
            }
        }
    }

    /// Finds the [leaked attachments](crate::work::leaks) that the migration can't release.
    pub(super) async fn check_leaks(
        &mut self,
        nodes: &Nodes<'_>,
        plan: &Plan<'_>,
        survey: &Survey,
    ) -> Result<()> {
        let old = Vec::from_iter(plan.departures().map(|(_, old)| old));
        for task in service::attachments(nodes.client, &old).await? {
            // A container that has started or ended during the survey is in only one of the lists.
            if plan.attachments.iter().any(|earlier| earlier.id == task.id)
                && let Some(id) = task.plain_container()
                && let Some((node, found)) = survey
                    .found
                    .iter()
                    .find(|(node, _)| node.id == task.node_id)
                && !found.containers.iter().any(|plain| {
                    plain.id == id
                        && (plain.is_running || plain.should_start && plan.migration.goes_back())
                })
            {
                self.obstacles.push(format!(
"Docker on {} holds the network for the container {id:.12}, which has failed to \
                     start: start that container, or restart Docker there", node.name));
            }
        }
        Ok(())
    }

    /// Proves the ports of Docker's driver, which nothing may have needed so far.
    pub(super) async fn check_tunnels(
        &mut self,
        nodes: &Nodes<'_>,
        plan: &Plan<'_>,
        survey: &Survey,
    ) -> Result<()> {
        let members = Vec::from_iter(
            survey
                .found
                .iter()
                .filter_map(|(node, found)| Some((node, found.address?))),
        );
        if members.len() < 2 {
            return Ok(());
        }
        let swarm = nodes
            .client
            .swarm()
            .await?
            .cluster
            .context("the swarm has no leader")?;
        let port = Some(swarm.data_path_port)
            .filter(|port| *port != 0)
            .unwrap_or(DEFAULT_DATA_PORT);
        // Docker's ingress is never encrypted.
        let mut tunnels = BTreeSet::from([Tunnel::Vxlan(port)]);
        tunnels.extend(
            plan.moves
                .iter()
                .filter(|one| is_encrypted(&one.wanted))
                .map(|_| Tunnel::Esp),
        );
        let work = Work::Probe(TunnelProbe {
            addresses: members.iter().map(|(_, address)| *address).collect(),
            tunnels: tunnels.clone(),
        });
        let probing = members.iter().map(|(node, _)| *node);
        for (node, result) in nodes
            .run(&work, probing, tunnels::TIMEOUT + REACTION_TIMEOUT)
            .await?
        {
            let unheard = match result.and_then(|found| found.context("Swarm can't fetch its logs"))
            {
                Ok(found) => found.unheard,
                Err(error) => {
                    self.add_risk(
                        RiskKind::Unchecked,
                        format!(
                            "{}: the ports of Docker's driver were not checked: {error:#}",
                            node.name
                        ),
                    );
                    continue;
                }
            };
            for tunnel in &tunnels {
                let senders = members
                    .iter()
                    .filter(|(_, address)| unheard.contains(&(*address, *tunnel)));
                let senders = names(senders.map(|(node, _)| *node));
                if !senders.is_empty() {
                    self.add_risk(RiskKind::Firewall, format!(
                        "{}: {tunnel}, which Docker's driver needs, is not reachable from {senders}: \
                         open it between the nodes",
                        node.name
                    ));
                }
            }
        }
        Ok(())
    }
}
