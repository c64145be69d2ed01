//! Docker's networks and containers, with the fields that the plugin needs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use overlay_api::{PortProtocol, Publish};
use overlay_core::model::PortCount;
use serde::Deserialize;

/// A network, as in `docker network inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    pub name: String,
    pub id: String,
    pub driver: String,
    pub internal: bool,
    /// Whether it is the network through which Swarm publishes ports.
    pub ingress: bool,
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    pub labels: Option<BTreeMap<String, String>>,
    /// `-o`
    pub options: Option<BTreeMap<String, String>>,
    /// The endpoints of running containers, by container id.
    pub containers: Option<BTreeMap<String, Attached>>,
    /// Swarm's services with tasks that have been ready, by name. Only in a verbose response.
    pub services: Option<BTreeMap<String, Service>>,
}

/// A service of Swarm in one network.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Not an address if the service uses DNS round robin.
    #[serde(rename = "VIP")]
    pub vip: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Ipam {
    pub config: Option<Vec<IpamPool>>,
}

/// The subnet of one address family.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamPool {
    pub subnet: String,
    /// Empty if it was not set by the user.
    pub gateway: String,
}

/// The endpoint of a container.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attached {
    pub name: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    pub mac_address: String,
    /// In CIDR notation, or empty.
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    /// In CIDR notation, or empty.
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// A container, as in `docker inspect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    pub name: String,
    /// The image's id.
    pub image: String,
    pub config: Config,
    pub host_config: HostConfig,
    pub state: State,
    pub network_settings: NetworkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    pub labels: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostConfig {
    /// `--restart`
    pub restart_policy: RestartPolicy,
    /// `--dns`
    pub dns: Option<Vec<String>>,
    /// `container:ID` if it shares another container's namespace.
    pub network_mode: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestartPolicy {
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct State {
    /// 0 if the container isn't running.
    pub pid: u32,
    /// Why the container could not be started; empty if there was no error.
    pub error: String,
    /// Absent without a health check.
    pub health: Option<Health>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    /// `starting`, `healthy` or `unhealthy`.
    pub status: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkSettings {
    /// The file of the container's network namespace.
    pub sandbox_key: PathBuf,
    pub networks: BTreeMap<String, InNetwork>,
    /// The ports that Docker publishes, by the container's port, such as `53/udp`.
    pub ports: Option<BTreeMap<String, Option<Vec<HostPort>>>>,
}

/// The host's side of a port that Docker publishes.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostPort {
    pub host_ip: String,
    pub host_port: String,
}

/// A container's settings in one network.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InNetwork {
    pub aliases: Option<Vec<String>>,
    /// From Docker 25 on: its name, aliases, short id and hostname.
    #[serde(rename = "DNSNames")]
    pub dns_names: Option<Vec<String>>,
    /// `--link`, each as `NAME` or `NAME:ALIAS`.
    pub links: Option<Vec<String>>,
    pub driver_opts: Option<BTreeMap<String, String>>,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Empty while the container isn't running.
    #[serde(rename = "IPAddress")]
    pub ip_address: String,
    #[serde(rename = "GlobalIPv6Address")]
    pub ipv6_address: String,
    /// The addresses that the container has asked for.
    #[serde(rename = "IPAMConfig")]
    pub requested: serde_json::Value,
}

impl InNetwork {
    /// The IPv4 address that the container has, or is going to have.
    pub fn ip(&self) -> Option<IpAddr> {
        let requested = || self.requested["IPv4Address"].as_str()?.parse().ok();
        self.ip_address.parse().ok().or_else(requested)
    }
}

/// A container, as in `docker ps`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Listed {
    pub id: String,
    /// Each with a leading slash.
    pub names: Vec<String>,
    #[serde(rename = "ImageID")]
    pub image_id: String,
    pub host_config: HostConfig,
    pub labels: Option<BTreeMap<String, String>>,
    pub network_settings: NetworkSettings,
}

impl Network {
    /// The subnets, as far as they have been assigned.
    pub fn subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let pools = self.ipam.config.iter().flatten();
        pools.filter_map(|pool| pool.subnet.parse().ok())
    }
}

impl NetworkSettings {
    /// The UDP ports that Docker publishes.
    pub fn udp_ports(&self) -> impl Iterator<Item = Publish> {
        self.ports.iter().flatten().flat_map(|(port, bindings)| {
            bindings.iter().flatten().filter_map(|binding| {
                Some(Publish {
                    host_ip: binding.host_ip.parse().ok(),
                    host_port: binding.host_port.parse().ok()?,
                    port: port.strip_suffix("/udp")?.parse().ok()?,
                    protocol: PortProtocol::Udp,
                    count: PortCount::ONE,
                })
            })
        })
    }
}

impl Attached {
    /// The endpoint's addresses.
    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        let both = [&self.ipv4_address, &self.ipv6_address].into_iter();
        both.filter_map(|text| Some(text.parse::<IpNetwork>().ok()?.ip()))
    }
}

impl Listed {
    /// The container's name.
    pub fn name(&self) -> Option<&str> {
        // The names of links have another slash.
        let mut names = self.names.iter().map(|it| it.trim_start_matches('/'));
        names.find(|it| !it.contains('/'))
    }
}
