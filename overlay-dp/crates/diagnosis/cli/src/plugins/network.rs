//! Finds or creates the network that a runtime's configuration names.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use ipnetwork::{IpNetwork, Ipv6Network};
use overlay_api::client::{get, post};
use overlay_api::{Instance, NetworkDetail, NetworkInfo};
use overlay_core::cluster_state::NetworkSpec;
use overlay_core::model::{Multicast, Name};
use serde::Deserialize;

use crate::render::families;

/// How to create the network if it doesn't exist. All hosts may have the same configuration: the
/// first one that needs the network creates it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Make {
    /// Whether to create the network even without a `subnet`. The managers then choose one.
    pub create: bool,
    /// The subnet. If it is set, the network may be created.
    pub subnet: Option<IpNetwork>,
    /// The IPv6 subnet of a dual-stack network. If it is set, the network may be created.
    pub subnet6: Option<Ipv6Network>,
    /// The gateway's address.
    pub gateway: Option<IpAddr>,
    /// The range for addresses that are assigned automatically.
    #[serde(rename = "ipRange")]
    pub ip_range: Option<IpNetwork>,
    /// Whether the network also gets an IPv6 subnet.
    pub ipv6: bool,
    /// Whether the network has no way out.
    pub internal: bool,
    /// Whether traffic between hosts is encrypted.
    pub encrypted: bool,
    /// How the network handles broadcast and multicast.
    pub multicast: Option<Multicast>,
}

impl Make {
    /// Whether the network may be created.
    pub fn wanted(&self) -> bool {
        self.create || self.subnets().next().is_some()
    }

    fn subnets(&self) -> impl Iterator<Item = IpNetwork> {
        self.subnet.into_iter().chain(self.subnet6.map(Into::into))
    }

    /// The fields that have no effect, because the existing network differs. One line each.
    pub fn differences(&self, network: &NetworkInfo) -> Vec<String> {
        let subnets: Vec<IpNetwork> = families(network).map(|(subnet, _)| subnet).collect();
        let has_subnet = |wanted: &IpNetwork| {
            let base = |subnet: &IpNetwork| (subnet.network(), subnet.prefix());
            subnets.iter().any(|it| base(it) == base(wanted))
        };
        let lacking = self.subnets().filter(|it| !has_subnet(it));
        let mut lacking: Vec<String> = lacking.map(|it| format!("the subnet {it}")).collect();
        if self.ipv6 && self.subnet6.is_none() && !subnets.iter().any(IpNetwork::is_ipv6) {
            lacking.push("IPv6".to_owned());
        }
        let gateway = self
            .gateway
            .filter(|ip| gateways(network).all(|it| it != *ip));
        lacking.extend(gateway.map(|ip| format!("the gateway {ip}")));
        let multicast = self.multicast.filter(|mode| *mode != network.multicast);
        lacking.extend(multicast.map(|mode| format!("the multicast mode '{}'", mode.name())));
        let line = |what| format!("asks for {what}, which network '{}' lacks", network.name);
        lacking.into_iter().map(line).collect()
    }

    /// Checks that an existing network gives the protection that is asked for.
    ///
    /// # Errors
    /// Fails if it should be internal or encrypted, and isn't.
    pub fn check(&self, network: &NetworkInfo) -> Result<()> {
        let name = &network.name;
        ensure!(
            network.internal || !self.internal,
            "network '{name}' of the cluster is not internal: omit 'internal', or choose another name"
        );
        ensure!(
            network.encrypted || !self.encrypted,
            "network '{name}' of the cluster is not encrypted: run 'overlay-dp network update --encrypted {name}', or omit 'encrypted'"
        );
        Ok(())
    }
}

/// Returns the network with this name. Creates it if it doesn't exist and `make` allows that.
///
/// # Errors
/// Fails if there is no such network and it can't be created, if it fails [`Make::check`], or if
/// the agent can't be reached.
pub async fn find_or_make(instance: &Instance, name: &Name, make: &Make) -> Result<NetworkInfo> {
    let network = match find(instance, name).await {
        Err(_) if make.wanted() => create(instance, name, make).await?,
        found => found?,
    };
    make.check(&network)?;
    Ok(network)
}

async fn create(instance: &Instance, name: &Name, make: &Make) -> Result<NetworkInfo> {
    let spec = NetworkSpec {
        name: name.to_string(),
        subnets: make.subnets().collect(),
        gateways: make.gateway.into_iter().collect(),
        ip_range: make.ip_range,
        ipv6: make.ipv6 || make.subnet6.is_some(),
        internal: make.internal,
        encrypted: make.encrypted,
        multicast: make.multicast,
        ..NetworkSpec::default()
    };
    let made = post(instance, "/v1/networks", &spec).await;
    match made {
        Ok(made) => Ok(made),
        // Another host may have created it in the meantime.
        Err(error) => find(instance, name).await.map_err(|_| error),
    }
}

/// Returns the network with this name.
///
/// # Errors
/// Fails if there is no such network, or if the agent can't be reached.
pub async fn find(instance: &Instance, name: &str) -> Result<NetworkInfo> {
    // The list has almost every network. The request for a single one is slower, because it may ask
    // other hosts for its endpoints.
    let known: Vec<NetworkInfo> = get(instance, "/v1/networks").await?;
    if let Some(network) = known.into_iter().find(|network| network.name == name) {
        return Ok(network);
    }
    let name: Name = name.parse()?;
    let path = format!("/v1/networks/{name}");
    let detail: NetworkDetail = get(instance, &path).await?;
    Ok(detail.network)
}

/// The network's gateways, IPv4 first.
pub fn gateways(network: &NetworkInfo) -> impl Iterator<Item = IpAddr> {
    families(network).map(|(_, gateway)| gateway)
}

/// The address with its prefix length, and the gateway of the same family. Returns `None` if the
/// address is not in a subnet of the network, such as a link-local one.
pub fn on_link(network: &NetworkInfo, ip: IpAddr) -> Option<(IpNetwork, IpAddr)> {
    let (subnet, gateway) = families(network).find(|(subnet, _)| subnet.contains(ip))?;
    Some((IpNetwork::new(ip, subnet.prefix()).ok()?, gateway))
}
