//! Has the nodes move their plain containers.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use ipnetwork::IpNetwork;
use overlay_docker::DOCKERS_DRIVER;
use overlay_docker_api::{Node, ServiceTask};

use super::removal::prune_copies;
use super::{Execution, run_everywhere, warn};
use crate::dispatch::job;
use crate::dispatch::nodes::Nodes;
use crate::migrate::fixed_addresses::{Pool, kept_addresses};
use crate::migrate::network::destination;
use crate::migrate::plan::Plan;
use crate::migrate::service;
use crate::migrate::stage::Hop;
use crate::work::Work;
use crate::work::containers::{Destination, Phase};
use crate::work::leaks::Leaks;
use crate::{REACTION_TIMEOUT, START_TIMEOUT};

/// How long Swarm takes to notice that a container has left a network.
const DETACH_DELAY: Duration = Duration::from_secs(1);

impl Execution<'_> {
    /// Ends the attachments to the previous networks that no container uses.
    pub(super) async fn release_leaks(&self, hops: &[Hop]) -> Result<()> {
        let client = self.nodes.client;
        let previous = Vec::from_iter(hops.iter().map(|hop| &hop.from));
        if service::attachments(client, &previous).await?.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(DETACH_DELAY).await;
        let left = service::attachments(client, &previous).await?;
        let ids = left.iter().filter_map(|task| {
            let network = &task.networks_attachments.first()?.network;
            Some((task.plain_container()?.to_owned(), network.id.clone()))
        });
        let work = Work::Detach(Leaks {
            networks: previous
                .iter()
                .map(|network| (network.id.clone(), network.driver.clone()))
                .collect(),
            attachments: ids.collect(),
        });
        let nodes = self
            .plan
            .nodes
            .iter()
            .filter(|node| left.iter().any(|task| task.node_id == node.id));
        let released = run_everywhere(self.nodes, &work, nodes, REACTION_TIMEOUT).await;
        released.map_err(|error| {
            anyhow!("{error:#}: if the network stays in use, restart Docker there")
        })
    }

    /// A container that fails doesn't hold up the services. [`Execution::leave`] tries it again.
    pub(super) async fn connect_containers(&self, hops: &[Hop]) {
        let reserved = self.reserve_addresses(hops).await;
        let mut all = self.survey.containers();
        let have_all_joined = reserved.is_ok()
            && self.survey.missed.is_empty()
            && all.all(|(_, plain)| plain.kept_address().is_some());
        warn(reserved);
        if !have_all_joined {
            warn(self.move_containers(hops, Phase::Connect).await);
        }
    }

    /// Takes the containers through a phase.
    pub(super) async fn move_containers(&self, hops: &[Hop], phase: Phase) -> Result<()> {
        let nodes = self.nodes_with_containers(hops).await?;
        self.run_phase(hops, phase, &nodes).await
    }

    /// Connects the containers that keep their addresses. See [`crate::migrate::fixed_addresses`].
    async fn reserve_addresses(&self, hops: &[Hop]) -> Result<()> {
        let nodes = self.nodes_with_containers(hops).await?;
        let of_dockers_driver = hops
            .iter()
            .filter(|hop| hop.to.driver == DOCKERS_DRIVER && hop.to.name == hop.name);
        let pools = Vec::from_iter(of_dockers_driver.filter_map(|hop| {
            // Swarm also knows the addresses on nodes that have missed the survey.
            let known = self.plan.attachments.iter().flat_map(addresses);
            Some((
                hop,
                Pool::new(&hop.to, kept_addresses(self.survey, &hop.name).chain(known))?,
            ))
        }));
        let at_once = if pools.iter().all(|(_, pool)| pool.has_gap(nodes.len())) {
            usize::MAX
        } else {
            1
        };
        let mut result = Ok(());
        for group in nodes.chunks(at_once) {
            for (hop, pool) in &pools {
                warn(self.skip_to_gap(hop, pool, group.len()).await);
            }
            result = result.and(self.run_phase(hops, Phase::Reserve, group).await);
        }
        result
    }

    /// Has Swarm skip addresses until so many nodes can take the next ones.
    async fn skip_to_gap(&self, hop: &Hop, pool: &Pool, nodes: usize) -> Result<()> {
        for _ in 0..pool.max_skips(nodes) {
            let last =
                job::skip_address(self.nodes.client, &self.plan.job_name(), &hop.to.id).await?;
            if pool.is_free_after(last, nodes) {
                return Ok(());
            }
        }
        bail!(
            "Docker's driver may take a plain container's address in {} for a node",
            hop.name
        )
    }

    /// The nodes that are known to have containers to move.
    async fn nodes_with_containers(&self, hops: &[Hop]) -> Result<Vec<Node>> {
        let client = self.nodes.client;
        let is_final = destinations(hops)
            .iter()
            .any(|network| !network.is_temporary);
        let running =
            service::attachments(client, &Vec::from_iter(hops.iter().map(|hop| &hop.from))).await?;
        let mut nodes = client.nodes().await?;
        nodes.retain(|node| {
            running.iter().any(|task| task.node_id == node.id)
                || is_final
                    && self
                        .survey
                        .containers()
                        .any(|(other, _)| other.id == node.id)
        });
        Ok(nodes)
    }

    async fn run_phase(&self, hops: &[Hop], phase: Phase, nodes: &[Node]) -> Result<()> {
        let mut networks = destinations(hops);
        if networks.is_empty() || nodes.is_empty() {
            return Ok(());
        }
        if phase != Phase::Disconnect {
            eprintln!("moving the plain containers on {}", crate::names(nodes));
        }
        for network in &mut networks {
            network.goes_back = self.plan.migration.goes_back();
        }
        self.mark_taken_addresses(&mut networks).await?;
        let work = Work::Containers(phase, networks);
        run_everywhere(self.nodes, &work, nodes, START_TIMEOUT).await
    }

    /// Finds the addresses that Swarm has given to others while a container was away. Docker would fail to get
    /// such an address, and at the second attempt use it all the same.
    async fn mark_taken_addresses(&self, networks: &mut [Destination]) -> Result<()> {
        let client = self.nodes.client;
        let mut tasks = client.tasks(&[("desired-state", "running")]).await?;
        tasks.extend(client.attachments().await?);
        let services = client.services(&[]).await?;
        let vips = services.iter().flat_map(|service| &service.endpoint.vips);
        for (node, plain) in self.survey.containers() {
            let mut finals = networks.iter_mut().filter(|network| !network.is_temporary);
            let Some((network, ip)) = finals
                .find(|network| network.name == plain.network)
                .zip(plain.assigned)
            else {
                continue;
            };
            let others = tasks.iter().filter(|task| {
                task.is_on(&network.id)
                    && !task.has_ended()
                    && task.plain_container() != Some(&plain.id)
            });
            let vips = vips.clone().filter(|vip| vip.network_id == network.id);
            let mut used = vips
                .filter_map(|vip| Some(vip.addr.parse::<IpNetwork>().ok()?.ip()))
                .chain(others.flat_map(addresses));
            if used.any(|other| other == ip) {
                eprintln!(
                    "warning: container '{}' on {} loses its address {ip}, which Swarm has assigned again: \
                     restart it if it listens there",
                    plain.name, node.name
                );
                network.taken.push(ip);
            }
        }
        Ok(())
    }
}

/// Catches up on nodes that have missed the migration: deletes their old networks, and moves their stopped containers.
pub async fn move_late_containers(nodes: &Nodes<'_>, plan: &Plan<'_>) {
    warn(prune_copies(nodes, plan, nodes.reachable(&plan.nodes)).await);
    let attachable = plan.arrived.iter().filter(|network| network.attachable);
    let networks = attachable
        .map(|network| destination(&network.name, network))
        .collect();
    try_containers(nodes, networks, nodes.reachable(&plan.nodes)).await;
}

/// Moves the containers of nodes that may not respond. A failure is only a warning.
pub async fn try_containers(
    nodes: &Nodes<'_>,
    networks: Vec<Destination>,
    on: impl Iterator<Item = &Node>,
) {
    if !networks.is_empty() {
        let work = Work::Containers(Phase::Connect, networks);
        let result = run_everywhere(nodes, &work, on, REACTION_TIMEOUT).await;
        warn(result.context("stopped containers may not have moved or started"));
    }
}

/// The next networks that can have plain containers.
pub fn destinations(hops: &[Hop]) -> Vec<Destination> {
    let attachable = hops.iter().filter(|hop| hop.to.attachable);
    attachable
        .map(|hop| destination(&hop.name, &hop.to))
        .collect()
}

fn addresses(task: &ServiceTask) -> impl Iterator<Item = IpAddr> {
    task.addresses().map(|address| address.ip())
}
