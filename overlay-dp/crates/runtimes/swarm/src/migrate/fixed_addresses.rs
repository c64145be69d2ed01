//! Keeps Docker's driver from taking a plain container's address. No I/O.
//!
//! Containers join the new network before the services, and ask for their addresses. But with the first one on each
//! node, Docker's driver takes an address for that node. Swarm assigns addresses in ascending order, and only returns
//! to a released one after the end of the range. So the migration first takes and releases addresses until the next
//! ones belong to no container.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::Ipv4Network;
use overlay_docker_api::Network;

use super::plan::Plan;
use crate::survey::Survey;

/// Returns a risk for the addresses that plain containers can't keep.
pub fn risks(plan: &Plan, survey: &Survey) -> Vec<String> {
    let mut risks = Vec::new();
    for (one, _) in plan.departures() {
        let (name, mut nodes) = (one.name(), BTreeSet::new());
        for (node, plain) in survey
            .containers()
            .filter(|(_, plain)| plain.network == name)
        {
            if plain.is_running || plain.should_start {
                nodes.insert(&node.id);
            }
            if let Some(ip) = plain.assigned
                && !one.wanted.subnets().any(|subnet| subnet.contains(ip))
            {
                risks.push(format!(
                    "container '{}' on {} would lose its address {ip}, which is not in the new subnet of \
                     {name}: stop it first, or restart it afterwards",
                    plain.name, node.name
                ));
            }
        }
        if plan.migration.goes_back()
            && let Some(pool) = Pool::new(&one.wanted, kept_addresses(survey, name))
            && !pool.has_room(nodes.len())
        {
            risks.push(format!(
                "{name} has so few free addresses that Docker's driver could take a plain container's \
                 address for a node: remove some containers first, or choose a larger --subnet"
            ));
        }
    }
    risks
}

/// The addresses that plain containers are to keep in the network with this name.
pub fn kept_addresses(survey: &Survey, network: &str) -> impl Iterator<Item = IpAddr> {
    let all = survey
        .containers()
        .filter(move |(_, plain)| plain.network == network);
    all.filter_map(|(_, plain)| plain.kept_address())
}

/// The addresses that Swarm assigns in a network.
pub struct Pool {
    subnet: Ipv4Network,
    /// The part of the subnet from which Swarm assigns addresses.
    pub range: Ipv4Network,
    gateway: Option<Ipv4Addr>,
    kept: BTreeSet<IpAddr>,
}

impl Pool {
    /// Returns `None` if Swarm would assign none of the `kept` addresses.
    pub fn new(network: &Network, kept: impl Iterator<Item = IpAddr>) -> Option<Self> {
        let mut pool = Self::of(network)?;
        pool.kept = kept
            .filter(|ip| matches!(ip, IpAddr::V4(ip) if pool.range.contains(*ip)))
            .collect();
        (!pool.kept.is_empty()).then_some(pool)
    }

    /// A network's pool, in which no address is kept.
    pub fn of(network: &Network) -> Option<Self> {
        let config = network.ipam.config.first()?;
        let subnet: Ipv4Network = config.subnet.parse().ok()?;
        Some(Self {
            subnet,
            range: config.ip_range.parse().unwrap_or(subnet),
            gateway: config.gateway.parse().ok().or(subnet.nth(1)),
            kept: BTreeSet::new(),
        })
    }

    /// Whether no container keeps one of the `count` addresses that Swarm assigns after `last`.
    pub fn is_free_after(&self, last: Ipv4Addr, count: usize) -> bool {
        let next = self.addresses().skip_while(|ip| *ip <= last);
        next.chain(self.addresses())
            .take(count)
            .all(|ip| self.is_free(ip))
    }

    /// Whether so many nodes can join at once, which needs consecutive free addresses.
    pub fn has_gap(&self, nodes: usize) -> bool {
        self.addresses().any(|ip| self.is_free_after(ip, nodes))
    }

    /// Whether so many nodes can join at all. If they join in turn, finding each one's address may skip another.
    fn has_room(&self, nodes: usize) -> bool {
        let mut free = self.addresses().filter(|ip| self.is_free(*ip));
        self.has_gap(nodes) || free.nth(2 * nodes).is_some()
    }

    /// The highest number of addresses that must be skipped to reach a gap for so many nodes.
    pub fn max_skips(&self, nodes: usize) -> usize {
        (self.kept.len() + 1) * nodes
    }

    fn is_free(&self, ip: Ipv4Addr) -> bool {
        !self.kept.contains(&ip.into())
    }

    /// All addresses that Swarm may assign, in its order.
    pub fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        let ends = [self.subnet.network(), self.subnet.broadcast()];
        self.range
            .iter()
            .filter(move |ip| !ends.contains(ip) && Some(*ip) != self.gateway)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn pool(range: &str, hosts: &[u8]) -> Option<Pool> {
        let network = json!({"IPAM": {"Config": [{"Subnet": "10.0.1.0/28", "IPRange": range}]}});
        Pool::new(
            &from_value(network).unwrap(),
            hosts.iter().map(|host| [10, 0, 1, *host].into()),
        )
    }

    #[test]
    fn addresses_are_skipped_up_to_the_first_gap_for_all_nodes() {
        for (hosts, nodes, expected) in [
            (&[2][..], 1, Some(2)),
            (&[2, 3, 5], 1, Some(3)),
            (&[2, 3, 5], 2, Some(5)),
            (&[4, 7, 10, 13], 3, Some(13)),
            (&[2, 5, 8, 11, 14], 3, None),
        ] {
            let pool = pool("", hosts).unwrap();
            let mut skipped = pool.addresses().take(pool.max_skips(nodes));
            let last = skipped.find(|ip| pool.is_free_after(*ip, nodes));
            assert_eq!(last.map(|ip| ip.octets()[3]), expected, "{hosts:?}");
            assert_eq!(pool.has_gap(nodes), expected.is_some());
            assert!(pool.has_room(nodes));
        }
    }

    #[test]
    fn only_a_crowded_range_is_a_risk() {
        assert!(pool("10.0.1.8/29", &[2, 3]).is_none());
        assert!(!pool("10.0.1.8/29", &[8, 10, 12, 14]).unwrap().has_room(2));
    }
}
