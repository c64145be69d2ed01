//! Takes a step on nodes, by whichever route reaches each of them.

pub mod checks;
pub mod job;
pub mod nodes;
pub mod order;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_docker::installation::{NAME, Release, Settings, Underlay, service};
use overlay_docker_api::{Client, Kind, Node};

use crate::step::{Report, Request, Step, request_of};
use crate::{START_TIMEOUT, STEP, connect, image, refuse};

/// Nodes with the results of a step.
pub type Reports<'a> = Vec<(&'a Node, Report)>;

/// Runs the steps of one command.
pub struct Dispatcher<'a> {
    /// A manager's Docker.
    pub client: &'a Client,
    /// That manager's id.
    pub own: String,
    /// What all steps have in common.
    pub request: Request,
    /// The name of the jobs. It begins with [`STEP`].
    pub job: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Route {
    Direct,
    Job,
    Order,
}

/// Withdraws the steps of an interrupted command that no node has begun.
///
/// # Errors
/// Fails if Swarm doesn't answer.
pub async fn cancel(socket: &Path) -> Result<()> {
    let client = connect(socket).await?;
    // The filter also matches the beginning of a name.
    for job in client.services(&[("name", STEP), ("label", NAME)]).await? {
        client.remove(Kind::Service, &job.id).await?;
    }
    order::remove_all(&client, &format!("{NAME}=order")).await
}

/// Separates the nodes' reports from their errors.
pub fn split<T>(results: Vec<(&Node, Result<T>)>) -> (Vec<(&Node, T)>, Vec<String>) {
    let (mut reports, mut failures) = (Vec::new(), Vec::new());
    for (node, result) in results {
        match result {
            Ok(report) => reports.push((node, report)),
            Err(error) => failures.push(format!("{}: {error:#}", node.name)),
        }
    }
    (reports, failures)
}

impl<'a> Dispatcher<'a> {
    /// Prepares steps that run the image of `release`.
    pub async fn new(client: &'a Client, release: Release, underlay: Underlay) -> Result<Self> {
        let info = client.swarm().await?;
        let swarm = info.cluster.context("the swarm has no leader")?.id;
        let service = service::read(client).await?.map(|service| service.id);
        let request = Request {
            step: Step::Check,
            loaded: image::loaded_reference(client, &release.image).await?,
            release,
            underlay,
            swarm,
            service,
            reply_to: None,
        };
        Ok(Dispatcher {
            client,
            own: info.node_id,
            job: STEP.to_owned(),
            request,
        })
    }

    /// Prepares steps for a swarm whose agents may be broken. They run the `given` image, or else the installed one.
    /// Returns `None` if there is no image.
    pub async fn of_installation(
        client: &'a Client,
        given: Option<String>,
    ) -> Result<Option<Self>> {
        // The service has the same, and damaged settings must not block the way out.
        let settings = Settings::read(client).await.unwrap_or_default();
        let service = service::read(client).await?;
        let in_service = service.as_ref().and_then(request_of);
        let installed = settings
            .installed
            .or_else(|| Some(in_service.clone()?.release));
        let current = service::image(service.as_ref(), installed.as_ref()).map(str::to_owned);
        let Some(image) = given.or(current) else {
            return Ok(None);
        };
        let options = installed.map(|release| release.options).unwrap_or_default();
        let mut dispatcher =
            Self::new(client, Release { image, options }, settings.underlay).await?;
        let request = &mut dispatcher.request;
        // By now, the name may belong to an image that only this node has.
        if let Some(installed) =
            in_service.filter(|other| other.release.image == request.release.image)
        {
            request.loaded = installed.loaded.or(request.loaded.take());
        }
        Ok(Some(dispatcher))
    }

    /// Takes a step on these nodes at the same time. Returns the reports of those that it has reached, in the same order.
    pub async fn run<'n>(
        &self,
        step: Step,
        nodes: impl IntoIterator<Item = &'n Node>,
    ) -> Result<Reports<'n>> {
        let (reports, failures) = split(self.try_run(step, nodes, START_TIMEOUT).await?);
        refuse(&failures).map(|()| reports)
    }

    /// Same as [`Dispatcher::run`], but returns each node's error, and gives other nodes no more time than `limit`.
    pub async fn try_run<'n>(
        &self,
        step: Step,
        nodes: impl IntoIterator<Item = &'n Node>,
        limit: Duration,
    ) -> Result<Vec<(&'n Node, Result<Report>)>> {
        let client = self.client;
        let request = &Request {
            step,
            ..self.request.clone()
        };
        let nodes = Vec::from_iter(nodes);
        let by = |route| {
            nodes
                .iter()
                .copied()
                .filter(move |node| self.route(node) == Some(route))
        };
        let with_job = Vec::from_iter(by(Route::Job));
        let (direct, jobs, orders) = tokio::join!(
            join_all(by(Route::Direct).map(|_| request.pull_and_run(client))),
            job::run(client, &self.job, request, &with_job, limit),
            join_all(
                by(Route::Order).map(|node| order::run(client, &self.job, request, node, limit))
            ),
        );
        let orders = by(Route::Order)
            .zip(orders)
            .filter_map(|(node, result)| Some((node, result.transpose()?)));
        let results = by(Route::Direct)
            .zip(direct)
            .chain(by(Route::Job).zip(jobs?))
            .chain(orders);
        let mut results = BTreeMap::from_iter(results.map(|(node, result)| (&node.id, result)));
        Ok(nodes
            .iter()
            .filter_map(|node| Some((*node, results.remove(&node.id)?)))
            .collect())
    }

    /// Takes a step on a node that an earlier one has reached.
    pub async fn run_on(&self, step: Step, node: &Node) -> Result<Report> {
        let reached = self.run(step, [node]).await?.pop();
        let (_, report) = reached.with_context(|| {
            format!(
                "{}: its agent no longer answers: run this command there",
                node.name
            )
        })?;
        Ok(report)
    }

    /// Whether a step may reach this node.
    pub fn has_route(&self, node: &Node) -> bool {
        self.route(node).is_some()
    }

    fn route(&self, node: &Node) -> Option<Route> {
        if !node.is_linux || node.is_unmanaged {
            None
        } else if node.id == self.own {
            Some(Route::Direct)
        } else if node.takes_our_tasks() {
            Some(Route::Job)
        } else {
            (node.is_manager && node.is_ready && node.has_driver).then_some(Route::Order)
        }
    }
}
