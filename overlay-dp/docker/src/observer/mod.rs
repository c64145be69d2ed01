//! Reads what the [model](crate::model) needs to know from Docker and from the cluster state.

mod identity;
mod resolver;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use ipnetwork::IpNetwork;
use parking_lot::Mutex;

pub use identity::STACK_LABEL;
pub use resolver::ready_tasks;
pub use watch::{cluster_view, follow_docker};

use crate::client::{Client, NetworkSettings};
use crate::model::{Attachment, Container, GatewayBridge, Outcome, Running};
use crate::network::short;

/// The name of Docker's network for the gateway bridge, and by default of the bridge.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The option that names a network's bridge.
const IFNAME_OPTION: &str = "com.docker.network.bridge.name";
/// The number of networks after which the cache of their kinds starts over.
const MAX_CACHED_NETWORKS: usize = 1024;

/// Reads Docker's lists.
pub struct Observer {
    client: Arc<Client>,
    /// By network id: the prefix length of the ingress network, and `None` for all others.
    ingress_prefixes: Mutex<BTreeMap<String, Option<u8>>>,
    /// The id of the gateway bridge's network. Given its name, a manager also asks Swarm's leader.
    bridge_id: Mutex<Option<String>>,
}

impl Observer {
    /// Starts with an empty cache.
    pub fn new(client: &Arc<Client>) -> Observer {
        Observer {
            client: Arc::clone(client),
            ingress_prefixes: Mutex::default(),
            bridge_id: Mutex::default(),
        }
    }

    /// Finds the container that an endpoint is joining. Docker doesn't name it to a plugin, and holds its
    /// lock. But a network lists its endpoints with their containers' names, and the list of containers
    /// has labels.
    pub async fn identify(
        &self,
        endpoint: &str,
        attachment: &Attachment,
    ) -> Result<Option<Container>> {
        let listed = self.endpoints(&attachment.network).await?;
        let Some((_, name)) = listed.and_then(|mut listed| listed.remove(endpoint)) else {
            return Ok(None);
        };
        let Some(found) = self.client.container_named(&name).await? else {
            return Ok(None);
        };
        let container = identity::from_labels(found.labels.as_ref(), attachment.is_swarm);
        let mesh = self
            .mesh_address(&container, &found.network_settings)
            .await?;
        Ok(Some(Container {
            id: found.id,
            name,
            mesh,
            ..container
        }))
    }

    /// Reads the container `id`, if it has this endpoint.
    pub async fn inspect(
        &self,
        endpoint: &str,
        id: String,
        is_swarm: bool,
    ) -> Result<Option<Container>> {
        // A request that waits for a starting task's lock delays Docker's own handling of an exit, and so
        // widens the race that `revive::kill_if_stranded` repairs.
        if is_swarm && self.client.is_unstarted(&id).await? {
            return Ok(None);
        }
        let Some(found) = self.client.container(&id).await? else {
            return Ok(None);
        };
        let (settings, state) = (&found.network_settings, &found.state);
        let mut networks = settings.networks.iter();
        let Some((network, here)) = networks.find(|(_, here)| here.endpoint_id == endpoint) else {
            return Ok(None);
        };
        let container = identity::from_labels(found.config.labels.as_ref(), is_swarm);
        let running = (state.pid > 0).then(|| Running {
            pid: state.pid,
            network: network.clone(),
            // Docker's resolver serves the aliases of Swarm's networks.
            aliases: here
                .aliases
                .clone()
                .filter(|_| !is_swarm)
                .unwrap_or_default(),
            udp_ports: settings.udp_ports().collect(),
            is_starting: state
                .health
                .iter()
                .any(|health| health.status == "starting"),
        });
        let name = found.name.trim_start_matches('/').to_owned();
        let mesh = self.mesh_address(&container, settings).await?;
        Ok(Some(Container {
            id,
            name,
            mesh,
            running,
            ..container
        }))
    }

    /// See [`Outcome::Endpoints`].
    pub async fn endpoints(
        &self,
        network: &str,
    ) -> Result<Option<BTreeMap<String, (String, String)>>> {
        Ok(self.client.network(network).await?.map(|network| {
            let containers = network.containers.into_iter().flatten();
            containers
                .map(|(id, attached)| (attached.endpoint_id, (id, attached.name)))
                .collect()
        }))
    }

    /// Reads who is on the gateway bridge. Docker answers even while it starts a container.
    pub async fn gateway_bridge(&self) -> Result<GatewayBridge> {
        let known = self.bridge_id.lock().clone();
        let mut found = self
            .client
            .network(known.as_deref().unwrap_or(GATEWAY_BRIDGE))
            .await?;
        if known.is_some() && found.is_none() {
            found = self.client.network(GATEWAY_BRIDGE).await?;
        }
        *self.bridge_id.lock() = found.as_ref().map(|network| network.id.clone());
        let Some(network) = found else {
            return Ok(empty_bridge());
        };
        let ifname = network
            .options
            .and_then(|mut options| options.remove(IFNAME_OPTION));
        let containers = network.containers.into_iter().flatten();
        Ok(GatewayBridge {
            ifname: ifname.unwrap_or_else(|| format!("br-{}", short(&network.id))),
            addresses: containers
                .map(|(id, attached)| (id, attached.ips().collect()))
                .collect(),
        })
    }

    /// Reads the VIPs in a network.
    pub async fn vips(&self, network: &str) -> Result<Outcome> {
        let network = self.client.network_with_services(network).await?;
        let services = network
            .and_then(|network| network.services)
            .into_iter()
            .flatten();
        Ok(Outcome::Vips(
            services
                .map(|(name, service)| (name, service.vip.parse().ok()))
                .collect(),
        ))
    }

    /// A task's address in Docker's ingress network. Swarm assigns it before the task starts.
    async fn mesh_address(
        &self,
        container: &Container,
        settings: &NetworkSettings,
    ) -> Result<Option<IpNetwork>> {
        for (name, attached) in settings.networks.iter().filter(|_| container.is_task) {
            let id = if attached.network_id.is_empty() {
                name
            } else {
                &attached.network_id
            };
            if let Some(prefix) = self.ingress_prefix(id).await? {
                let ip = attached
                    .ip()
                    .context("Docker shows no address in its ingress network")?;
                return Ok(Some(IpNetwork::new(ip, prefix)?));
            }
        }
        Ok(None)
    }

    async fn ingress_prefix(&self, id: &str) -> Result<Option<u8>> {
        if let Some(prefix) = self.ingress_prefixes.lock().get(id) {
            return Ok(*prefix);
        }
        let Some(network) = self.client.network(id).await? else {
            return Ok(None);
        };
        let prefix = network
            .subnets()
            .next()
            .filter(|_| network.ingress)
            .map(|subnet| subnet.prefix());
        let mut cache = self.ingress_prefixes.lock();
        if cache.len() >= MAX_CACHED_NETWORKS {
            cache.clear();
        }
        cache.insert(network.id, prefix);
        Ok(prefix)
    }
}

/// The gateway bridge before any container has needed it.
pub fn empty_bridge() -> GatewayBridge {
    GatewayBridge {
        ifname: GATEWAY_BRIDGE.to_owned(),
        ..GatewayBridge::default()
    }
}
