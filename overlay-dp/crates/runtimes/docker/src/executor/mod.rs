//! Carries out the [model](crate::model)'s work, each job in a task of its own.

mod ports;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_agent::AgentHandle;
use tokio::task::JoinSet;

use crate::client::Client;
use crate::endpoints::Endpoints;
use crate::endpoints::revive;
use crate::ipam::Ipam;
use crate::lifecycle::Lifecycle;
use crate::model::{Input, Outcome, Work};
use crate::networks::NetworkCreator;
use crate::observer::{self, Observer};
use crate::records::Store;
use crate::swarm::Swarm;
use crate::wire::short;

/// How long a Docker that may be starting has to respond.
const STARTING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a running Docker has to respond. The model decides what a slow response means.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The parts that do the work.
pub struct Executor {
    pub agent: AgentHandle,
    pub store: Arc<Store>,
    pub client: Arc<Client>,
    pub lifecycle: Arc<Lifecycle>,
    pub observer: Observer,
    pub ipam: Arc<Ipam>,
    pub endpoints: Arc<Endpoints>,
    pub creator: NetworkCreator,
    pub swarm: Swarm,
    /// See [`Options::is_required`](crate::Options::is_required).
    pub is_docker_required: bool,
}

impl Executor {
    /// Whether it is a fault that Docker is out of reach.
    pub fn needs_docker(&self) -> bool {
        self.is_docker_required
            || self
                .store
                .read(|records| !records.networks.is_empty() || records.installed_in.is_some())
    }

    /// Feeds the model, and runs its jobs. They end when the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let submit = |input| self.lifecycle.submit(input);
        let cluster = async {
            loop {
                let changed = self.agent.cluster.state_changed();
                submit(Input::Cluster(observer::cluster_view(&self.agent.cluster)));
                if let Err(error) = self.ipam.record_protection() {
                    tracing::warn!("{error:#}");
                }
                changed.await;
            }
        };
        let managers = async {
            loop {
                self.agent.cluster.manager_lost().await;
                submit(Input::ManagerLost);
            }
        };
        let jobs = async {
            let mut running = JoinSet::new();
            loop {
                let ((job, work), this) = (self.lifecycle.next_job().await, Arc::clone(&self));
                while running.try_join_next().is_some() {}
                running.spawn(async move {
                    let result = this
                        .execute(work)
                        .await
                        .map_err(|error| format!("{error:#}"));
                    if let Err(error) = &result {
                        tracing::debug!(?job, "{error}");
                    }
                    this.lifecycle.submit(Input::Done(job, result));
                });
            }
        };
        tokio::join!(
            cluster,
            managers,
            jobs,
            observer::follow_docker(&self.observer, || self.needs_docker(), submit)
        );
    }

    async fn execute(&self, work: Work) -> Result<Outcome> {
        let Executor {
            agent, observer, ..
        } = self;
        match work {
            Work::Identify(endpoint, attachment) => {
                // At its start, Docker only serves its API once it has restarted its containers.
                if !self.lifecycle.read(|model| model.is_connected())
                    && !self.client.responds(STARTING_TIMEOUT).await
                {
                    return Ok(Outcome::Unavailable);
                }
                let found = observer.identify(&endpoint, &attachment).await?;
                // The endpoint's network may be newer than what the model has seen.
                self.lifecycle
                    .submit(Input::Cluster(observer::cluster_view(&agent.cluster)));
                return Ok(Outcome::Container(found.map(Box::new)));
            }
            Work::Inspect {
                endpoint,
                container,
                is_swarm,
            } => {
                let found = observer.inspect(&endpoint, container, is_swarm).await?;
                return Ok(Outcome::Container(found.map(Box::new)));
            }
            Work::Attach(endpoint, container) => {
                return self.attach(&endpoint, container.as_deref()).await;
            }
            Work::Describe(endpoint, container, bridge) => {
                let described = self.describe(&endpoint, *container, bridge).await;
                return described.with_context(|| {
                    format!("can't update the port of endpoint {}", short(&endpoint))
                });
            }
            Work::ListEndpoints(network) => {
                return observer.endpoints(&network).await.map(Outcome::Endpoints);
            }
            Work::ListBridge => return observer.gateway_bridge().await.map(Outcome::Bridge),
            Work::ReadTasks(ids) => return observer.tasks(ids).await,
            Work::Announce(tasks) => {
                for (endpoint, task) in &tasks {
                    agent.set_swarm_task(endpoint, task.clone()).await?;
                }
                return Ok(Outcome::Announced(tasks));
            }
            Work::Sweep => return Ok(self.endpoints.list_leftovers()),
            Work::Swarm => {
                return self
                    .swarm
                    .reconcile()
                    .await
                    .context("can't compare Swarm's networks with the cluster's");
            }
            Work::Nodes => {
                return self
                    .swarm
                    .compare_nodes()
                    .await
                    .map(Outcome::Nodes)
                    .context("can't compare Swarm's nodes with the cluster's hosts");
            }
            Work::Ping => ensure!(
                self.client.responds(PING_TIMEOUT).await,
                "Docker does not respond"
            ),
            Work::Republish => self.endpoints.publish_again().await?,
            Work::Release(leftover) => self.endpoints.release(&leftover).await?,
            Work::Revive => {
                // When Docker starts, it sets the firewall to drop forwarded packets.
                agent.check_firewall().await?;
                revive::run(&self.client, &self.store, &agent.cluster).await?;
            }
            Work::KillStranded(container) => {
                revive::kill_if_stranded(&self.client, &container).await?
            }
            Work::Everywhere => self.creator.follow_state().await?,
            Work::Plugin { is_wanted: true } => self
                .swarm
                .offer_driver()
                .await
                .context(crate::DRIVER_FAILURE)?,
            Work::Plugin { is_wanted: false } => self.swarm.remove_plugin().await?,
            Work::Services(names) => {
                let copied = self.swarm.copy_services(names).await;
                return copied
                    .map(Outcome::Unsettled)
                    .context("can't copy Swarm's services");
            }
        }
        Ok(Outcome::Done)
    }
}
