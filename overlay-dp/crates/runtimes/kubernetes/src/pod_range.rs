//! Compares the pods' subnets with the node's `podCIDRs`.
//!
//! Pods don't get their addresses from these. But they are parts of the cluster's range, by which
//! kube-proxy tells pods from outside clients.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use hyper::Method;
use ipnetwork::IpNetwork;
use overlay_cluster::Cluster;
use overlay_core::backoff::Backoff;
use overlay_core::model::{Network, is_same_name, overlap};
use tokio::time::sleep;

use crate::{ApiServer, OBJECT};

/// The delays between requests for the node. Some clusters never assign ranges.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));
/// How often the networks are compared for the log.
const LOG_PERIOD: Duration = Duration::from_secs(10);
/// The prefix lengths that a cluster's range is taken to have at most, for IPv4 and IPv6. A subnet
/// may be another part of that range than this node's.
const CLUSTER_PREFIX: (u8, u8) = (16, 48);

/// The node's ranges, and the networks that pods are on.
#[derive(Clone)]
pub struct PodRange {
    cluster: Cluster,
    networks: Vec<String>,
    /// Kubernetes never changes them once they are set.
    ranges: Arc<OnceLock<Vec<IpNetwork>>>,
}

impl PodRange {
    /// Starts a task that fetches the ranges of `node`, and logs the [problems](Self::problems).
    pub fn start(
        server: ApiServer,
        node: &str,
        cluster: Cluster,
        networks: Vec<String>,
    ) -> PodRange {
        let range = PodRange {
            cluster,
            networks,
            ranges: Arc::default(),
        };
        tokio::spawn(range.clone().run(server, node.to_owned()));
        range
    }

    /// One line for each subnet that is outside the cluster's range. If there are several networks,
    /// one that fits is enough.
    pub fn problems(&self) -> Vec<String> {
        let mut networks = self.cluster.networks();
        networks.retain(|it| {
            self.networks
                .iter()
                .any(|name| is_same_name(name, &it.name))
        });
        let subnets = networks.iter().flat_map(Network::subnets);
        let subnets: Vec<IpNetwork> = subnets.map(|family| family.subnet).collect();
        let ranges = self.ranges.get().into_iter().flatten();
        let problem = |range: &IpNetwork| {
            let subnet = misfit(*range, &subnets)?;
            Some(format!(
                "pods have addresses of {subnet}, but this node's podCIDR {range} shows that the cluster's range is \
                 another one, so kube-proxy takes them for outside clients: create their network with that range"
            ))
        };
        ranges.filter_map(problem).collect()
    }

    async fn run(self, server: ApiServer, node: String) {
        let mut backoff = BACKOFF;
        let ranges = loop {
            match fetch(&server, &node).await {
                Ok(ranges) if !ranges.is_empty() => break ranges,
                Ok(_) => {}
                Err(error) => tracing::debug!("can't get this node's podCIDRs: {error:#}"),
            }
            sleep(backoff.next_delay()).await;
        };
        self.ranges.get_or_init(|| ranges);
        let mut logged = Vec::new();
        loop {
            let problems = self.problems();
            for problem in problems.iter().filter(|it| !logged.contains(*it)) {
                tracing::warn!("{problem}");
            }
            logged = problems;
            sleep(LOG_PERIOD).await;
        }
    }
}

/// Lists the node instead of getting it, which the service account may not.
async fn fetch(server: &ApiServer, node: &str) -> Result<Vec<IpNetwork>> {
    let path = format!("/api/v1/nodes?resourceVersion=0&fieldSelector=metadata.name%3D{node}");
    let (_, list) = server.call(Method::GET, &path, OBJECT, None).await?;
    let ranges = list["items"][0]["spec"]["podCIDRs"].as_array();
    let ranges = ranges.into_iter().flatten();
    Ok(ranges.filter_map(|it| it.as_str()?.parse().ok()).collect())
}

/// The first subnet of a node's range's family, if none of them is in the same cluster range.
fn misfit(range: IpNetwork, subnets: &[IpNetwork]) -> Option<IpNetwork> {
    let (ipv4, ipv6) = CLUSTER_PREFIX;
    let prefix = if range.is_ipv4() { ipv4 } else { ipv6 };
    let around = IpNetwork::new(range.ip(), prefix.min(range.prefix())).ok()?;
    let mut of_family = subnets.iter().filter(|it| it.is_ipv4() == range.is_ipv4());
    let first = *of_family.clone().next()?;
    (!of_family.any(|subnet| overlap(*subnet, around))).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subnet_must_be_near_the_range_of_its_family() {
        for (range, subnet, fits) in [
            ("10.244.3.0/24", "10.244.0.0/16", true),
            ("10.244.200.0/24", "10.244.0.0/20", true),
            ("10.33.0.0/24", "10.32.0.0/12", true),
            ("10.42.0.0/24", "10.244.0.0/16", false),
            ("10.245.0.0/24", "10.244.0.0/16", false),
            ("fd00:10:244:2::/64", "fd00:10:244::/64", true),
            ("fd00:10:244:2::/64", "fd5e:1:2::/64", false),
            ("fd00:10:244:2::/64", "10.244.0.0/16", true),
        ] {
            let found = misfit(range.parse().unwrap(), &[subnet.parse().unwrap()]);
            assert_eq!(found.is_none(), fits, "{range} {subnet}");
        }
    }
}
