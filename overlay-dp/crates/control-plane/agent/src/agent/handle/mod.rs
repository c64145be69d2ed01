//! The agent's interface for front ends.
//!
//! A method does in the event loop only what needs the components. It waits for the disk, for other
//! hosts and for long queries of the kernel in the caller's task.

mod down_nodes;
mod encryption;
mod networks;
mod paths;
mod policies;
mod ports;
mod relay;
mod released;
mod status;
mod uplink;
mod verify;

pub use policies::ContainerPolicies;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use futures_util::future::LocalBoxFuture;
use ipnetwork::IpNetwork;
use overlay_api::Detached;
use overlay_cluster::Cluster;
use overlay_core::model::HostId;
use overlay_dataplane::Echoes;
use overlay_kubernetes::ApiServer;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::{Agent, Call, Exit};
use crate::addresses::Addresses;
use crate::encryption::KeyBook;
use crate::nat_traversal::RelayPort;
use crate::options::Options;
use crate::peer::{AgentRequest, response};
use crate::ports::{Attacher, stopping};
use crate::reachability::Reachability;
use crate::reconciler::Components;
use crate::self_test::probe_requester;
use crate::subnets::ClusterLans;

/// A handle to the running agent. It is cheap to clone. All methods fail once the agent is stopping.
#[derive(Clone)]
pub struct AgentHandle {
    /// This host as a member of the cluster.
    pub cluster: Cluster,
    /// The addresses that are leased to this host.
    pub addresses: Arc<Addresses>,
    /// The keys of encrypted networks, agreed with each host.
    pub keys: Arc<KeyBook>,
    /// Whether and how each peer is reachable.
    pub reachability: Arc<Reachability>,
    /// The LANs of all hosts.
    pub lans: Arc<ClusterLans>,
    echoes: Echoes,
    /// Kubernetes' API server, if this host is a node.
    pub kubernetes: Option<ApiServer>,
    attacher: Arc<Attacher>,
    relay_port: Arc<tokio::sync::Mutex<RelayPort>>,
    /// The host's resolv.conf.
    resolv_conf: Arc<Path>,
    /// Whether all networks that are created here are encrypted.
    encrypt_networks: bool,
    /// See [`AgentHandle::reserve_subnets`].
    reserved_subnets: Arc<Mutex<Vec<IpNetwork>>>,
    /// See [`AgentHandle::set_down_nodes`].
    down_nodes: Arc<Mutex<Option<down_nodes::DownNodes>>>,
    calls: mpsc::Sender<Call>,
}

impl AgentHandle {
    pub(super) fn new(
        options: &Options,
        cluster: &Cluster,
        addresses: Arc<Addresses>,
        parts: &Components,
        calls: mpsc::Sender<Call>,
    ) -> Result<AgentHandle> {
        let dir = options.instance.state_dir();
        Ok(AgentHandle {
            relay_port: Arc::new(RelayPort::load(&dir, cluster)?.into()),
            cluster: cluster.clone(),
            addresses,
            lans: Arc::clone(parts.underlay.cluster_lans()),
            keys: Arc::clone(parts.encryption.keys()),
            echoes: parts.datapath.slow().echoes().clone(),
            kubernetes: options.join_secret.as_ref().map(|it| it.server().clone()),
            reachability: Arc::clone(parts.underlay.reachability()),
            attacher: Arc::clone(parts.ports.attacher()),
            resolv_conf: options.resolv_conf.as_path().into(),
            encrypt_networks: options.encrypt_networks,
            reserved_subnets: Arc::default(),
            down_nodes: Arc::default(),
            calls,
        })
    }

    /// A handle whose changes the audit log attributes to a front end, and to its local user.
    #[must_use]
    pub fn on_behalf_of(self, front_end: &str, user: Option<String>) -> AgentHandle {
        let cluster = self.cluster.on_behalf_of(front_end, user);
        AgentHandle { cluster, ..self }
    }

    /// Handles a request from another host's agent, and returns the encoded response.
    pub async fn serve_peer(&self, from: HostId, request: AgentRequest) -> Result<Vec<u8>> {
        match request {
            AgentRequest::Keys(request) => response(self.keys.asked(from, &request)),
            AgentRequest::ReportLans(lans) => {
                self.lans.set(from, lans);
                response(Ok(()))
            }
            AgentRequest::Lans => response(Ok(self.lans.known())),
            AgentRequest::Reach => response(
                probe_requester(&self.cluster, &self.reachability, &self.echoes, from).await,
            ),
            AgentRequest::ProbePaths(check) => response(Ok(self.probe_paths(check).await)),
            AgentRequest::DownNodes => response(self.own_down_nodes()),
            AgentRequest::HookChanged => {
                if let Some(peer) = self.reachability.status(from) {
                    self.reachability
                        .update(|table, now| table.probes.recheck_checksums(peer.host.vtep, now));
                }
                response(Ok(()))
            }
            AgentRequest::ExchangeFrames(exchange) => {
                response(self.exchange_frames(exchange).await)
            }
            AgentRequest::CountEsp => response(self.count_esp(from).await),
            AgentRequest::Switched(vni, step) => response(self.check_switch(vni, step).await),
        }
    }

    /// Leaves the cluster, undoes everything, and stops the agent.
    ///
    /// # Errors
    /// Without `force`, refuses what would destroy the cluster or its quorum.
    pub async fn leave(&self, force: bool) -> Result<Detached> {
        if !force {
            self.call(|agent| super::cleanup::check_no_swarm_tasks(agent.parts.ports.state()))
                .await??;
            self.cluster.prepare_to_leave().await?;
        }
        let (reply, detached) = oneshot::channel();
        self.end(Exit::Detach(self.cluster.clone(), reply)).await?;
        detached.await.ok().with_context(stopping)
    }

    /// Tells the service manager regularly that the event loop responds.
    pub(super) async fn feed_watchdog(self) {
        crate::process::service_manager::feed_watchdog(|| self.call(|_| ())).await;
    }

    /// Ends the agent, unless it already ends for another reason.
    pub(super) async fn end(&self, exit: Exit) -> Result<()> {
        self.call(|agent| {
            agent.exit.get_or_insert(exit);
        })
        .await
    }

    /// Runs a function in the event loop. Earlier changes have been applied by then, and so have its
    /// own when this returns.
    async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Agent) -> T + Send + 'static,
    ) -> Result<T> {
        self.call_async(|agent| Box::pin(async { work(agent) }))
            .await
    }

    /// Same as [`AgentHandle::call`]. The loop does nothing else until the future completes.
    async fn call_async<T: Send + 'static>(
        &self,
        work: impl for<'a> FnOnce(&'a mut Agent) -> LocalBoxFuture<'a, T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = oneshot::channel();
        let call: Call = Box::new(|agent| {
            Box::pin(async {
                let result = work(agent).await;
                reconcile(agent).await;
                // The caller may be gone.
                let _ = reply.send(result);
            })
        });
        self.calls.send(call).await.map_err(|_| stopping())?;
        result.await.ok().with_context(stopping)
    }
}

/// The box keeps the reconciler's code out of each instance of [`AgentHandle::call_async`], and out of the callers' crates.
fn reconcile(agent: &mut Agent) -> LocalBoxFuture<'_, ()> {
    Box::pin(agent.reconcile())
}
