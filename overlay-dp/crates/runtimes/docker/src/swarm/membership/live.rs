//! A round's access to the real Swarm and cluster.

use anyhow::{Context as _, Result, ensure};
use overlay_agent::peer;
use overlay_cluster::{Cluster, MemberState, RecoverOptions};
use overlay_core::model::HostId;
use serde_json::json;

use super::plan::Step;
use super::{Access, Hosts, credentials};
use crate::client::{Client, Node};
use crate::installation::{Backup, Role, Settings};

/// Both systems, on a manager of Swarm.
pub struct Live<'a> {
    /// This node's Docker.
    pub client: &'a Client,
    /// This host's part of the cluster.
    pub cluster: &'a Cluster,
}

/// The hosts in this host's copy of the cluster state.
pub fn hosts(cluster: &Cluster) -> Hosts {
    let alive = cluster
        .members()
        .into_iter()
        .filter(|member| member.state != MemberState::Down);
    Hosts {
        me: cluster.me().id,
        all: cluster.state(|state| state.hosts().cloned().collect()),
        alive: alive.map(|member| member.host.id).collect(),
    }
}

impl Access for Live<'_> {
    async fn settings(&self) -> Result<Settings> {
        Settings::read(self.client).await
    }

    async fn nodes(&self) -> Result<(String, Vec<Node>)> {
        Ok((
            self.client.swarm().await?.node_id,
            self.client.nodes().await?,
        ))
    }

    async fn role(&self, node: &str) -> Result<Option<Role>> {
        let found = self.client.node(node).await?;
        Ok(found.map(|node| {
            if node.is_manager {
                Role::Manager
            } else {
                Role::Worker
            }
        }))
    }

    async fn hosts(&self) -> (Hosts, bool) {
        let has_quorum = self.cluster.refresh().await.is_ok();
        (hosts(self.cluster), has_quorum)
    }

    async fn claim(&self, host: HostId) -> Result<String> {
        peer::request(self.cluster, host, &"swarm-node", peer::TIMEOUT).await
    }

    async fn take(&self, step: &Step) -> Result<()> {
        let Live { client, cluster } = self;
        let name = |host: &HostId| cluster.state(|state| state.host_label(*host));
        match step {
            Step::Record(rosters) => {
                let [before, after] = &**rosters;
                let stored = Settings::change(client, |settings| {
                    if settings.roster == *before {
                        settings.roster = after.clone();
                    }
                });
                ensure!(
                    stored.await?.roster == *after,
                    "another manager has changed the settings"
                );
            }
            Step::RequestPromotion(proof) => {
                let manager = cluster.estimated_quorum().answering.into_iter().next();
                let manager = manager.context("none of the cluster's managers answers")?;
                peer::request::<()>(
                    cluster,
                    manager,
                    &json!({"swarm-promotion": proof}),
                    peer::TIMEOUT,
                )
                .await?;
            }
            Step::Demote(id) => {
                let host = name(id);
                cluster
                    .set_role(*id, false, false)
                    .await
                    .with_context(|| format!("host '{host}'"))?;
                tracing::info!(
                    %host,
                    "demoted a host, because its node is no longer a manager of Swarm"
                );
            }
            Step::Rotate(role) => {
                cluster.token_rotate(*role == Role::Manager).await?;
            }
            Step::Remove(id) => {
                let host = name(id);
                cluster
                    .host_remove(*id, false)
                    .await
                    .with_context(|| format!("host '{host}'"))?;
                tracing::info!(%host, "removed a host, because it no longer has a node in Swarm");
            }
            Step::Settle(departure) => {
                Settings::change(client, |settings| departure.settle(&mut settings.roster)).await?;
            }
            Step::Recover => {
                let options = RecoverOptions {
                    force: true,
                    trust: Vec::new(),
                };
                if cluster.recover(options).await?.needed {
                    tracing::warn!(
                        "recovered the cluster, because Swarm has removed the nodes of its lost \
                         managers; policies that only they had received are lost, so check \
                         'overlay-dp policy ls'"
                    );
                }
            }
            Step::Publish => credentials::publish(client, cluster).await?,
            Step::BackUp => Backup::reconcile(client, cluster)
                .await
                .context("can't store the cluster's backup in Swarm")?,
        }
        Ok(())
    }
}
