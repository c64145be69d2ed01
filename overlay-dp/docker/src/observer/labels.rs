//! Finds the labels of containers that have no effect.

use anyhow::Result;
use overlay_core::policy::labels::{PREFIX, is_policy, looks_like_ours};

use super::Observer;
use super::identity::SERVICE_LABEL;
use crate::client::Listed;
use crate::is_our_driver;
use crate::swarm::is_service_label;

/// Why a container's label is ignored, if it seems to be meant for overlay-dp.
pub fn unknown_label(key: &str, value: &str) -> Option<String> {
    let remedy = if is_service_label(key) {
        "it belongs to a Swarm service, so move it to deploy.labels".to_owned()
    } else {
        format!("the key is unknown; use {PREFIX}NAME or {SERVICE_LABEL}")
    };
    (looks_like_ours(key, value) && !is_policy(key) && key != SERVICE_LABEL)
        .then(|| format!("label {} has no effect: {remedy}", key.escape_debug()))
}

/// Why the policies of a container without any of our networks are ignored.
pub fn unenforced_policies(is_sidecar: bool) -> String {
    let why = if is_sidecar {
        "it shares another container's network: move the labels to that container"
    } else {
        "none of its networks uses an overlay-dp driver: connect the container to one that does"
    };
    format!("the policies in its labels have no effect, because {why}")
}

impl Observer {
    /// The names of running containers, each with a description of labels that are ignored.
    pub async fn ignored_labels(&self) -> Result<Vec<(String, String)>> {
        let (running, mut all) = (
            self.client.get::<Vec<Listed>>("/containers/json").await?,
            Vec::new(),
        );
        for container in running.iter().flatten() {
            let mut labels = container.labels.iter().flatten();
            let mut problems = Vec::from_iter(
                labels
                    .clone()
                    .filter_map(|(key, value)| unknown_label(key, value)),
            );
            if labels.any(|(key, _)| is_policy(key)) && !self.is_on_our_network(container).await? {
                problems.push(unenforced_policies(
                    container.host_config.network_mode.starts_with("container:"),
                ));
            }
            let name = container.name().unwrap_or(&container.id);
            all.extend(
                problems
                    .into_iter()
                    .map(|problem| (name.to_owned(), problem)),
            );
        }
        Ok(all)
    }

    async fn is_on_our_network(&self, container: &Listed) -> Result<bool> {
        for attached in container
            .network_settings
            .networks
            .values()
            .filter(|attached| !attached.network_id.is_empty())
        {
            if self
                .network(&attached.network_id)
                .await?
                .is_some_and(|network| is_our_driver(&network.driver))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
