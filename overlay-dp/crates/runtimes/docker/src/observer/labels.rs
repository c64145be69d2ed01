//! Finds containers whose labels have no effect, or whose interfaces the agent has lost.

use anyhow::Result;
use overlay_core::policy::labels::{PREFIX, is_policy, looks_like_ours};

use super::Observer;
use super::identity::SERVICE_LABEL;
use crate::client::Listed;
use crate::is_our_driver;

/// The hosts' addresses at which a service's ports answer. `.PORT` limits it to one published port.
pub const BIND: &str = "overlay-dp.bind";
/// Keeps each client with one task of a service.
pub const STICKY: &str = "overlay-dp.sticky";
/// Prefers the tasks on the client's host.
pub const PREFER_LOCAL: &str = "overlay-dp.prefer-local";
/// For how long new connections wait while a service has no task that accepts them.
pub const HOLD: &str = "overlay-dp.hold";
/// A check that tasks must pass to get connections, and that doesn't stop them if they fail.
pub const CHECK: &str = "overlay-dp.check";
/// Gives tasks their names before they are healthy.
pub const RESOLVE_UNREADY: &str = "overlay-dp.resolve-unready";

/// Parses the key of a [`BIND`] label. The inner `None` stands for all published ports.
pub fn bound_port(key: &str) -> Option<Option<u16>> {
    match key.strip_prefix(BIND)? {
        "" => Some(None),
        suffix => suffix.strip_prefix('.')?.parse().ok().map(Some),
    }
}

/// Whether a label only has an effect on a service, and not on its containers.
pub fn is_service_label(key: &str) -> bool {
    [BIND, STICKY, PREFER_LOCAL, HOLD, CHECK, RESOLVE_UNREADY]
        .iter()
        .any(|ours| key.starts_with(ours))
}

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
    /// The names of running containers, each with a description of a problem. `is_known` says whether the
    /// agent has the endpoint with this id.
    pub async fn container_problems(
        &self,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, String)>> {
        let (running, mut all) = (
            self.client
                .containers(&["running", "paused", "restarting"].map(|state| ("status", state)))
                .await?,
            Vec::new(),
        );
        for container in &running {
            let mut labels = container.labels.iter();
            let mut problems = Vec::from_iter(
                labels
                    .clone()
                    .filter_map(|(key, value)| unknown_label(key, value)),
            );
            let ours = self.our_endpoints(container).await?;
            for (network, id) in &ours {
                if !id.is_empty() && !is_known(id) && self.runs_with(&container.id, id).await? {
                    problems.push(format!(
                        "it has lost its interface on network '{network}', as happens with \
                         'detach --force': restart it"
                    ));
                }
            }
            if labels.any(|(key, _)| is_policy(key)) && ours.is_empty() {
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

    /// The names of a container's networks with our drivers, each with the id of its endpoint.
    async fn our_endpoints<'a>(&self, container: &'a Listed) -> Result<Vec<(&'a str, &'a str)>> {
        let mut ours = Vec::new();
        for (name, attached) in &container.network_settings.networks {
            if !attached.network_id.is_empty()
                && self
                    .network(&attached.network_id)
                    .await?
                    .is_some_and(|network| is_our_driver(&network.driver))
            {
                ours.push((name.as_str(), attached.endpoint_id.as_str()));
            }
        }
        Ok(ours)
    }

    /// Whether a container still has an endpoint. Docker's list lags behind a container that is stopping.
    async fn runs_with(&self, container: &str, endpoint: &str) -> Result<bool> {
        Ok(self
            .client
            .container(container)
            .await?
            .is_some_and(|container| {
                let mut networks = container.network_settings.networks.values();
                container.state.pid > 0 && networks.any(|network| network.endpoint_id == endpoint)
            }))
    }
}
