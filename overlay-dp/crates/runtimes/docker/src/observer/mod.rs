//! Reads what the [model](crate::model) needs to know from Docker and from the cluster state.

mod endpoint_options;
mod identity;
mod labels;
mod networks;
mod tasks;
mod watch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use overlay_api::ingress::GATEWAY_BRIDGE;
use parking_lot::Mutex;

pub use identity::{SERVICE_LABEL, STACK_LABEL};
pub use labels::{
    BIND, CHECK, HOLD, PREFER_LOCAL, RESOLVE_UNREADY, STICKY, bound_port, is_service_label,
    unenforced_policies, unknown_label,
};
pub use watch::{cluster_view, follow_docker};

use crate::client::{Client, Network};
use crate::model::{Attachment, Container, GatewayBridge, Running};
use crate::wire::short;

/// The option that names a network's bridge.
const IFNAME_OPTION: &str = "com.docker.network.bridge.name";
/// The number of entries after which a cache starts over.
const MAX_CACHED: usize = 1024;

/// Objects that never change, by their ids.
type Cache<T> = Mutex<BTreeMap<String, Arc<T>>>;

/// Reads Docker's lists.
pub struct Observer {
    client: Arc<Client>,
    networks: Cache<Network>,
    /// The relevant labels of images.
    images: Cache<BTreeMap<String, String>>,
    /// The id of the gateway bridge's network. Given its name, a manager also asks Swarm's leader.
    bridge_id: Mutex<Option<String>>,
    /// Where this process finds the running daemon's file of tasks.
    tasks_file: Mutex<Option<PathBuf>>,
    /// Why Docker is out of reach, if this host needs it.
    unreachable: Mutex<Option<String>>,
}

impl Observer {
    /// Starts with an empty cache.
    pub fn new(client: &Arc<Client>) -> Observer {
        Observer {
            client: Arc::clone(client),
            networks: Mutex::default(),
            images: Mutex::default(),
            bridge_id: Mutex::default(),
            tasks_file: Mutex::default(),
            unreachable: Mutex::default(),
        }
    }

    /// The cause and the remedy, while this host needs Docker and can't connect to it.
    pub fn unreachable(&self) -> Option<String> {
        self.unreachable.lock().clone()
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
        let identity = self
            .read_labels(found.labels, &found.image_id, attachment.is_swarm)
            .await?;
        let mut container = Container {
            id: found.id,
            name,
            ..identity
        };
        if container.is_task || container.labels.has_policies() {
            // Docker lists neither a network that is being connected, nor any ids before the first start.
            let mut settings = found.network_settings;
            if let Some(network) = self.network(&attachment.network).await? {
                settings
                    .networks
                    .entry(network.name.clone())
                    .or_default()
                    .network_id
                    .clone_from(&network.id);
            }
            self.add_networks(&mut container, &settings).await?;
        }
        Ok(Some(container))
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
        let mut networks = settings.networks.values();
        let Some(here) = networks.find(|here| here.endpoint_id == endpoint) else {
            return Ok(None);
        };
        let identity = self
            .read_labels(found.config.labels, &found.image, is_swarm)
            .await?;
        let running = (state.pid > 0).then(|| Running {
            pid: state.pid,
            hostname: found.config.hostname,
            // Docker's resolver serves the aliases of Swarm's networks.
            aliases: if is_swarm {
                Vec::new()
            } else {
                endpoint_options::aliases(here)
            },
            udp_ports: settings.udp_ports().collect(),
            // Docker also calls a container unhealthy while it is paused, which Swarm ignores.
            is_unhealthy: state.health.iter().any(|health| {
                health.status == "starting"
                    || health.status == "unhealthy" && health.failing_streak > 0
            }),
        });
        let name = found.name.trim_start_matches('/').to_owned();
        let mut container = Container {
            id,
            name,
            running,
            ..identity
        };
        self.add_networks(&mut container, settings).await?;
        container.labels.links = endpoint_options::links(here);
        let mut release = None;
        if !here.driver_opts.is_empty() {
            release = self.client.release().await?;
        }
        container.labels.ignored_options = endpoint_options::ignored(here, release);
        let mut servers = found.host_config.dns.unwrap_or_default();
        if servers.is_empty() {
            servers = self.client.daemon().await?.dns_servers();
        }
        container.labels.dns_servers = servers.iter().filter_map(|ip| ip.parse().ok()).collect();
        Ok(Some(container))
    }

    /// See [`Outcome::Endpoints`](crate::model::Outcome::Endpoints).
    pub async fn endpoints(
        &self,
        network: &str,
    ) -> Result<Option<BTreeMap<String, (String, String)>>> {
        Ok(self.client.network(network).await?.map(|network| {
            let containers = network.containers.into_iter();
            containers
                .map(|(id, attached)| (attached.endpoint_id, (id, attached.name)))
                .collect()
        }))
    }

    /// Reads who is on the gateway bridge. Docker answers even while it starts a container.
    pub async fn gateway_bridge(&self) -> Result<GatewayBridge> {
        let Some(network) = self.bridge_network().await? else {
            return Ok(empty_bridge());
        };
        let ifname = network.options.get(IFNAME_OPTION).cloned();
        let containers = network.containers.into_iter();
        Ok(GatewayBridge {
            ifname: ifname.unwrap_or_else(|| format!("br-{}", short(&network.id))),
            addresses: containers
                .map(|(id, attached)| (id, attached.ips().collect()))
                .collect(),
        })
    }

    async fn bridge_network(&self) -> Result<Option<Network>> {
        let known = self.bridge_id.lock().clone();
        let mut found = self
            .client
            .network(known.as_deref().unwrap_or(GATEWAY_BRIDGE))
            .await?;
        if known.is_some() && found.is_none() {
            found = self.client.network(GATEWAY_BRIDGE).await?;
        }
        *self.bridge_id.lock() = found.as_ref().map(|network| network.id.clone());
        Ok(found)
    }

    /// See [`identity::from_labels`].
    async fn read_labels(
        &self,
        labels: BTreeMap<String, String>,
        image: &str,
        is_swarm: bool,
    ) -> Result<Container> {
        let mut inherited = self.images.lock().get(image).cloned();
        if inherited.is_none() && labels.keys().any(|key| identity::is_relevant(key)) {
            let found = self.client.image(image).await?.unwrap_or_default();
            let all = found.config.labels.into_iter();
            let relevant = all.filter(|(key, _)| identity::is_relevant(key));
            inherited = Some(remember(&self.images, image.to_owned(), relevant.collect()));
        }
        Ok(identity::from_labels(
            &labels,
            &inherited.unwrap_or_default(),
            is_swarm,
        ))
    }
}

fn remember<T>(cache: &Cache<T>, id: String, object: T) -> Arc<T> {
    let mut cache = cache.lock();
    if cache.len() >= MAX_CACHED {
        cache.clear();
    }
    Arc::clone(cache.entry(id).or_insert(Arc::new(object)))
}

/// The gateway bridge before any container has needed it.
pub fn empty_bridge() -> GatewayBridge {
    GatewayBridge {
        ifname: GATEWAY_BRIDGE.to_owned(),
        ..GatewayBridge::default()
    }
}
