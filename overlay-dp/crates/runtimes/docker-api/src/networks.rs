//! Networks, and the containers' endpoints in them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper::Method;
use ipnetwork::IpNetwork;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::client::{Client, Filters, Kind, check, escape, filters};
use crate::object::{Labels, objects};

/// How long Docker may take to connect or disconnect a container. It retries each call to a missing plugin.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(240);

objects! {
    /// A network, as in `docker network inspect`, or the request that creates one.
    pub struct Network {
        /// Its name.
        pub name: String,
        /// Its id.
        pub id: String,
        /// Empty until Swarm has allocated the network.
        pub driver: String,
        /// `local` or `swarm`.
        pub scope: String,
        /// `--internal`
        pub internal: bool,
        /// Whether plain containers can use this network of Swarm.
        pub attachable: bool,
        /// Whether it is the network through which Swarm publishes ports.
        pub ingress: bool,
        /// `--ipv6`
        #[serde(rename = "EnableIPv6")]
        pub enable_ipv6: bool,
        /// Its addresses.
        #[serde(rename = "IPAM")]
        pub ipam: Ipam,
        /// `--config-from`
        pub config_from: ConfigFrom,
        /// `--label`
        pub labels: Labels,
        /// `-o`
        pub options: Labels,
        /// The endpoints of running containers, by container id.
        pub containers: BTreeMap<String, Attached>,
    }

    /// Where a network has its settings from.
    pub struct ConfigFrom {
        /// The other network's name, if there is one.
        pub network: String,
    }

    /// How a network's addresses are assigned.
    pub struct Ipam {
        /// `--ipam-driver`
        pub driver: String,
        /// The subnets.
        pub config: Vec<IpamPool>,
    }

    /// One subnet.
    pub struct IpamPool {
        /// In CIDR notation.
        pub subnet: String,
        /// Empty if it was not set by the user.
        pub gateway: String,
        /// `--ip-range`, or empty.
        #[serde(rename = "IPRange")]
        pub ip_range: String,
    }

    /// The endpoint of a container, as its network lists it.
    pub struct Attached {
        /// The container's name.
        pub name: String,
        /// The endpoint's id.
        #[serde(rename = "EndpointID")]
        pub endpoint_id: String,
        /// Its MAC address.
        pub mac_address: String,
        /// In CIDR notation, or empty.
        #[serde(rename = "IPv4Address")]
        pub ipv4_address: String,
        /// In CIDR notation, or empty.
        #[serde(rename = "IPv6Address")]
        pub ipv6_address: String,
    }

    /// A container's settings in one network.
    pub struct InNetwork {
        /// `--network-alias`
        pub aliases: Vec<String>,
        /// From Docker 25 on: its name, aliases, short id and hostname.
        #[serde(rename = "DNSNames")]
        pub dns_names: Option<Vec<String>>,
        /// `--link`, each as `NAME` or `NAME:ALIAS`.
        pub links: Vec<String>,
        /// `--driver-opt`
        pub driver_opts: Labels,
        /// From Docker 28 on: networks with higher values come first, for the default route and for names.
        pub gw_priority: i64,
        /// Empty while the container isn't running.
        #[serde(rename = "EndpointID")]
        pub endpoint_id: String,
        /// Docker looks the network up by its name if this is empty.
        #[serde(rename = "NetworkID")]
        pub network_id: String,
        /// The requested or generated MAC address.
        pub mac_address: String,
        /// Empty while the container isn't running.
        #[serde(rename = "IPAddress")]
        pub ip_address: String,
        /// The same for IPv6.
        #[serde(rename = "GlobalIPv6Address")]
        pub ipv6_address: String,
        /// The addresses that the container has asked for, or that Swarm has assigned to it.
        #[serde(rename = "IPAMConfig")]
        pub requested: RequestedAddresses,
    }

    /// The addresses that an endpoint is to have.
    pub struct RequestedAddresses {
        /// `--link-local-ip`
        #[serde(rename = "LinkLocalIPs")]
        pub link_local_ips: Vec<String>,
        /// `--ip`
        #[serde(rename = "IPv4Address")]
        pub ipv4_address: String,
    }
}

impl Network {
    /// Whether Swarm has given it its subnets. Until then, Docker shows no driver, and starts no task on it.
    pub fn is_allocated(&self) -> bool {
        !self.driver.is_empty()
    }

    /// Whether a container on this node uses it. Docker also lists the node's own endpoint, and detached ones.
    pub fn has_containers(&self) -> bool {
        let mut ids = self.containers.keys();
        ids.any(|id| !id.starts_with("lb-") && !id.starts_with("ep-"))
    }

    /// The subnets, as far as they have been assigned.
    pub fn subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let pools = self.ipam.config.iter();
        pools.filter_map(|pool| pool.subnet.parse().ok())
    }

    /// Whether this is a node's copy of one of Swarm's networks. Only a copy has peers, which include that node.
    pub fn is_copy(&self) -> bool {
        self.unknown.get("Peers").is_some_and(Value::is_array)
    }
}

impl From<IpNetwork> for IpamPool {
    fn from(subnet: IpNetwork) -> Self {
        Self {
            subnet: subnet.to_string(),
            ..Self::default()
        }
    }
}

impl Attached {
    /// The endpoint's addresses.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        let both = [&self.ipv4_address, &self.ipv6_address].into_iter();
        both.filter_map(|text| Some(text.parse::<IpNetwork>().ok()?.ip()))
    }
}

impl InNetwork {
    /// The IPv4 address that the container has, or is going to have.
    pub fn ip(&self) -> Option<IpAddr> {
        let requested = || self.requested.ipv4_address.parse().ok();
        self.ip_address.parse().ok().or_else(requested)
    }
}

impl Client {
    /// Returns `None` if there is no such network.
    pub async fn network(&self, id: &str) -> Result<Option<Network>> {
        self.inspect(Kind::Network, id).await
    }

    /// This node's copy of one of Swarm's networks. Unlike [`Client::network`], this ignores what only Swarm has.
    pub async fn local_network(&self, id: &str) -> Result<Option<Network>> {
        Ok(self.network(id).await?.filter(Network::is_copy))
    }

    /// Deletes all unused networks that have this one's labels, and are no newer. On a manager, these include
    /// Swarm's. Docker has no filter for a name or id.
    pub async fn prune_networks_like(&self, network: &Network) -> Result<()> {
        let labels = network.labels.iter();
        let labels = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
        let created = network
            .unknown
            .get("Created")
            .context("Docker does not show the network's age")?;
        let wanted = filters(&json!({"label": labels, "until": [created]}));
        self.post(&format!("/networks/prune?{wanted}"), &json!({}))
            .await
            .map(drop)
    }

    /// The networks that match the filters.
    pub async fn networks(&self, filters: Filters<'_>) -> Result<Vec<Network>> {
        self.list("/networks?", filters).await
    }

    /// Swarm's networks. A worker only lists those that it has tasks on, and so does a manager that
    /// can't reach the leader.
    pub async fn swarm_networks(&self) -> Result<Vec<Network>> {
        self.networks(&[("scope", "swarm")]).await
    }

    /// Creates a network, and returns its id.
    pub async fn create_network(&self, request: &impl Serialize) -> Result<String> {
        self.create("/networks/create", request).await
    }

    /// Connects a container to a network. For a stopped container, that replaces its settings there.
    pub async fn connect_container(
        &self,
        network: &str,
        container: &str,
        settings: &InNetwork,
    ) -> Result<()> {
        let body = json!({"Container": container, "EndpointConfig": settings});
        let path = format!("/networks/{}/connect", escape(network));
        self.change_endpoint(&path, &body).await
    }

    /// Disconnects a container, even from a network that no longer exists.
    pub async fn disconnect_container(&self, network: &str, container: &str) -> Result<()> {
        let body = json!({"Container": container, "Force": true});
        let path = format!("/networks/{}/disconnect", escape(network));
        self.change_endpoint(&path, &body).await
    }

    async fn change_endpoint(&self, path: &str, body: &Value) -> Result<()> {
        let request = self.exchange(Method::POST, path, Some(body));
        let response = timeout(ENDPOINT_TIMEOUT, request).await;
        let (status, body) =
            response.with_context(|| format!("Docker does not answer {path}"))??;
        check(status, &body)
    }
}
