//! The routes of `podman network create --route`.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use ipnetwork::IpNetwork;
use overlay_api::NetworkInfo;
use overlay_host::{Netlink, Netns, NetnsRef};
use serde::Deserialize;

use crate::plugins::network::on_link;

/// On podman's bridges, this is the metric of the default route, and of routes without one.
const DEFAULT_METRIC: u32 = 100;

/// A static route for all containers of a network.
#[derive(Debug, Deserialize)]
pub struct Route {
    destination: IpNetwork,
    gateway: Option<IpAddr>,
    metric: Option<u32>,
}

impl Route {
    /// Says why containers can't get this route, if so.
    pub fn problem(&self, network: &NetworkInfo) -> Option<String> {
        let problem = || {
            format!(
                "has a --route to {} without a gateway in its subnet, which has no effect",
                self.destination
            )
        };
        self.usable_gateway(network).is_none().then(problem)
    }

    /// Adds the route in a container, unless it has a [problem](Route::problem).
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub async fn add(&self, network: &NetworkInfo, netns: &Path, own: &[IpAddr]) -> Result<()> {
        // The container that is the gateway has a route of its own.
        let Some(gateway) = self.usable_gateway(network).filter(|ip| !own.contains(ip)) else {
            return Ok(());
        };
        // Our default route has the kernel's metric, so a preferred one must replace it.
        let metric = self.metric.unwrap_or(DEFAULT_METRIC);
        let metric = if self.destination.prefix() == 0 && metric <= DEFAULT_METRIC {
            0
        } else {
            metric
        };
        let inside = Netns::open(&NetnsRef::Path(netns.to_owned()))?;
        Ok(Netlink::new()?
            .set_container_route(&inside, self.destination, gateway, metric)
            .await?)
    }

    fn usable_gateway(&self, network: &NetworkInfo) -> Option<IpAddr> {
        self.gateway.filter(|ip| {
            ip.is_ipv4() == self.destination.is_ipv4() && on_link(network, *ip).is_some()
        })
    }
}
