//! Takes a step on active nodes, as a *job*: a global service whose tasks are not restarted.
//!
//! Swarm's own job mode is unsafe. A manager that loses the leadership keeps its orchestrator for jobs, which then
//! starts tasks twice, and can crash the daemon when a job is removed.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use futures_util::future::join_all;
use ipnetwork::Ipv4Network;
use overlay_docker::installation::service;
use overlay_docker_api::{Client, Kind, Node, Scale, ServiceSpec, ServiceTask, TaskState};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::node::sweep::sweep;
use crate::step::{Agent, Call, Report, Request, Step};
use crate::{STEP, names, none_left, task, wait};

/// How long Swarm may take to assign a VIP.
const VIP_TIMEOUT: Duration = Duration::from_secs(10);
/// Short, because stopped services may wait for many VIPs in a row.
const VIP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs the job with this name for at most `limit`, and returns the nodes' results in their order.
pub async fn run(
    client: &Client,
    name: &str,
    request: &Request,
    nodes: &[&Node],
    limit: Duration,
) -> Result<Vec<Result<Report>>> {
    if nodes.is_empty() {
        return Ok(Vec::new());
    }
    let constraints = task::constraints_for(client, nodes).await?;
    let call = Call::Job(request.clone());
    let spec = task::service_spec(name, request.image(), &call, constraints);
    let job = start(client, spec).await?;
    let results = match ended_tasks(client, &job, nodes, limit).await {
        // These tasks remove their own containers.
        Ok(_) if matches!(request.step, Step::Sweep) => Ok(Vec::new()),
        Ok(tasks) => Ok(join_all(
            nodes
                .iter()
                .zip(tasks)
                .map(async |(node, task)| result(client, node, &task?).await),
        )
        .await),
        Err(error) => Err(error),
    };
    client.remove(Kind::Service, &job).await?;
    results
}

/// Has these nodes delete their unused copies of the networks with these ids.
///
/// Docker deletes a copy when it removes a task of that network, so this gives each node such a task, which fails
/// for lack of an image. The copies go up to a few seconds after the return.
pub async fn drop_local_networks(
    client: &Client,
    job: &str,
    networks: &[&str],
    nodes: &[&Node],
    limit: Duration,
) -> Result<()> {
    let constraints = task::constraints_for(client, nodes).await?;
    let job = start(client, placeholder(job, networks, constraints)).await?;
    let ended = ended_tasks(client, &job, nodes, limit).await;
    client.remove(Kind::Service, &job).await?;
    ended.map(drop)
}

/// Has Swarm assign the next address of the network with this id, as a VIP. Releases that address, and returns it.
pub async fn skip_address(client: &Client, job: &str, network: &str) -> Result<Ipv4Addr> {
    let mut spec = placeholder(job, &[network], Vec::new());
    spec.mode.replicated.get_or_insert_default().replicas = Some(0);
    let id = task::replace_service(client, &spec).await?;
    let assigned = timeout(VIP_TIMEOUT, async {
        loop {
            let service = client.service(&id).await?.unwrap_or_default();
            if let Some(vip) = service.endpoint.vips.first() {
                return Ok(vip.addr.parse::<Ipv4Network>()?.ip());
            }
            sleep(VIP_POLL_INTERVAL).await;
        }
    })
    .await;
    client.remove(Kind::Service, &id).await?;
    assigned.context("Swarm assigns no address")?
}

/// Removes the service that a killed [`drop_local_networks`] or [`skip_address`] has left on a network.
pub async fn remove_placeholder(client: &Client, job: &str) -> Result<()> {
    task::remove_service(client, &placeholder(job, &[], Vec::new()).name).await
}

/// A service on these networks whose tasks can't run.
fn placeholder(job: &str, networks: &[&str], constraints: Vec<String>) -> ServiceSpec {
    let (name, no_image) = (format!("{job}-networks"), format!("sha256:{:064}", 0));
    let mut spec = task::service_spec(&name, &no_image, &Call::Health, constraints);
    spec.task_template.networks = networks.iter().copied().map(Into::into).collect();
    spec
}

/// Creates a job, and returns its id.
async fn start(client: &Client, mut spec: ServiceSpec) -> Result<String> {
    spec.mode.global = Some(Scale::default());
    let template = &mut spec.task_template;
    template.restart_policy.get_or_insert_default().condition = "none".to_owned();
    template
        .container_spec
        .labels
        .insert(STEP.to_owned(), String::new());
    task::replace_service(client, &spec).await
}

/// Runs as the job's task. Returns its exit status.
pub async fn serve(client: &Client, request: &Request) -> Result<u8> {
    if matches!(request.step, Step::Sweep) {
        return sweep(client).await.map(|()| 0);
    }
    let own = task::own_container(client).await?;
    let report = request.run(client, &own.image).await?;
    println!("{}", json!(report.details));
    Ok(report.agent as u8)
}

/// Waits for the end of the job's task on each node.
async fn ended_tasks(
    client: &Client,
    job: &str,
    nodes: &[&Node],
    limit: Duration,
) -> Result<Vec<Result<ServiceTask>>> {
    let started = Instant::now();
    wait(client, Duration::MAX, async || {
        if client.service(job).await?.is_none() {
            bail!(
                "our job was removed: check that no other 'swarm install' runs, and run the \
                 command again"
            );
        }
        let (tasks, now) = (client.service_tasks(job).await?, client.nodes().await?);
        let is_late = started.elapsed() > limit;
        let outcome = |node: &&Node| {
            if let Some(task) = tasks
                .iter()
                .find(|task| task.node_id == node.id && task.has_ended())
            {
                Some(Ok(task.clone()))
            } else if !now
                .iter()
                .any(|other| other.id == node.id && other.takes_our_tasks())
            {
                Some(Err(anyhow!(
                    "it has gone down or was drained: run the command again"
                )))
            } else {
                is_late.then(|| {
                    Err(anyhow!(
                        "our job has not finished after {} s: see Docker's log there",
                        limit.as_secs()
                    ))
                })
            }
        };
        let left = nodes.iter().copied().filter(|node| outcome(node).is_none());
        Ok(none_left("the job on", &names(left))
            .map(|()| nodes.iter().filter_map(outcome).collect()))
    })
    .await
}

async fn result(client: &Client, node: &Node, task: &ServiceTask) -> Result<Report> {
    let status = &task.status;
    // A task that has never run has the exit status 0 too.
    let exit = status
        .container_status
        .as_ref()
        .and_then(|container| container.exit_code.try_into().ok())
        .filter(|exit| *exit != 0 || status.state == TaskState::Complete);
    let Some(agent) = exit.and_then(Agent::from_exit_status) else {
        bail!(failure(client, node, task).await);
    };
    let log = client.task_log(&task.id).await;
    Ok(Report {
        agent,
        details: serde_json::from_str(&log.stdout).unwrap_or_default(),
    })
}

/// Why a task has failed.
pub async fn failure(client: &Client, node: &Node, task: &ServiceTask) -> String {
    let log = client.task_log(&task.id).await;
    service::explain(node, task, log.error()).unwrap_or_else(|| {
        "our task has failed, and Swarm can't fetch its log: restart Docker on that node, and run \
         the command again to see the cause"
            .to_owned()
    })
}
