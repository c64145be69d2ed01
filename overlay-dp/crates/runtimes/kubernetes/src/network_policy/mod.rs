//! Turns Kubernetes NetworkPolicy objects into the rule sets of this host's pods.
//!
//! `resources` follows policies, namespaces and pods at the API server, and `compile` makes rule
//! sets of them. A single thread, the `worker`, owns everything that is known, so it needs no locks.
//! It publishes the rules, and the agent enforces them.

mod addresses;
mod cache;
mod compile;
#[doc(hidden)]
pub mod fuzzing;
mod local;
mod matches;
mod objects;
mod pending;
mod pod_networks;
mod resources;
mod selector;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::mpsc::{Sender, channel};

use anyhow::{Result, bail};
use overlay_cluster::Cluster;
use overlay_core::rules::RuleSets;
use tokio::sync::{oneshot, watch};

use crate::ApiServer;
use objects::Key;
use worker::{PolicyWorker, WorkerMessage};

const ENDED: &str = "the thread that compiles network policies has ended: restart the agent";

/// A container of this host that may be a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    /// Its addresses.
    pub ips: Vec<IpAddr>,
    /// Its rules.
    pub rules: RuleSets,
}

/// The rules of this host's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodRules {
    /// By the ifindex of their ports. Rule sets with the same id are equal.
    pub containers: BTreeMap<u32, Container>,
}

/// A handle to the worker thread.
#[derive(Clone)]
pub struct NetworkPolicies {
    asks: Sender<WorkerMessage>,
    problems: watch::Receiver<Vec<String>>,
}

impl NetworkPolicies {
    /// Starts the worker, which publishes to `rules`. The containers in there keep their rules until
    /// everything is known.
    ///
    /// # Errors
    /// Returns an error if the thread can't be started.
    pub fn start(
        server: ApiServer,
        cluster: Cluster,
        rules: watch::Sender<PodRules>,
    ) -> Result<NetworkPolicies> {
        let (asks, received) = channel();
        let needed = resources::follow_all(server, &asks);
        let worker = PolicyWorker::new(cluster, needed, rules);
        let problems = worker.problems.subscribe();
        std::thread::Builder::new()
            .name("policies".to_owned())
            .spawn(move || worker.run(&received))?;
        Ok(NetworkPolicies { asks, problems })
    }

    /// Returns once a new pod's rules can be compiled. The API server may not have reported it yet.
    ///
    /// # Errors
    /// Returns an error if that takes too long. A later attempt may succeed.
    pub async fn know(&self, pod: &overlay_api::Pod) -> Result<()> {
        self.admit(None, pod).await
    }

    /// Returns once the rules of a pod with these addresses are published. The port with this
    /// ifindex must not carry traffic before that.
    ///
    /// # Errors
    /// Same as [`NetworkPolicies::know`].
    pub async fn protect(
        &self,
        ifindex: u32,
        ips: &[IpAddr],
        pod: &overlay_api::Pod,
    ) -> Result<()> {
        self.admit(Some((ifindex, ips.to_vec())), pod).await
    }

    async fn admit(&self, port: Option<(u32, Vec<IpAddr>)>, pod: &overlay_api::Pod) -> Result<()> {
        let (reply, answer) = oneshot::channel();
        self.tell(WorkerMessage::Admit(pending::PendingPod {
            port,
            pod: Key {
                namespace: pod.namespace.clone(),
                name: pod.name.clone(),
            },
            uid: pod.uid.clone(),
            since: std::time::Instant::now(),
            reply,
        }));
        answer.await.unwrap_or_else(|_| bail!("{ENDED}"))
    }

    /// Forgets a port that is gone.
    pub fn forget(&self, ifindex: u32) {
        self.tell(WorkerMessage::Forget(ifindex));
    }

    /// Tells the worker that the cluster's endpoints, hosts or networks may have changed.
    pub fn look(&self) {
        self.tell(WorkerMessage::Look);
    }

    /// The stale watches, one line each.
    pub fn problems(&self) -> Vec<String> {
        match self.problems.has_changed() {
            Ok(_) => self.problems.borrow().clone(),
            Err(_) => vec![ENDED.to_owned()],
        }
    }

    fn tell(&self, ask: WorkerMessage) {
        // If the worker has ended, `problems` says so.
        let _ = self.asks.send(ask);
    }
}
