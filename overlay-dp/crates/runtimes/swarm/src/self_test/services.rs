//! Creates the test's networks and services, and waits for their tasks.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::join_all;
use ipnetwork::IpNetwork;
use overlay_docker_api::{
    Client, Ipam, Labels, Network, Node, Scale, ServiceSpec, ServiceTask, TaskState,
};
use serde::de::DeserializeOwned;

use crate::dispatch::job;
use crate::migrate::network;
use crate::step::Call;
use crate::test_objects::LABEL;
use crate::traffic::{NODE_VARIABLE, Role};
use crate::{names, none_left, task, wait};

/// How long a task may take to start, or to start and make its checks.
const TASK_TIMEOUT: Duration = Duration::from_secs(120);
/// The user `nobody`.
const USER: &str = "65534:65534";

/// Creates the objects of one run.
pub struct Deployer<'a> {
    /// This manager's Docker.
    pub client: &'a Client,
    /// The run's id.
    pub run: &'a str,
    /// Our image.
    pub image: &'a str,
}

impl Deployer<'_> {
    /// The full name of one of the objects.
    pub fn name(&self, part: &str) -> String {
        format!("{LABEL}-{}-{part}", self.run)
    }

    /// Creates a network with these options.
    pub async fn network(
        &self,
        part: &str,
        driver: &str,
        subnet: IpNetwork,
        options: Labels,
    ) -> Result<Network> {
        let request = Network {
            name: self.name(part),
            driver: driver.to_owned(),
            ipam: Ipam {
                config: vec![subnet.into()],
                ..Ipam::default()
            },
            labels: self.labels(),
            options,
            ..Network::default()
        };
        network::create(self.client, &request).await
    }

    /// A service with one unprivileged task on each of the nodes. It is no job, whose containers Docker 20.10 would keep.
    pub async fn spec(
        &self,
        part: &str,
        role: Role,
        networks: &[&str],
        nodes: &[&Node],
    ) -> Result<ServiceSpec> {
        let mut spec = ServiceSpec {
            name: self.name(part),
            labels: self.labels(),
            ..ServiceSpec::default()
        };
        spec.mode.global = Some(Scale::default());
        spec.endpoint_spec.get_or_insert_default().mode = "dnsrr".to_owned();
        let template = &mut spec.task_template;
        template.networks = networks.iter().copied().map(Into::into).collect();
        template.log_driver = Some("json-file".into());
        template.placement.get_or_insert_default().constraints =
            task::constraints_for(self.client, nodes).await?;
        template.restart_policy.get_or_insert_default().condition = "none".to_owned();
        let container = &mut template.container_spec;
        container.image = self.image.to_owned();
        container.args = Call::Test(role).arguments().into();
        container.env = vec![NODE_VARIABLE.to_owned() + "={{.Node.ID}}"];
        container.user = USER.to_owned();
        Ok(spec)
    }

    /// Creates a service, and returns each node's task once it is in the `wanted` state, or else why it isn't.
    pub async fn start(
        &self,
        spec: &ServiceSpec,
        nodes: &[&Node],
        wanted: TaskState,
    ) -> Result<Vec<Result<ServiceTask>>> {
        let (client, started) = (self.client, Instant::now());
        let id = client.create_service(spec).await?;
        let tasks = wait(client, Duration::MAX, async || {
            let tasks = client.service_tasks(&id).await?;
            ensure!(
                client.service(&id).await?.is_some(),
                "another command has removed the test's services: run one at a time"
            );
            let is_done = |node: &Node| {
                tasks.iter().any(|task| {
                    task.node_id == node.id && (task.status.state >= wanted || task.is_stopping())
                })
            };
            let left = names(
                nodes
                    .iter()
                    .copied()
                    .filter(|node| !is_done(node) && started.elapsed() < TASK_TIMEOUT),
            );
            Ok(none_left(&format!("{} on", spec.name), &left).map(|()| tasks))
        })
        .await?;
        let outcomes = nodes.iter().map(async |node| {
            match tasks.iter().find(|task| task.node_id == node.id) {
                Some(task) if task.status.state == wanted => Ok(task.clone()),
                Some(task) if task.has_failed() || !task.status.err.is_empty() => {
                    Err(anyhow!(job::failure(client, node, task).await))
                }
                Some(task) => Err(anyhow!(
                    "its task stays in the state {:?}: see 'overlay-dp swarm status'",
                    task.status.state
                )),
                None => Err(anyhow!(
                    "Swarm gives it no task: see 'overlay-dp swarm status'"
                )),
            }
        });
        Ok(join_all(outcomes).await)
    }

    /// Runs a service's tasks to their end, and returns what each has printed.
    pub async fn run<T: DeserializeOwned>(
        &self,
        part: &str,
        role: Role,
        networks: &[&str],
        nodes: &[&Node],
    ) -> Result<Vec<Result<T>>> {
        let spec = self.spec(part, role, networks, nodes).await?;
        let tasks = self.start(&spec, nodes, TaskState::Complete).await?;
        let outputs = tasks.into_iter().map(async |task| {
            let log = self.client.task_log(&task?.id).await;
            serde_json::from_str(&log.stdout).ok().context(
                "Swarm can't fetch its task's log with the results: restart Docker on that node",
            )
        });
        Ok(join_all(outputs).await)
    }

    fn labels(&self) -> Labels {
        [(LABEL.to_owned(), self.run.to_owned())].into()
    }
}

/// A task's address in a network.
pub fn address(task: &ServiceTask, network: &Network) -> Result<IpAddr> {
    let attachment = task
        .networks_attachments
        .iter()
        .find(|attachment| attachment.network.id == network.id);
    let text = attachment
        .and_then(|attachment| attachment.addresses.first())
        .context("a task has no address")?;
    Ok(text.parse::<IpNetwork>()?.ip())
}
