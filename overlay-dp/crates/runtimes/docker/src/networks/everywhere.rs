//! Networks that every host's Docker has. The agent creates them in its Docker, and removes them
//! when they are removed from the cluster. Which networks these are is part of the cluster state,
//! so hosts that were down or join later get them, too.

use anyhow::{Context as _, Result, ensure};

use crate::networks::NetworkCreator;
use crate::wire::short;

impl NetworkCreator {
    /// Creates such a network now, rather than with the next change.
    ///
    /// # Errors
    /// Fails if the network isn't known here yet, if Docker refuses it, or if a user has removed it
    /// from this Docker.
    pub async fn follow(&self, name: &str) -> Result<()> {
        let network = self.agent.cluster.network(name).await?;
        let network =
            network.context("its agent has not received the network from the managers yet")?;
        let (has, declined) = self.store.read(|records| {
            let declined = records.declined.contains(&network.vni);
            (records.has_network(name), declined)
        });
        ensure!(
            !declined,
            "it was removed there with 'docker network rm': run 'overlay-dp docker create {name}' \
             there"
        );
        if !has {
            self.create(&network, true).await?;
        }
        Ok(())
    }

    /// Creates and removes such networks, as the cluster state has them.
    pub(crate) async fn follow_state(&self) -> Result<()> {
        let cluster = &self.agent.cluster;
        let wanted = cluster.state(|state| {
            let networks = state.networks();
            let everywhere = networks.filter(|network| state.is_everywhere(network.vni));
            everywhere.cloned().collect::<Vec<_>>()
        });
        let (missing, gone) = self.store.read(|records| {
            let has = |name: &str| records.has_network(name);
            let mut missing = wanted.clone();
            missing
                .retain(|network| !has(&network.name) && !records.declined.contains(&network.vni));
            let lasts = |name: &str| wanted.iter().any(|network| network.name == name);
            let follows = records
                .networks
                .iter()
                .filter(|(_, network)| network.follows);
            let gone = follows.filter(|(_, network)| !lasts(&network.name));
            let gone: Vec<String> = gone.map(|(id, _)| id.clone()).collect();
            (missing, gone)
        });
        let mut problem = None;
        for id in gone {
            match self.client.remove(crate::client::Kind::Network, &id).await {
                Ok(()) => tracing::info!(
                    docker = %short(&id), "removed a network from Docker, because the cluster no \
                                           longer has it"
                ),
                Err(error) => problem = Some(error),
            }
        }
        for network in missing {
            // One that Docker refuses must not keep the others away.
            match self.create(&network, true).await {
                Ok(_) => {
                    tracing::info!(
                        network = %network.name,
                        "created a network in Docker, because it is configured for every host"
                    );
                }
                Err(error) => problem = Some(error),
            }
        }
        if self.store.read(|records| !records.declined.is_empty()) {
            self.store.update(|records| {
                records
                    .declined
                    .retain(|vni| wanted.iter().any(|network| network.vni == *vni));
            })?;
        }
        problem.map_or(Ok(()), Err)
    }
}
