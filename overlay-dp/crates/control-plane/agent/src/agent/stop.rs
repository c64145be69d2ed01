//! Ends the agent. What it removes from the host depends on the reason.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use overlay_api::Detached;
use overlay_api::datapath::OnExit;
use overlay_cluster::Cluster;
use overlay_kubernetes::join_secret::MembershipLoss;
use tokio::sync::oneshot;

use super::cleanup::{self, Leftovers};
use super::{Agent, FrontEnds};
use crate::process::{Expelled, Signals};
use crate::reconciler::Components;

/// How long an exit waits for managers to take addresses back.
const RELEASE_WAIT: Duration = Duration::from_secs(2);

/// Why the agent ends.
pub(super) enum Exit {
    /// It was told to stop. The host stays a member.
    Signal,
    /// `detach`: the host leaves the cluster, through the caller's handle.
    Detach(Cluster, oneshot::Sender<Detached>),
    /// This host was removed from the cluster.
    Expelled,
    /// Something is gone that the agent can't do without.
    Failed(String),
    /// This host has lost its membership, but can join again.
    JoinAgain(MembershipLoss),
}

impl Agent {
    /// Ends the agent.
    pub(super) async fn stop(
        mut self,
        exit: Exit,
        front_ends: &mut dyn FrontEnds,
        mut signals: Signals,
    ) -> Result<()> {
        tokio::spawn(async move {
            signals.received().await;
            tracing::error!(
                "stopped twice: exiting without cleaning up, which the next 'overlay-dp \
                 attach' or 'overlay-dp detach' does"
            );
            std::process::exit(1);
        });
        // Whoever still waits for a reply gets an error.
        self.calls.close();
        while self.calls.recv().await.is_some() {}
        self.parts.ports.close().await;
        front_ends.stop_plugins().await;
        match exit {
            Exit::Signal => {
                front_ends.stop_api().await;
                self.shut_down().await;
                Ok(())
            }
            Exit::Detach(cluster, reply) => {
                let plugins = front_ends.uninstall_plugins().await;
                let mut detached = self.leave(cluster).await;
                detached.undone.extend(plugins);
                let _ = reply.send(detached);
                front_ends.stop_api().await;
                Ok(())
            }
            Exit::Expelled => {
                front_ends.uninstall_plugins().await;
                front_ends.stop_api().await;
                self.parts.ports.remove_all(&mut self.parts.datapath).await;
                // This saves the state that is then removed.
                self.cluster.clone().shutdown().await;
                self.remove_datapath(true).await;
                Err(Expelled.into())
            }
            Exit::Failed(why) => Err(self.give_up(&why).await),
            Exit::JoinAgain(MembershipLoss::StateLost) => {
                let dir = self.options.instance.state_dir();
                let error = self
                    .give_up(&format!("{} was deleted", dir.display()))
                    .await;
                // Files written there since are useless without the deleted ones.
                let _ = fs::remove_dir_all(&dir);
                Err(error)
            }
            Exit::JoinAgain(MembershipLoss::ClusterGone) => {
                // Usually there is nobody left to tell.
                if let Err(error) = self.cluster.clone().leave().await {
                    tracing::debug!(%error, "leaving the cluster");
                }
                Err(self.give_up("this host's cluster is gone").await)
            }
        }
    }

    /// Leaves the cluster and removes everything.
    async fn leave(mut self, cluster: Cluster) -> Detached {
        let ports = self.parts.ports.remove_all(&mut self.parts.datapath).await;
        let containers = ports.iter().filter(|port| !port.endpoint.router);
        let detached = containers.map(|port| format!("detached container {}", port.endpoint.name));
        let mut undone: Vec<String> = detached.collect();
        if let Err(error) = cluster.leave().await {
            tracing::warn!(%error, "can't notify the other hosts: they will notice by themselves");
        }
        undone.push("left the cluster".to_owned());
        undone.extend(self.remove_datapath(true).await);
        Detached { undone }
    }

    /// Undoes what `attach` did to the host, which stays a member.
    async fn shut_down(mut self) {
        if self.options.on_exit == OnExit::Keep {
            tracing::info!("stopping: the data path keeps running");
            return self.keep_datapath().await;
        }
        tracing::info!("stopping: detaching containers and removing the data path");
        self.parts.ports.remove_all(&mut self.parts.datapath).await;
        let (cluster, addresses) = (self.cluster.clone(), Arc::clone(&self.handle.addresses));
        self.remove_datapath(false).await;
        addresses.settle(RELEASE_WAIT).await;
        cluster.shutdown().await;
    }

    /// Ends the agent because it has lost something essential.
    async fn give_up(self, why: &str) -> anyhow::Error {
        self.keep_datapath().await;
        anyhow!("{why}: start the agent again; attached containers keep their network")
    }

    /// Leaves the data path running for the next agent.
    async fn keep_datapath(self) {
        if let Some(saved) = self.parts.domains.save_seen() {
            let _ = saved.await;
        }
        self.cluster.clone().shutdown().await;
        let _ = fs::remove_file(self.options.instance.socket());
    }

    async fn remove_datapath(self, with_state: bool) -> Vec<String> {
        let Components {
            mut datapath,
            ports,
            underlay,
            egress,
            dns,
            ..
        } = self.parts;
        dns.resolver().podman.clear();
        datapath.detach_uplink(underlay.uplink());
        egress.stop().await;
        // This waits for the journal, which must not be written once it has been removed.
        drop(ports);
        drop(datapath);
        let leftovers = Leftovers {
            instance: &self.options.instance,
            with_state,
            with_firewall: true,
        };
        cleanup::remove(&self.host, &leftovers).await
    }
}
