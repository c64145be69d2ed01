//! Describes the networks of a container.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use overlay_api::ingress::GATEWAY_BRIDGE;
use overlay_core::policy::labels::{DockerNetwork, unqualified};

use super::identity::{COMPOSE_PROJECT, STACK_LABEL};
use super::{Observer, remember};
use crate::client::{Network, NetworkSettings};
use crate::model::Container;
use crate::{DOCKERS_DRIVER, is_our_driver};

/// The label with a network's name in its Compose file.
const COMPOSE_NETWORK: &str = "com.docker.compose.network";
/// The option that lets a bridge's containers reach each other.
const ICC_OPTION: &str = "com.docker.network.bridge.enable_icc";

impl Observer {
    /// Adds a container's networks, and its address in Docker's ingress network. Swarm assigns that before
    /// the task starts.
    pub(super) async fn add_networks(
        &self,
        container: &mut Container,
        settings: &NetworkSettings,
    ) -> Result<()> {
        let (stack, all) = (
            container.labels.stack.as_deref(),
            &mut container.labels.networks,
        );
        let (mut needs_bridge, mut is_ours_internal) = (false, true);
        for (name, attached) in &settings.networks {
            let id = if attached.network_id.is_empty() {
                name
            } else {
                &attached.network_id
            };
            let Some(network) = self.network(id).await? else {
                // A worker only gets one of Swarm's networks when the container's turn comes to join it.
                all.push(DockerNetwork {
                    name: name.clone(),
                    ..DockerNetwork::default()
                });
                continue;
            };
            needs_bridge |= network.driver == DOCKERS_DRIVER && !network.internal;
            is_ours_internal &= network.internal || !is_our_driver(&network.driver);
            if let Some(subnet) = network.subnets().next().filter(|_| network.ingress) {
                let ip = attached
                    .ip()
                    .context("Docker shows no address in its ingress network")?;
                container.mesh = Some(IpNetwork::new(ip, subnet.prefix())?);
            } else {
                let ips = attached
                    .ip()
                    .into_iter()
                    .chain(attached.ipv6_address.parse().ok())
                    .collect();
                all.push(DockerNetwork {
                    ips,
                    has_priority: attached.gw_priority != 0,
                    ..describe(&network, stack)
                });
            }
        }
        // Otherwise one of our endpoints relies on the bridge, and the host filters it.
        if needs_bridge
            && is_ours_internal
            && let Some(bridge) = self.bridge_network().await?
        {
            let own = bridge.containers.get(&container.id).into_iter();
            let ips = own.flat_map(|attached| attached.ips()).collect();
            all.push(DockerNetwork {
                ips,
                key: Some(GATEWAY_BRIDGE.to_owned()),
                ..describe(&bridge, None)
            });
        }
        Ok(())
    }

    /// A network, without its containers. One with the same id never changes.
    pub async fn network(&self, id: &str) -> Result<Option<Arc<Network>>> {
        if let Some(known) = self.networks.lock().get(id) {
            return Ok(Some(Arc::clone(known)));
        }
        let found = self.client.network(id).await?;
        Ok(found.map(|network| {
            remember(
                &self.networks,
                network.id.clone(),
                Network {
                    containers: Default::default(),
                    ..network
                },
            )
        }))
    }
}

fn describe(network: &Network, stack: Option<&str>) -> DockerNetwork {
    let label = |key| network.labels.get(key).map(String::as_str);
    let is_in_stack = stack.is_some() && label(STACK_LABEL).or(label(COMPOSE_PROJECT)) == stack;
    let key = label(COMPOSE_NETWORK)
        .filter(|_| is_in_stack)
        .or(unqualified(stack, &network.name));
    // Older daemons omit the gateway of a subnet that the user has chosen. It is the first address then.
    let gateways = network.ipam.config.iter().filter_map(|pool| {
        let given = pool.gateway.parse().map(|gateway: IpNetwork| gateway.ip());
        given
            .ok()
            .or_else(|| pool.subnet.parse::<IpNetwork>().ok()?.iter().nth(1))
    });
    DockerNetwork {
        name: network.name.clone(),
        key: key.map(str::to_owned),
        is_in_stack,
        is_foreign: !is_our_driver(&network.driver),
        isolates_peers: network
            .options
            .get(ICC_OPTION)
            .is_some_and(|value| value == "false"),
        is_lan: ["macvlan", "ipvlan"].contains(&network.driver.as_str()),
        has_priority: false,
        subnets: network.subnets().collect(),
        gateways: gateways.collect(),
        ips: Vec::new(),
    }
}
