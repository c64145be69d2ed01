//! Brings the settings back after their config was removed, as by a script that removes all unused configs.
//!
//! No service can protect the config by using it: Swarm would send its label, with the proof for promotions, to
//! the workers. The backup and the secret are derived again once the settings exist.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::{NAME, Settings, parse, service};
use crate::client::Client;

/// The settings as a manager has last read them, without the credentials.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SettingsCopy {
    /// The swarm's id.
    swarm: String,
    settings: Settings,
}

impl SettingsCopy {
    /// Creates a missing config from the `last` copy. Returns the copy to keep.
    ///
    /// # Errors
    /// Fails unless this node is a manager of a working swarm.
    pub async fn reconcile(client: &Client, last: Option<Self>) -> Result<Option<Self>> {
        let config = client.config(NAME).await?;
        if config.is_none() && last.is_none() {
            return Ok(None);
        }
        let Some(swarm) = client.swarm().await?.cluster.map(|cluster| cluster.id) else {
            return Ok(last);
        };
        let last = last.filter(|copy| copy.swarm == swarm);
        if let Some(config) = config {
            let settings = Settings {
                proof: None,
                invitation: None,
                ..parse(&config)?
            };
            return Ok(Some(SettingsCopy { swarm, settings }));
        }
        let Some(copy) = last else { return Ok(None) };
        // `swarm uninstall` ends both before it removes the config.
        if !copy.settings.follow && service::read(client).await?.is_none() {
            return Ok(None);
        }
        copy.settings.create(client).await?;
        tracing::warn!("Swarm's config '{NAME}' was removed: created it again");
        Ok(Some(copy))
    }
}
