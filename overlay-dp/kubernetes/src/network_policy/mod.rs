//! Enforces Kubernetes NetworkPolicy objects with nftables.
//!
//! `resources` follows policies, namespaces and pods at the API server. `compile` turns them into
//! chains of rules, and `base_chains` decides where those are entered. A single thread, the
//! `worker`, loads the tables. It owns everything that is known, so it needs no locks.

mod addresses;
mod base_chains;
mod cache;
mod compile;
mod connections;
#[doc(hidden)]
pub mod fuzzing;
mod listing;
mod load;
mod matches;
mod objects;
mod pending;
mod pod_networks;
mod resources;
mod selector;
mod table;
mod tables;
#[cfg(test)]
mod tests;
mod worker;

use std::net::IpAddr;
use std::sync::mpsc::{Sender, channel};

use anyhow::{Result, bail};
use overlay_api::Instance;
use overlay_cluster::Cluster;
use overlay_host::{Netns, nft};
use tokio::sync::{oneshot, watch};

use crate::ApiServer;
use objects::Key;
use worker::{PolicyWorker, WorkerMessage};

const ENDED: &str = "the thread that enforces network policies has ended: restart the agent";

/// A container of this host that may be a pod.
#[derive(Clone, Debug)]
pub struct Container {
    /// Its port's interface on the host.
    pub port: String,
    /// Its network namespace.
    pub netns: Netns,
    /// Its addresses.
    pub ips: Vec<IpAddr>,
}

/// A handle to the worker thread.
#[derive(Clone)]
pub struct NetworkPolicies {
    asks: Sender<WorkerMessage>,
    problems: watch::Receiver<Vec<String>>,
}

impl NetworkPolicies {
    /// Starts the worker with the containers that exist already. Rules from an earlier agent stay
    /// until everything is known.
    ///
    /// # Errors
    /// Returns an error if the thread can't be started.
    pub fn start(
        server: ApiServer,
        cluster: Cluster,
        instance: &Instance,
        here: Vec<Container>,
    ) -> Result<NetworkPolicies> {
        let (asks, received) = channel();
        let needed = resources::follow_all(server, &asks);
        let worker = PolicyWorker::new(cluster, table_name(instance), needed, here);
        let problems = worker.published.subscribe();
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

    /// Returns once a pod's rules are loaded. Its port must not carry traffic before that.
    ///
    /// # Errors
    /// Returns an error if the rules can't be loaded. A later attempt may succeed.
    pub async fn protect(&self, container: Container, pod: &overlay_api::Pod) -> Result<()> {
        self.admit(Some(container), pod).await
    }

    async fn admit(&self, container: Option<Container>, pod: &overlay_api::Pod) -> Result<()> {
        let key = Key {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
        };
        let uid = pod.uid.clone();
        let done = self.ask(|reply| WorkerMessage::Admit(container, key, uid, reply));
        done.await.unwrap_or_else(|| bail!("{ENDED}"))
    }

    /// Forgets a port that is gone.
    pub fn forget(&self, port: &str) {
        self.tell(WorkerMessage::Forget(port.to_owned()));
    }

    /// Tells the worker that the cluster's endpoints, hosts or networks may have changed.
    pub fn look(&self) {
        self.tell(WorkerMessage::Look);
    }

    /// Returns what the worker knows to be wrong, one line per problem: stale watches, and rules
    /// that failed to load. Doesn't wait for the worker, and doesn't read the kernel's rules.
    pub fn problems(&self) -> Vec<String> {
        match self.problems.has_changed() {
            Ok(_) => self.problems.borrow().clone(),
            Err(_) => vec![ENDED.to_owned()],
        }
    }

    /// Returns the [`problems`](Self::problems), and the tables whose contents have changed in the
    /// kernel. With `repair`, these have been repaired if possible.
    pub async fn check(&self, repair: bool) -> Vec<String> {
        let found = self
            .ask(|reply| WorkerMessage::Check { repair, reply })
            .await;
        found.unwrap_or_else(|| vec![ENDED.to_owned()])
    }

    /// Stops the worker. The rules stay loaded.
    pub async fn stop(self) {
        self.ask(WorkerMessage::Stop).await;
    }

    fn tell(&self, ask: WorkerMessage) {
        // If the worker has stopped, it doesn't need to know.
        let _ = self.asks.send(ask);
    }

    async fn ask<T>(&self, ask: impl FnOnce(oneshot::Sender<T>) -> WorkerMessage) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.tell(ask(reply));
        answer.await.ok()
    }
}

/// The name of the table, on the host and in pods.
fn table_name(instance: &Instance) -> String {
    format!("overlay-dp-policies_{}", instance.name())
}

/// Removes the tables from the host and from these containers. Says so if the host had one.
pub fn remove(instance: &Instance, containers: &[Netns]) -> Option<String> {
    let table = table_name(instance);
    let delete = ["delete", "table", "inet", &table];
    for inside in containers {
        // Usually there is none, so ignore errors.
        let _ = nft::ask(Some(inside), &delete);
    }
    let gone = nft::ask(None, &delete);
    gone.is_ok()
        .then(|| format!("removed nftables table {table}"))
}
