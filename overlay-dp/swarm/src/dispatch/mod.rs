//! Takes a step on nodes, by whichever route reaches each of them.

pub mod job;
pub mod order;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_docker::client::{Client, Node, text};
use overlay_docker::installation::{Release, Underlay, service};

use crate::step::{Report, Request, STEP, Step};
use crate::{connect, image, refuse, task};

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
    task::remove_service(&client, STEP).await?;
    order::remove_all(&client).await
}

impl<'a> Dispatcher<'a> {
    /// Prepares steps that run the image of `release`.
    pub async fn new(client: &'a Client, release: Release, underlay: Underlay) -> Result<Self> {
        let info = client.swarm().await?;
        let swarm = info.cluster.context("the swarm has no leader")?.id;
        let service = service::read(client)
            .await?
            .map(|service| text(&service["ID"]).to_owned());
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
            request,
        })
    }

    /// Takes a step on these nodes at the same time. Returns the reports of those that it has reached, in the same order.
    pub async fn run<'n>(
        &self,
        step: Step,
        nodes: impl IntoIterator<Item = &'n Node>,
    ) -> Result<Reports<'n>> {
        let (client, request) = (
            self.client,
            &Request {
                step,
                ..self.request.clone()
            },
        );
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
            job::run(client, request, &with_job),
            join_all(by(Route::Order).map(|node| order::run(client, request, node))),
        );
        let orders = by(Route::Order)
            .zip(orders)
            .filter_map(|(node, result)| Some((node, result.transpose()?)));
        let results = by(Route::Direct)
            .zip(direct)
            .chain(by(Route::Job).zip(jobs?))
            .chain(orders);
        let mut results = BTreeMap::from_iter(results.map(|(node, result)| (&node.id, result)));
        let (mut reports, mut failures) = (Vec::new(), Vec::new());
        for node in &nodes {
            match results.remove(&node.id) {
                Some(Ok(report)) => reports.push((*node, report)),
                Some(Err(error)) => failures.push(format!("{}: {error:#}", node.name)),
                None => {}
            }
        }
        refuse(&failures).map(|()| reports)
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
