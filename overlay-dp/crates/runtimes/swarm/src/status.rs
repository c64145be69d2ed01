//! `swarm status`: asks all agents through this manager's, and sends a job to each node that is not reached that way.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use overlay_api::Instance;
use overlay_api::admin::{HostInfo, VerifyRequest};
use overlay_api::all_hosts::HostFindings;
use overlay_api::client::get;
use overlay_api::findings::{Code, Finding};
use overlay_api::swarm::{AgentState, NodeStatus, SwarmNetwork, SwarmStatus};
use overlay_docker::installation::service;
use overlay_docker_api::{Client, Node, SWARM_DRIVER};
use tokio::time::{Instant, sleep, timeout};

use crate::connect;
use crate::dispatch::checks::job_name;
use crate::dispatch::nodes::Nodes;
use crate::migrate::migrating_network;
use crate::work::{VERIFY_TIMEOUT, Work};

/// How long a node may take for the job.
const JOB_TIMEOUT: Duration = Duration::from_secs(VERIFY_TIMEOUT.as_secs() + 15);
/// The pause between two looks while it waits.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Describes the swarm. Looks again until all nodes work, or `limit` has passed.
///
/// # Errors
/// Fails if Swarm doesn't answer.
pub async fn status(socket: &Path, instance: &Instance, limit: Duration) -> Result<SwarmStatus> {
    match wait_for_nodes(socket, instance, limit).await {
        Ok(status) => Ok(status),
        Err(error) => Err(match missing_managers(socket, instance).await {
            Some(missing) => anyhow!(
                "Swarm has no leader, and {missing}: start enough managers for a majority, or if \
                 they are gone, see 'docker swarm init --force-new-cluster'"
            ),
            None => error,
        }),
    }
}

/// Names the missing managers, if this one has no leader. Swarm can't list its nodes then, but our agent can.
async fn missing_managers(socket: &Path, instance: &Instance) -> Option<String> {
    let info = Client::new(socket.to_owned()).swarm().await.ok()?;
    if !info.lacks_leader() {
        return None;
    }
    let hosts = timeout(JOB_TIMEOUT, get::<Vec<HostInfo>>(instance, "/v1/hosts"));
    let hosts = hosts.await.ok().and_then(Result::ok).unwrap_or_default();
    let missing = hosts
        .iter()
        .filter(|host| host.manager && host.state != "alive");
    let missing = Vec::from_iter(missing.map(|host| format!("{} ({})", host.name, host.vtep)));
    Some(if missing.is_empty() {
        let others = info.other_managers().join(", ");
        format!("too few of the other managers answer on TCP ({others})")
    } else {
        format!("these managers don't answer: {}", missing.join(", "))
    })
}

async fn wait_for_nodes(
    socket: &Path,
    instance: &Instance,
    limit: Duration,
) -> Result<SwarmStatus> {
    let (client, started, mut reported) = (connect(socket).await?, Instant::now(), String::new());
    loop {
        let status = read(&client, instance).await;
        let pending = match &status {
            Ok(status) => status.failing_nodes().join(", "),
            Err(error) => format!("Swarm ({error:#})"),
        };
        if pending.is_empty() || started.elapsed() >= limit {
            return status;
        }
        if pending != reported {
            eprintln!("waiting for {pending}");
            reported = pending;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn read(client: &Client, instance: &Instance) -> Result<SwarmStatus> {
    let access = Nodes::new(client, instance, None, job_name(client).await?).await?;
    let nodes = of_nodes(&access, &client.nodes().await?).await?;
    let (mut networks, services) = (client.swarm_networks().await?, client.services(&[]).await?);
    networks.retain(|network| !network.ingress);
    networks.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(SwarmStatus {
        nodes,
        migrations: networks.iter().filter_map(migrating_network).collect(),
        networks: Vec::from_iter(networks.into_iter().map(|network| {
            SwarmNetwork {
                subnets: network.subnets().collect(),
                services: services
                    .iter()
                    .filter(|service| service.spec.is_on(&network.id))
                    .count(),
                name: network.name,
                driver: network.driver,
            }
        })),
    })
}

/// The status of each of these nodes, in their order.
pub async fn of_nodes(access: &Nodes<'_>, nodes: &[Node]) -> Result<Vec<NodeStatus>> {
    // If this agent fails, its own row says why.
    let hosts: Vec<HostFindings> = access
        .post("/v1/cluster/verify", &VerifyRequest { repair: false })
        .await
        .unwrap_or_default();
    let host_of = |node: &Node| {
        // An agent can't name its node while its Docker hangs or is out of reach.
        let is_unnamed = |host: &HostFindings| {
            let mut codes = host.findings.iter().map(|finding| finding.code);
            host.host == node.name
                && codes.any(|code| [Code::DockerSilent, Code::DockerUnreachable].contains(&code))
        };
        hosts
            .iter()
            .find(|host| host.node.as_ref() == Some(&node.id) || is_unnamed(host))
    };
    let others = nodes.iter().filter(|node| host_of(node).is_none());
    let mut by_job = access
        .run(&Work::Verify, others, JOB_TIMEOUT)
        .await?
        .into_iter();
    let (pending, mut all) = (service::pending_tasks(access.client).await?, Vec::new());
    for node in nodes {
        if let Some(host) = host_of(node) {
            all.push(describe(node, Ok(host.clone()), None));
            continue;
        }
        let (_, result) = by_job.next().context("a node's result is missing")?;
        let verified = result.and_then(|findings| {
            let findings =
                findings.context("Swarm can't fetch our job's log: restart Docker on that node")?;
            Ok(serde_json::from_value(findings.response)?)
        });
        let unreached = hosts
            .iter()
            .find(|host| host.host == node.name && host.unchecked.is_some());
        let mut status = describe(node, verified, unreached);
        if let Some(tasks) = pending
            .get(&node.id)
            .filter(|_| status.agent == AgentState::NoAnswer && node.takes_our_tasks())
        {
            status
                .findings
                .extend(service::last_failure(access.client, node, tasks).await);
            status.findings.dedup();
        }
        all.push(status);
    }
    Ok(all)
}

/// `unreached` is the node's host if this manager's agent has failed to ask it.
fn describe(
    node: &Node,
    verified: Result<HostFindings>,
    unreached: Option<&HostFindings>,
) -> NodeStatus {
    // Swarm only learns the system of a node that has just joined when it is ready.
    let needs_agent = (node.is_linux || node.is_unknown)
        && (node.is_manager || node.is_active && !node.is_unmanaged);
    let (mut findings, mut version) = (Vec::new(), unreached.and_then(|host| host.version.clone()));
    let (mut warnings, mut agent_findings) = (Vec::new(), Vec::new());
    let agent = match verified {
        Ok(host) => {
            if !node.is_ready {
                findings.push(
                    "its agent runs, but Swarm lists it as down: check its Docker, TCP port 2377, \
                     and the path's MTU in 'overlay-dp doctor'"
                        .to_owned(),
                );
            } else if !node.has_driver {
                findings.push(format!("Swarm does not list the driver {SWARM_DRIVER} there, which takes up to 20 seconds after an agent's first start"));
            }
            version = host.version;
            let reason = unreached.and_then(|host| host.unchecked.as_ref());
            findings.extend(reason.map(|reason| {
                format!("its agent runs, but this manager's can't ask it ({reason})")
            }));
            findings.extend(host.findings.iter().map(Finding::line));
            warnings.extend(host.warnings.iter().map(Finding::line));
            agent_findings = [host.findings, host.warnings].concat();
            AgentState::Running
        }
        Err(_) if !needs_agent && (unreached.is_none() || !node.is_ready || !node.is_active) => {
            AgentState::LeftOut
        }
        Err(_) if !node.is_ready => {
            findings.push(
                "Swarm lists it as down: start it, drain it, or run 'docker node rm'".to_owned(),
            );
            AgentState::NoAnswer
        }
        Err(error) => {
            findings.extend(
                unreached
                    .filter(|_| node.is_unmanaged)
                    .and_then(|host| host.unchecked.clone())
                    .or(Some(format!("{error:#}"))),
            );
            AgentState::NoAnswer
        }
    };
    NodeStatus {
        id: node.id.clone(),
        name: if node.name.is_empty() {
            &node.id
        } else {
            &node.name
        }
        .clone(),
        manager: node.is_manager,
        state: if !node.is_ready {
            "down"
        } else if node.is_active {
            "active"
        } else {
            "inactive"
        },
        agent,
        version,
        findings,
        warnings,
        agent_findings,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_an_answer_only_works_if_it_needs_no_agent() {
        let worker = || Node {
            is_linux: true,
            is_ready: true,
            is_active: true,
            has_driver: true,
            ..Node::default()
        };
        for (node, answers, works) in [
            (worker(), true, true),
            (worker(), false, false),
            (
                Node {
                    has_driver: false,
                    ..worker()
                },
                true,
                false,
            ),
            (
                Node {
                    is_ready: false,
                    ..worker()
                },
                true,
                false,
            ),
            (
                Node {
                    is_ready: false,
                    ..worker()
                },
                false,
                false,
            ),
            (
                Node {
                    is_active: false,
                    ..worker()
                },
                false,
                true,
            ),
            (
                Node {
                    is_active: false,
                    is_manager: true,
                    ..worker()
                },
                false,
                false,
            ),
            (
                Node {
                    is_unmanaged: true,
                    ..worker()
                },
                false,
                true,
            ),
            (
                Node {
                    is_linux: false,
                    ..worker()
                },
                false,
                true,
            ),
        ] {
            let status = describe(
                &node,
                answers
                    .then(HostFindings::default)
                    .ok_or(anyhow!("no agent")),
                None,
            );
            assert_eq!(status.findings.is_empty(), works, "{status:?}");
        }
    }
}
