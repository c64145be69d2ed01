//! Reports the nodes that have no working agent, and an installation that can't repair them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures_util::future::join_all;
use overlay_api::findings::{Code, Finding};
use overlay_core::model::{Host, HostId};

use super::membership::{self, Hosts, host_of};
use super::{Swarm, swarm_finding};
use crate::client::{Node, UNMANAGED};
use crate::installation::{NAME, Roster, Settings, install_command, service};

/// The number of nodes whose task's log is fetched in one round.
const MAX_LOGS: usize = 5;

/// Why a node can't run tasks on our networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    Host,
    Response,
    Driver,
}

/// What the remedies depend on.
struct Installation<'a> {
    /// The image, if `swarm install` has run.
    image: Option<&'a str>,
    has_service: bool,
    /// Without a network of ours, Swarm doesn't depend on the cluster.
    is_used: bool,
}

impl Swarm {
    /// On a manager of Swarm, updates the problems with the nodes' agents.
    pub async fn check_agents(&self) -> Result<()> {
        let (client, cluster) = (&*self.client, &self.agent.cluster);
        // The round of `membership` reports damaged settings.
        let settings = Settings::read(client).await.unwrap_or_default();
        let (nodes, service, hosts) = (
            client.nodes().await?,
            service::read(client).await?,
            membership::hosts(cluster),
        );
        let host_of_node = host_finder(&hosts.all, &settings.roster);
        let hosts_where = |holds| hosts_where(&nodes, &host_of_node, holds);
        self.agent.set_down_nodes(hosts_where(|node| node.is_down));
        *self.drained_hosts.lock() = hosts_where(is_drained_worker);
        let installation = Installation {
            image: service::image(service.as_ref(), settings.installed.as_ref()),
            has_service: service.is_some(),
            is_used: cluster.state(|state| state.networks().any(|network| network.is_swarm())),
        };
        let mut failures = BTreeMap::new();
        if installation.has_service {
            failures = self.task_failures(&nodes).await?;
        }
        let mut problems = Vec::new();
        for (node, lack) in lacking(&nodes, &hosts, &settings.roster) {
            let host = host_of_node(node);
            let finding = installation.describe(node, lack, failures.remove(&node.id));
            problems.push(Finding { host, ..finding });
        }
        problems.extend(nodes.iter().filter_map(|node| {
            let failure = failures.get(&node.id)?;
            Some(swarm_finding(
                Code::Installation,
                format!(
                    "the service '{NAME}' fails on node '{}', whose agent works: {failure}",
                    node.name
                ),
            ))
        }));
        problems.extend(
            weaker_quorum(&hosts.all, &nodes, settings.follow)
                .map(|text| swarm_finding(if_needed(installation.is_used, Code::WeakQuorum), text)),
        );
        problems.extend(installation.damage(&settings, &nodes));
        *self.agent_problems.lock() = problems;
        Ok(())
    }

    /// The errors of our service's tasks, by the node's id.
    async fn task_failures(&self, nodes: &[Node]) -> Result<BTreeMap<String, String>> {
        let (pending, mut requests) = (service::pending_tasks(&self.client).await?, Vec::new());
        for node in nodes.iter().filter(|node| node.takes_our_tasks()) {
            if let Some(tasks) = pending.get(&node.id).filter(|_| requests.len() < MAX_LOGS) {
                requests.push(async move {
                    Some((
                        node.id.clone(),
                        service::last_failure(&self.client, node, tasks).await?,
                    ))
                });
            }
        }
        Ok(join_all(requests).await.into_iter().flatten().collect())
    }
}

/// The hosts whose nodes all have a property. A machine that has joined the swarm again has two nodes.
fn hosts_where(
    nodes: &[Node],
    host_of_node: &impl Fn(&Node) -> Option<HostId>,
    holds: fn(&Node) -> bool,
) -> BTreeSet<HostId> {
    let select = |wanted| {
        let nodes = nodes.iter().filter(|node| holds(node) == wanted);
        BTreeSet::from_iter(nodes.filter_map(host_of_node))
    };
    &select(true) - &select(false)
}

/// Returns a function that finds a node's host in the roster, or else guesses it.
fn host_finder(hosts: &[Host], roster: &Roster) -> impl Fn(&Node) -> Option<HostId> {
    let by_node = BTreeMap::from_iter(roster.nodes.iter().map(|(host, node)| (node, *host)));
    move |node| {
        let known = by_node.get(&node.id).copied();
        known.or_else(|| Some(host_of(node, hosts)?.id))
    }
}

/// Such a node has no tasks and no vote, so it may be shut down.
fn is_drained_worker(node: &Node) -> bool {
    !node.is_manager && !node.is_active && !node.is_paused
}

/// The ready nodes without a working agent. Workers that don't run Linux can't have one.
fn lacking<'a>(nodes: &'a [Node], hosts: &Hosts, roster: &Roster) -> Vec<(&'a Node, Lack)> {
    let (mut responds, mut unmatched) = (BTreeMap::new(), Vec::new());
    for host in &hosts.all {
        match roster.nodes.get(&host.id) {
            Some(node) => *responds.entry(node).or_default() |= hosts.alive.contains(&host.id),
            None => unmatched.push(host.clone()),
        }
    }
    let ready = nodes
        .iter()
        .filter(|node| node.is_ready && (node.is_linux || node.is_manager));
    let lacks = ready.filter_map(|node| {
        let guessed = host_of(node, &unmatched).map(|host| hosts.alive.contains(&host.id));
        match responds.get(&node.id).copied().max(guessed) {
            None => Some((node, Lack::Host)),
            Some(_) if is_drained_worker(node) => None,
            Some(false) => Some((node, Lack::Response)),
            Some(true) => (!node.has_driver).then_some((node, Lack::Driver)),
        }
    });
    lacks.collect()
}

impl Installation<'_> {
    /// Describes what only another `swarm install` repairs.
    fn damage(&self, settings: &Settings, nodes: &[Node]) -> Option<Finding> {
        let image = self.image?;
        let has_drained_manager = nodes.iter().any(|node| node.is_manager && !node.is_active);
        let (text, is_fault) = match &settings.installed {
            _ if !self.has_service => (
                format!("Swarm's service '{NAME}' is gone, so nothing installs or repairs agents"),
                true,
            ),
            None => (
                format!(
                    "Swarm's config '{NAME}' is gone, so hosts don't follow nodes, and Swarm has \
                     no backup of the cluster"
                ),
                true,
            ),
            Some(release) if release.image != image && has_drained_manager => (
                "the image of 'docker service update' has not reached the drained managers"
                    .to_owned(),
                false,
            ),
            Some(_) => return None,
        };
        let problem = format!("{text}: run '{}'", install_command(image));
        Some(swarm_finding(
            if_needed(is_fault, Code::Installation),
            problem,
        ))
    }

    /// `failure` is the error of our service's task on the node.
    fn describe(&self, node: &Node, lack: Lack, failure: Option<String>) -> Finding {
        let Node { id, name, .. } = node;
        let role = if node.is_manager { "manager" } else { "node" };
        let state = match lack {
            Lack::Host => "has no agent",
            Lack::Response => "has an agent that does not answer",
            Lack::Driver => "does not offer the driver yet",
        };
        let effect = if node.is_manager && (lack == Lack::Host || !node.has_driver) {
            "no task would start anywhere while it is Swarm's leader"
        } else {
            "no task starts there on our networks"
        };
        let remedy = failure.unwrap_or_else(|| match (self.image, lack) {
            _ if !node.is_linux => format!("run 'docker node demote {id}'"),
            (_, Lack::Driver) => {
                "if that takes more than a minute, run 'overlay-dp status' there".to_owned()
            }
            (None, Lack::Response) => "run 'systemctl restart overlay-dp' there".to_owned(),
            (None, _) => "install overlay-dp there".to_owned(),
            _ if node.is_unmanaged => format!(
                "start its agent, or run 'docker node update --label-rm {} {id}'",
                UNMANAGED.0
            ),
            (Some(image), _) if !node.is_active && node.is_manager => format!(
                "it takes no tasks, so run '{}' on that node",
                install_command(image)
            ),
            _ if !node.is_active => {
                format!("it gets an agent after 'docker node update --availability active {id}'")
            }
            (Some(image), _) if !self.has_service => format!("run '{}'", install_command(image)),
            _ => format!(
                "if Swarm doesn't repair that within a minute, run 'docker ps -aqf name=^{NAME} | \
                 xargs -n 1 docker logs -n 3' there"
            ),
        });
        // With packages, workers may be without an agent on purpose.
        let is_expected = self.image.is_some() && !node.is_unmanaged;
        let is_needed = self.is_used && (node.is_manager || node.has_driver && node.is_active);
        // Only an idle worker can withdraw the driver.
        let meanwhile = if lack == Lack::Response && node.has_driver && node.is_active {
            format!(
                "; Swarm still assigns such tasks to it, which 'docker node update --availability \
                 pause {id}' prevents"
            )
        } else {
            String::new()
        };
        swarm_finding(
            if_needed(is_expected || is_needed, Code::NodeWithoutAgent),
            format!("{role} '{name}' {state}, so {effect}: {remedy}{meanwhile}"),
        )
    }
}

/// The code of a fault, or that of a warning if nothing depends on what is missing.
fn if_needed(is_needed: bool, fault: Code) -> Code {
    if is_needed {
        fault
    } else {
        Code::SwarmUnprepared
    }
}

fn weaker_quorum(hosts: &[Host], nodes: &[Node], follows: bool) -> Option<String> {
    let managers = [
        hosts.iter().filter(|host| host.manager).count(),
        nodes.iter().filter(|node| node.is_manager).count(),
    ];
    let [ours, swarms] = managers.map(|count| count.saturating_sub(1) / 2);
    let remedy = if follows {
        "give each of Swarm's managers a working agent"
    } else {
        "run 'overlay-dp swarm follow on', or promote more hosts"
    };
    (ours < swarms).then(|| {
        format!(
            "Swarm tolerates the loss of {swarms} of its managers, but the overlay-dp cluster only \
         {ours}, and new networks and services need a quorum in both: {remedy}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_is_one_that_reaches_the_node() {
        let installed = Installation {
            image: Some("image"),
            has_service: true,
            is_used: true,
        };
        let drained = Node {
            id: "id".to_owned(),
            is_linux: true,
            ..Node::default()
        };
        for (node, is_fault, remedy) in [
            (
                Node {
                    is_manager: true,
                    ..drained.clone()
                },
                true,
                "install --image image' on that node",
            ),
            (
                Node {
                    is_unmanaged: true,
                    ..drained.clone()
                },
                false,
                "--label-rm overlay-dp id'",
            ),
            (drained, true, "--availability active id'"),
        ] {
            let problem = installed.describe(&node, Lack::Host, None);
            assert!(
                problem.is_fault() == is_fault && problem.problem.ends_with(remedy),
                "{problem:?}"
            );
        }
    }
}
