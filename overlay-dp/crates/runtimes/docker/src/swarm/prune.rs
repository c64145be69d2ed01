//! Deletes a node's copies of networks that Swarm has removed. `docker network rm` refuses these, so only pruning does.

use anyhow::{Result, ensure};
use overlay_api::ingress::GATEWAY_BRIDGE;
use overlay_docker_api::{Client, Network, SwarmService};
use serde::{Deserialize, Serialize};

/// Selects the copies of networks that Swarm has removed.
#[derive(Clone, Serialize, Deserialize)]
pub struct StaleCopies {
    /// The networks' names.
    pub names: Vec<String>,
    /// The ids of the networks with these names that Swarm still has.
    pub current: Vec<String>,
}

impl StaleCopies {
    /// Deletes this node's copies.
    ///
    /// # Errors
    /// Fails if a copy is in use, or if Docker could delete another network with it.
    pub async fn prune(&self, client: &Client) -> Result<()> {
        let all = client.networks(&[]).await?;
        let (stale, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(|network| {
            network.is_copy()
                && self.names.contains(&network.name)
                && !self.current.contains(&network.id)
        });
        if stale.is_empty() {
            return Ok(());
        }
        // The sandbox of the ingress network never leaves this bridge.
        if let Some(bridge) = client.network(GATEWAY_BRIDGE).await?
            && bridge.containers.contains_key("ingress-sbox")
        {
            others.retain(|other| other.id != bridge.id);
        }
        let mut services = None;
        if !client.swarm().await?.is_worker() {
            services = Some(client.services(&[]).await?);
        }
        let mut kept = Vec::new();
        for Network { id, name, .. } in stale {
            if let Some(copy) = client.local_network(&id).await?
                && !copy.has_containers()
                && !others
                    .iter()
                    .any(|other| could_be_pruned(other, &copy, services.as_deref()))
            {
                // The node's own endpoint counts as a use.
                for endpoint in copy.containers.values() {
                    if client.container(&endpoint.name).await?.is_none() {
                        client.disconnect_container(&id, &endpoint.name).await?;
                    }
                }
                client.prune_networks_like(&copy).await?;
            }
            kept.extend(client.local_network(&id).await?.map(|_| name));
        }
        ensure!(
            kept.is_empty(),
            "it keeps a copy of the removed network {}, which can't be deleted safely: restart Docker there",
            kept.join(", ")
        );
        Ok(())
    }
}

/// Whether the user could lose `other` when `copy` is pruned. Only a manager has `services`.
fn could_be_pruned(other: &Network, copy: &Network, services: Option<&[SwarmService]>) -> bool {
    let is_safe = if other.scope == "swarm" {
        // A worker only deletes its copy. The successor with the same name is too new for the filter.
        other.ingress
            || other.name == copy.name
            || services.is_none_or(|all| all.iter().any(|service| service.spec.is_on(&other.id)))
    } else {
        ["bridge", "host", "none"].contains(&&*other.name)
    };
    let mut labels = copy.labels.iter();
    !is_safe && labels.all(|(key, value)| other.labels.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn pruning_never_takes_a_users_network() {
        let network = |name: &str, scope: &str, stack: &str| -> Network {
            from_value(
                json!({"Id": name, "Name": name, "Scope": scope, "Labels": {"stack": stack}}),
            )
            .unwrap()
        };
        let service = json!({"Spec": {"TaskTemplate": {"Networks": [{"Target": "used"}]}}});
        let (copy, services) = (
            network("copy", "swarm", "shop"),
            [from_value(service).unwrap()],
        );
        for (other, on_worker, on_manager) in [
            (network("idle", "local", "shop"), true, true),
            (network("idle", "local", "blog"), false, false),
            (network("idle", "swarm", "shop"), false, true),
            (network("used", "swarm", "shop"), false, false),
            (network("bridge", "local", "shop"), false, false),
        ] {
            assert_eq!(could_be_pruned(&other, &copy, None), on_worker);
            assert_eq!(could_be_pruned(&other, &copy, Some(&services)), on_manager);
        }
        let unlabelled = Network::default();
        assert!(could_be_pruned(
            &network("idle", "local", "blog"),
            &unlabelled,
            None
        ));
    }
}
