//! Starts containers that Docker couldn't start because the agent wasn't running, such as when
//! Docker starts first at boot. Docker doesn't try again.

use anyhow::Result;

use super::DRIVER;
use super::client::{Client, Container, Listed};
use super::records::Store;

/// The restart policies with which Docker starts containers when the daemon starts.
const POLICIES: [&str; 2] = ["always", "unless-stopped"];

/// Starts these containers through Docker's API.
pub async fn run(client: &Client, store: &Store) -> Result<()> {
    let networks = |records: &super::records::Records| -> Vec<String> {
        records.networks.keys().cloned().collect()
    };
    for network in store.read(networks) {
        let stopped = client.containers_on(&network, &["created", "exited"]);
        for Listed { id, .. } in stopped.await? {
            let Some(container) = client.container(&id).await? else {
                continue;
            };
            if !lacked_us(&container) {
                continue;
            }
            let name = container.name.trim_start_matches('/');
            match client.start(&id).await {
                Ok(()) => tracing::info!(
                    container = name,
                    "started, which Docker could not do without this agent"
                ),
                Err(error) => {
                    tracing::warn!(container = name, "Docker still can't start it: {error:#}");
                }
            }
        }
    }
    Ok(())
}

/// Whether Docker failed to start the container because there was no agent. If a user stops the
/// container, Docker clears the error.
fn lacked_us(container: &Container) -> bool {
    let policy = container.host_config.restart_policy.name.as_str();
    POLICIES.contains(&policy) && container.state.error.contains(DRIVER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_failed_for_us_and_is_to_run_is_started() {
        let container = |policy: &str, error: &str| -> Container {
            let text = serde_json::json!({
                "HostConfig": {"RestartPolicy": {"Name": policy}}, "State": {"Error": error},
            });
            serde_json::from_value(text).unwrap()
        };
        let error = "error looking up network plugin overlay-dp: plugin \"overlay-dp\" not found";
        assert!(lacked_us(&container("always", error)));
        assert!(lacked_us(&container("unless-stopped", error)));
        for (policy, error) in [("no", error), ("on-failure", error), ("always", "")] {
            assert!(!lacked_us(&container(policy, error)), "{policy}: {error}");
        }
    }
}
