//! Keeps the subnets of new networks clear of this host's routes and of other hosts' LANs.
//!
//! The managers choose IPv4 subnets from 10.0.0.0/8 only, and managers of all releases must decide
//! alike. So a subnet of another private range is chosen here, and requested as if it were given.

mod lans;

use anyhow::{Result, bail};
use ipnetwork::IpNetwork;
use overlay_cluster::{Cluster, Error};
use overlay_core::cluster_state::{MAX_PIECES, NetworkSpec, Refusal};
use overlay_core::model::{Network, overlap};
use overlay_host::{HostRoutes, Netlink};

pub use lans::ClusterLans;

use crate::ifnames::ROUTER_PREFIX;

/// How often to choose again if other requests take the chosen subnet first.
const ATTEMPTS: usize = 64;

/// What this host routes, apart from the cluster's own networks.
pub struct Routes {
    /// Destinations and interfaces of the main table. No subnet may overlap these.
    main: Vec<(IpNetwork, String)>,
    /// Destinations of all tables and rules. Only subnets that the user gives may overlap these,
    /// unless nothing else is left.
    all: Vec<IpNetwork>,
}

impl Routes {
    /// Reads the routes from the kernel. The `reserved` subnets count as routes of another table.
    pub(crate) async fn read(reserved: Vec<IpNetwork>) -> Result<Routes> {
        let HostRoutes { main, mut all } = Netlink::new()?.host_routes(ROUTER_PREFIX).await?;
        all.extend(reserved);
        Ok(Routes { main, all })
    }

    /// The IPv4 destinations of the main table, without the default route.
    pub fn destinations(&self) -> impl Iterator<Item = IpNetwork> {
        self.main
            .iter()
            .map(|(route, _)| *route)
            .filter(|route| route.is_ipv4() && route.prefix() > 1)
    }

    /// Checks a subnet that the user has given.
    pub fn check(&self, subnet: IpNetwork) -> Result<()> {
        let mut main = self.main.iter();
        if let Some((route, interface)) = main.find(|(route, _)| overlap(*route, subnet)) {
            bail!(
                "{subnet} overlaps this host's route {route} (dev {interface}): choose another \
                 --subnet"
            );
        }
        Ok(())
    }

    /// Chooses a private IPv4 subnet that overlaps no network, no route and none of `taken`.
    pub fn choose(&self, cluster: &Cluster, taken: &[IpNetwork]) -> Result<IpNetwork> {
        let free = |mut avoid: Vec<IpNetwork>| {
            avoid.extend(taken);
            cluster.state(|state| state.free_subnet(&avoid))
        };
        if let Some(subnet) = free(self.all.clone()) {
            return Ok(subnet);
        }
        let Some(subnet) = free(self.main.iter().map(|(route, _)| *route).collect()) else {
            bail!(
                "no /24 of 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16 is free here: give a \
                 --subnet"
            );
        };
        tracing::warn!(%subnet, "all private ranges are routed: the subnet hides a part of them");
        Ok(subnet)
    }
}

/// Creates a network, with subnets that this host doesn't route elsewhere unless they are given.
pub async fn create(cluster: &Cluster, spec: NetworkSpec, routes: &Routes) -> Result<Network> {
    for subnet in spec
        .subnets
        .iter()
        .filter(|subnet| spec.swarm_subnet() != Some(**subnet))
    {
        routes.check(*subnet)?;
    }
    // The managers refuse a given subnet that overlaps anything in this list.
    let is_given = |route| spec.subnets.iter().any(|subnet| overlap(*subnet, route));
    let mut avoid = routes.all.clone();
    avoid.retain(|route| is_private(*route) && !is_given(*route));
    let has_ipv4 = spec.subnets.iter().any(IpNetwork::is_ipv4);
    let wants_ipv4 = !has_ipv4 && (spec.ipv6 || spec.subnets.is_empty());
    if wants_ipv4 && avoid.len() <= MAX_PIECES {
        match cluster.network_create(spec.clone(), avoid.clone()).await {
            Err(Error::Refused(Refusal::NoSubnet)) => {}
            done => return Ok(done?),
        }
    }
    avoid.retain(|route| spec.ipv6 && route.is_ipv6());
    let mut taken = Vec::new();
    loop {
        let chosen = wants_ipv4.then(|| routes.choose(cluster, &taken));
        let chosen = chosen.transpose()?;
        let mut spec = spec.clone();
        spec.subnets.extend(chosen);
        match cluster.network_create(spec, avoid.clone()).await {
            Err(Error::Refused(Refusal::Overlap { subnet, other, .. }))
                if chosen == Some(subnet) && taken.len() < ATTEMPTS =>
            {
                taken.push(other);
            }
            done => return Ok(done?),
        }
    }
}

/// Whether a route is in a range from which subnets are chosen. Wider ones count as default routes.
fn is_private(route: IpNetwork) -> bool {
    match route {
        IpNetwork::V4(route) => route.network().is_private(),
        IpNetwork::V6(route) => route.network().is_unique_local(),
    }
}
