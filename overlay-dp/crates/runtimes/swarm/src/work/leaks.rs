//! Makes Docker give up attachments that it has leaked, which keep Swarm from removing a network.
//!
//! A plain container holds a task of Swarm for each of its networks. Docker keeps that task if the container then
//! fails to start or connect, as each one does at a boot without an agent. Only a restart of Docker ends it, or
//! that the container leaves the network after joining it successfully.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use overlay_docker::{SWARM_DRIVER, with_stand_in};
use overlay_docker_api::{Client, Container, InNetwork};
use serde::{Deserialize, Serialize};

use super::containers::stored::Inspector;
use super::containers::{mark_for_start, should_start};

/// The attachments that remain after all containers have left some networks.
#[derive(Clone, Serialize, Deserialize)]
pub struct Leaks {
    /// The networks' ids, each with its driver.
    pub networks: Vec<(String, String)>,
    /// The ids of a container on any node, and of the network that it holds.
    pub attachments: Vec<(String, String)>,
}

impl Leaks {
    /// Releases those of this node's containers that run, or should.
    pub async fn release(&self, client: &Client) -> Result<()> {
        let ids = BTreeSet::from_iter(self.attachments.iter().map(|(container, _)| container));
        let inspector = Inspector::new(client).await?;
        let work = join_all(ids.into_iter().map(async |id| {
            let Some(container) = inspector.inspect(id).await? else {
                return anyhow::Ok(());
            };
            let name = container.name.trim_start_matches('/');
            let released = self.join_and_leave(client, &container).await;
            released.with_context(|| format!("can't detach container '{name}'"))
        }));
        let ours = self
            .networks
            .iter()
            .filter(|(_, driver)| driver == SWARM_DRIVER);
        let results = match Vec::from_iter(ours.map(|(id, _)| id.clone())) {
            ours if ours.is_empty() => work.await,
            ours => with_stand_in(client, ours, work).await?,
        };
        results.into_iter().collect()
    }

    async fn join_and_leave(&self, client: &Client, container: &Container) -> Result<()> {
        let id = &container.id;
        if container.state.running && !container.state.restarting {
            for (_, network) in self.attachments.iter().filter(|(owner, _)| owner == id) {
                // Docker files an attachment under the network's name or its id, and releases one at a time.
                for _ in 0..2 {
                    client
                        .connect_container(network, id, &InNetwork::default())
                        .await?;
                    client.disconnect_container(network, id).await?;
                }
            }
        } else if should_start(container) {
            // The stop clears the error by which a later phase would know to start it.
            for (name, endpoint) in &container.network_settings.networks {
                if self
                    .networks
                    .iter()
                    .any(|(network, _)| *network == endpoint.network_id)
                {
                    client
                        .connect_container(name, id, &mark_for_start(endpoint))
                        .await?;
                }
            }
            client.control(id, "start").await?;
            client.control(id, "stop").await?;
        }
        Ok(())
    }
}
