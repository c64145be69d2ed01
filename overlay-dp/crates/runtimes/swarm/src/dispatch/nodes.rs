//! Does [`Work`] on the nodes: as [steps](crate::step) if there is an image, and otherwise only here.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use overlay_api::client::agent_runs;
use overlay_api::container::is_agents_container;
use overlay_api::{AgentVersion, Instance};
use overlay_docker::installation::NAME;
use overlay_docker_api::{Client, Node};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Dispatcher;
use crate::releases::check_agent;
use crate::step::Step;
use crate::work::{Findings, VERSION_PATH, Work};
use crate::{START_TIMEOUT, image};

/// A node's result. The findings are missing if Swarm can't fetch the log of a job that has succeeded.
pub type Outcome<'a> = (&'a Node, Result<Option<Findings>>);

/// The ways to the nodes.
pub struct Nodes<'a> {
    /// This manager's Docker.
    pub client: &'a Client,
    instance: &'a Instance,
    own: Node,
    dispatcher: Option<Dispatcher<'a>>,
}

impl<'a> Nodes<'a> {
    /// Chooses the image, unless one is `given`. `job` is the name of the jobs.
    pub async fn new(
        client: &'a Client,
        instance: &'a Instance,
        given: Option<String>,
        job: String,
    ) -> Result<Self> {
        let id = client.swarm().await?.node_id;
        let own = client.node(&id).await?;
        // The installed image may be of the previous release, and lack some of this command's steps.
        let image = given.or(image::of_this_command(client).await?);
        let mut dispatcher = Dispatcher::of_installation(client, image).await?;
        if let Some(dispatcher) = &mut dispatcher {
            dispatcher.job = job;
        }
        Ok(Self {
            client,
            instance,
            own: own.context("Swarm does not list this node")?,
            dispatcher,
        })
    }

    /// The reference with which tasks run our image, if there is one.
    pub fn image(&self) -> Option<&str> {
        Some(self.dispatcher.as_ref()?.request.image())
    }

    /// Whether work can be done on other nodes at all.
    pub fn has_image(&self) -> bool {
        self.dispatcher.is_some()
    }

    /// Why no work can be done on a node, with the remedy.
    pub fn why_unreachable(&self, node: &Node) -> Option<&'static str> {
        if node.id == self.own.id || self.has_route(node) {
            None
        } else if !node.is_ready {
            Some("it is down")
        } else if self.has_image() {
            Some("it is drained, paused or labelled as unmanaged")
        } else {
            Some("'swarm install' has not run, so add --image with an image of overlay-dp")
        }
    }

    /// Those of the nodes on which work can be done.
    pub fn reachable<'n>(
        &self,
        nodes: impl IntoIterator<Item = &'n Node>,
    ) -> impl Iterator<Item = &'n Node> {
        nodes
            .into_iter()
            .filter(|node| self.why_unreachable(node).is_none())
    }

    /// Does work on these nodes at the same time, and waits for each no longer than `limit`.
    pub async fn run<'n>(
        &self,
        work: &Work,
        nodes: impl IntoIterator<Item = &'n Node>,
        limit: Duration,
    ) -> Result<Vec<Outcome<'n>>> {
        let (nodes, mut reports) = (Vec::from_iter(nodes), Vec::new());
        if let Some(dispatcher) = &self.dispatcher {
            reports = dispatcher
                .try_run(Step::Work(work.clone()), nodes.clone(), limit)
                .await?;
        }
        let mut outcomes = Vec::new();
        for node in nodes {
            let report = reports
                .extract_if(.., |(other, _)| other.id == node.id)
                .next();
            let result = match report {
                Some((_, report)) => report.map(|report| report.details.findings),
                None if node.id == self.own.id => {
                    work.run(self.client, self.instance).await.map(Some)
                }
                None => Err(anyhow!(
                    self.why_unreachable(node)
                        .unwrap_or("it takes no tasks, and its agent does not answer")
                )),
            };
            outcomes.push((node, result));
        }
        Ok(outcomes)
    }

    /// Fails if this node's agent is too old. One that doesn't respond is left to the caller's other checks.
    pub async fn check_release(&self) -> Result<()> {
        match self.get(VERSION_PATH).await {
            Ok(AgentVersion { version }) => check_agent(&version, self.is_installed().await?),
            Err(_) => Ok(()),
        }
    }

    /// Whether this node's agent is from `swarm install`.
    async fn is_installed(&self) -> Result<bool> {
        let found = self.client.container(NAME).await?;
        Ok(found.is_some_and(|found| found.config.labels.contains_key(NAME)))
    }

    /// Reads from this node's agent.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.request(path, None).await
    }

    /// Sends a request with a body to this node's agent.
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        self.request(path, Some(serde_json::to_value(body)?)).await
    }

    async fn request<T: DeserializeOwned>(&self, path: &str, body: Option<Value>) -> Result<T> {
        let path = path.to_owned();
        let work = Work::Request { path, body };
        let findings = if is_agents_container() || agent_runs(self.instance).await {
            Some(work.run(self.client, self.instance).await?)
        } else {
            // This may be a container that has only Docker's socket.
            let outcome = self.run(&work, [&self.own], START_TIMEOUT).await?.pop();
            outcome.map(|(_, result)| result).transpose()?.flatten()
        };
        Ok(serde_json::from_value(
            findings.unwrap_or_default().response,
        )?)
    }

    fn has_route(&self, node: &Node) -> bool {
        self.dispatcher
            .iter()
            .any(|dispatcher| dispatcher.has_route(node))
    }
}
