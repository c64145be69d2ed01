//! Ends the connections of tasks that Docker Swarm has given up on.
//!
//! Only Swarm's managers know which nodes are down. So a host asks them while it keeps tasks for which no agent
//! vouches. That needs no quorum, and stores nothing that would keep a host from going back to an earlier release.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use overlay_core::model::HostId;
use overlay_dataplane::SharedTables;
use overlay_host::sockets;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::AgentHandle;
use crate::local::{Lookup, open_netns};
use crate::peer::{self, AgentRequest};

/// How often the managers are asked. Swarm itself waits at least 15 s for a node.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a list of nodes counts. Managers read it every ten seconds, and after each change.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The hosts whose nodes were down at some time.
pub(super) struct DownNodes {
    hosts: BTreeSet<HostId>,
    listed: Instant,
}

impl AgentHandle {
    /// On a manager of Swarm, records the hosts whose nodes are down now.
    pub fn set_down_nodes(&self, hosts: BTreeSet<HostId>) {
        *self.down_nodes.lock() = Some(DownNodes {
            hosts,
            listed: Instant::now(),
        });
    }

    /// Serves [`AgentRequest::DownNodes`].
    pub(super) fn own_down_nodes(&self) -> Result<BTreeSet<HostId>> {
        let nodes = self.down_nodes.lock();
        let current = nodes
            .as_ref()
            .filter(|nodes| nodes.listed.elapsed() < MAX_AGE);
        Ok(current
            .context("it has no current list of Swarm's nodes")?
            .hosts
            .clone())
    }

    /// Follows Swarm's verdicts for as long as the agent runs.
    pub(in crate::agent) async fn watch_down_nodes(self, tables: SharedTables) {
        while !self.calls.is_closed() {
            sleep(POLL_INTERVAL).await;
            if let Err(error) = self.abandon_tasks(&tables).await {
                tracing::debug!("can't learn which of Swarm's nodes are down: {error:#}");
            }
            if let Err(error) = self.probe_connections(&tables).await {
                tracing::warn!("can't end the connections of lost tasks: {error:#}");
            }
        }
    }

    async fn abandon_tasks(&self, tables: &SharedTables) -> Result<()> {
        let doubted = tables.read().vteps_with_doubted_tasks();
        if doubted.is_empty() {
            return Ok(());
        }
        let down = self.fetch_down_nodes().await?;
        for vtep in doubted {
            // A new host may have the address of one that is down.
            let is_down = self.reachability.read(|table| {
                table
                    .peers_at(vtep)
                    .all(|peer| down.contains(&peer.host().id))
            });
            if is_down {
                tracing::warn!(%vtep, "Swarm has given up on a node: its tasks' connections end");
                self.call(move |agent| agent.parts.datapath.abandon_tasks(vtep))
                    .await?;
            }
        }
        Ok(())
    }

    /// Has the connections to lost tasks reset, even if the surviving end is silent. Probes may get lost, so this
    /// has an effect several times in a row.
    async fn probe_connections(&self, tables: &SharedTables) -> Result<()> {
        let networks = tables.read().networks_with_losses();
        for vni in networks {
            let ports = self.call(move |agent| {
                let ports = agent.parts.ports.state().find(&Lookup::Containers(vni));
                Vec::from_iter(ports.map(|port| (port.ifindex(), port.netns.clone())))
            });
            for (ifindex, netns) in ports.await? {
                let list = move || anyhow::Ok(open_netns(&netns)?.run(sockets::tcp_connections)??);
                // The container may have ended meanwhile.
                let Ok(open) = spawn_blocking(list).await? else {
                    continue;
                };
                self.call(move |agent| {
                    for socket in &open {
                        agent
                            .parts
                            .datapath
                            .probe_connection((vni, ifindex), socket);
                    }
                })
                .await?;
            }
        }
        Ok(())
    }

    async fn fetch_down_nodes(&self) -> Result<BTreeSet<HostId>> {
        if let Ok(hosts) = self.own_down_nodes() {
            return Ok(hosts);
        }
        let (managers, request) = (peer::other_managers(&self.cluster), AgentRequest::DownNodes);
        peer::request_any(&self.cluster, managers, &request, peer::TIMEOUT).await
    }
}
