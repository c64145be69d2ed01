//! Creates a network of the cluster in Docker, through Docker's API. The request has every option,
//! so that the plugin doesn't have to guess.

mod adopt;
mod everywhere;

use std::sync::Arc;

use anyhow::{Context, Result};
use ipnetwork::IpNetwork;
use overlay_agent::{AgentHandle, refuse_swarm};
use overlay_api::docker::DockerNetwork;
use overlay_core::model::Network;
use serde_json::{Value, json};

use crate::client::Client;
use crate::endpoints::Endpoints;
use crate::ipam::Ipam;
use crate::records::Store;
use crate::{DRIVER, EVERYWHERE_OPTION, FOLLOWS, NETWORK_OPTION};

/// Creates the cluster's networks in Docker.
pub struct NetworkCreator {
    pub(crate) agent: AgentHandle,
    pub(crate) store: Arc<Store>,
    pub(crate) client: Arc<Client>,
    pub(crate) ipam: Arc<Ipam>,
    pub(crate) endpoints: Arc<Endpoints>,
    /// Held while a network is created, so that two callers don't create it twice.
    pub(crate) creating: tokio::sync::Mutex<()>,
}

impl NetworkCreator {
    /// Creates the network in Docker, with the same name, unless Docker already has it. Docker
    /// calls the plugin while it does so. With `follows`, it is removed from Docker when the
    /// cluster's network is removed.
    ///
    /// # Errors
    /// Fails if Docker doesn't reply, refuses, or has another network with that name.
    pub async fn create(&self, network: &Network, follows: bool) -> Result<DockerNetwork> {
        refuse_swarm(network)?;
        let _one = self.creating.lock().await;
        let id = match self.adopt(network, follows).await? {
            Some(id) => id,
            None => {
                let ip_range = self.ipam.spec_of(network, None)?.ip_range;
                let ask = request(network, ip_range, follows);
                let made = self.client.create_network(&ask).await;
                made.with_context(|| format!("Docker has no network '{}'", network.name))?
            }
        };
        Ok(DockerNetwork {
            name: network.name.clone(),
            id,
            subnets: network.subnets().map(|family| family.subnet).collect(),
            warning: None,
        })
    }
}

fn request(network: &Network, ip_range: Option<IpNetwork>, follows: bool) -> Value {
    let mut options = json!({NETWORK_OPTION: network.name});
    if follows {
        options[EVERYWHERE_OPTION] = json!(FOLLOWS);
    }
    let config: Vec<Value> = network
        .subnets()
        .map(|family| {
            let range = ip_range.filter(|range| range.is_ipv4() == family.subnet.is_ipv4());
            let range = range.map(|range| range.to_string()).unwrap_or_default();
            json!({"Subnet": family.subnet, "Gateway": family.gateway, "IPRange": range})
        })
        .collect();
    json!({
        "Name": network.name,
        "CheckDuplicate": true,
        "Driver": DRIVER,
        "EnableIPv6": network.ipv6.is_some(),
        "Internal": network.internal,
        "IPAM": {
            "Driver": DRIVER,
            "Config": config,
            "Options": {NETWORK_OPTION: network.name},
        },
        "Options": options,
        "Labels": network.labels,
    })
}
