//! Containers that have already exited, and that Docker takes for those of new tasks. Such a task is complete without
//! having run: see [`Gate`](overlay_docker::replacement::Gate).

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use overlay_docker_api::{Client, Kind, NewContainer};
use serde::{Deserialize, Serialize};

use crate::{REACTION_TIMEOUT, STEP, image, wait};

/// The stand-ins of all nodes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct StandIns {
    /// The reference of our image.
    pub image: String,
    /// The containers' names, by the node's id.
    pub names: BTreeMap<String, Vec<String>>,
}

impl StandIns {
    /// Creates this node's stand-ins, and waits until they have exited with status 0.
    pub async fn create(&self, client: &Client) -> Result<()> {
        let mut spec = NewContainer {
            image: image::id(client, &self.image, false).await?,
            cmd: vec!["--version".to_owned()],
            labels: [(STEP.to_owned(), String::new())].into(),
            ..NewContainer::default()
        };
        spec.host_config.network_mode = "none".to_owned();
        spec.host_config.log_config.driver = "none".to_owned();
        for name in self.own_names(client).await? {
            // An interrupted command may have created it.
            let id = &match client.create_container(name, &spec).await {
                Ok(id) => id,
                Err(error) => {
                    let existing = client.container_named(name).await?.ok_or(error)?;
                    ensure!(
                        existing.labels.contains_key(STEP),
                        "the task {name} has its container already"
                    );
                    existing.id
                }
            };
            client.control(id, "start").await?;
            let status = wait(client, REACTION_TIMEOUT, async || {
                let state = client
                    .container(id)
                    .await?
                    .context("a stand-in was removed")?
                    .state;
                Ok((!state.running)
                    .then_some(state.exit_code)
                    .ok_or_else(|| format!("the container {name}")))
            });
            ensure!(status.await? == 0, "the container {name} has failed");
        }
        Ok(())
    }

    /// Removes this node's stand-ins. A task's real container stays.
    pub async fn remove(&self, client: &Client) -> Result<()> {
        for name in self.own_names(client).await? {
            if let Some(container) = client.container_named(name).await?
                && container.labels.contains_key(STEP)
            {
                client.remove(Kind::Container, &container.id).await?;
            }
        }
        Ok(())
    }

    async fn own_names(&self, client: &Client) -> Result<&[String]> {
        Ok(self
            .names
            .get(&client.swarm().await?.node_id)
            .map_or(&[], Vec::as_slice))
    }
}
