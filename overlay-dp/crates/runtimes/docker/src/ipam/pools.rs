//! Address pools of the IPAM driver, which are the subnets of networks.
//!
//! Docker requests a pool before it creates the network, and doesn't pass the network's `-o`
//! options with it. For a pool without `--subnet` and without a name, the driver therefore has to
//! guess: it offers the subnet of a cluster network that this Docker doesn't have yet, or else a
//! free one. If the network then turns out to be another, `docker network create` fails, but
//! succeeds when it is repeated: see [`PendingName`].

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_agent::refuse_swarm;
use overlay_core::model::{Name, Network, overlap};

use crate::NETWORK_OPTION;
use crate::ipam::Ipam;
use crate::records::Pool;
use crate::wire::{GATEWAY, PoolRequest, RequestPool, RequestPoolResponse};

/// Prefix of a pool's id. The subnet follows.
const POOL: &str = "overlay-dp/";
/// How long a [`PendingName`] is valid.
const REMEMBERED: Duration = Duration::from_secs(120);

/// A network that Docker couldn't create because it had got the wrong pool. The next pool that is
/// requested without a name is for this network.
pub struct PendingName {
    pub name: String,
    pub since: Instant,
}

impl Ipam {
    pub(crate) async fn request_pool(&self, ask: RequestPool) -> Result<RequestPoolResponse> {
        let options = ask.options.unwrap_or_default();
        let unknown = |key: &&String| key.starts_with("overlay-dp.") && *key != NETWORK_OPTION;
        if let Some(key) = options.keys().find(unknown) {
            bail!("unknown --ipam-opt '{key}': only {NETWORK_OPTION} is supported");
        }
        let name = options.get(NETWORK_OPTION).map(|name| name.parse::<Name>());
        let name = name.transpose()?.map(String::from);
        let wanted = parse_subnet(&ask.pool)?;
        let guess = match (&name, wanted) {
            (None, None) if ask.v6 => self.guess_v6(),
            (None, None) => self.guess().await,
            _ => None,
        };
        let network = match name.as_ref().or(guess.as_ref()) {
            Some(name) => self.agent.find_network(name).await?,
            None => None,
        };
        let subnet = match (wanted, &network) {
            (Some(wanted), Some(network)) => {
                ensure!(
                    network.subnets().any(|family| family.subnet == wanted),
                    "network '{}' of the cluster has {}, not {wanted}: omit --subnet",
                    network.name,
                    subnets(network)
                );
                wanted
            }
            (None, Some(network)) => {
                let family = network
                    .subnets()
                    .find(|family| family.subnet.is_ipv6() == ask.v6);
                let version = if ask.v6 { "IPv6" } else { "IPv4" };
                let family = family.with_context(|| {
                    format!("network '{}' of the cluster has no {version}", network.name)
                })?;
                family.subnet
            }
            (Some(wanted), None) => {
                self.check_new(wanted).await?;
                wanted
            }
            (None, None) if ask.v6 => self.free_v6()?,
            (None, None) => self.free_pool().await?,
        };
        let network = network.or_else(|| self.network_with(subnet));
        network.iter().try_for_each(refuse_swarm)?;
        let range = parse_subnet(&ask.sub_pool)?;
        if let (Some(network), Some(range)) = (&network, range) {
            self.check_range(network, range)?;
        }
        let pool_id = pool_id(subnet);
        self.store.update(|records| {
            let pool = records.pools.entry(pool_id.clone()).or_insert(Pool {
                subnet,
                count: 0,
                range: None,
                name: None,
                given: false,
                gateway: None,
                reserved: Vec::new(),
            });
            pool.count += 1;
            pool.range = range.or(pool.range);
            pool.name = name.or(pool.name.take());
            pool.given |= wanted.is_some();
        })?;
        // An existing network has a gateway. Without one in the reply, Docker requests it.
        let gateway = network.and_then(|network| {
            let family = network.subnets().find(|family| family.subnet == subnet)?;
            let gateway = IpNetwork::new(family.gateway, subnet.prefix()).ok()?;
            Some((GATEWAY.to_owned(), gateway.to_string()))
        });
        Ok(RequestPoolResponse {
            pool_id,
            pool: subnet.to_string(),
            data: gateway.into_iter().collect(),
        })
    }

    pub(crate) fn release_pool(&self, ask: &PoolRequest) -> Result<()> {
        self.store.update(|records| {
            if let Some(pool) = records.pools.get_mut(&ask.pool_id) {
                pool.count = pool.count.saturating_sub(1);
                if pool.count == 0 {
                    records.pools.remove(&ask.pool_id);
                }
            }
        })
    }

    /// The network that a pool without a name and a subnet is probably for.
    async fn guess(&self) -> Option<String> {
        if let Some(wish) = self.pending_name.lock().take()
            && wish.since.elapsed() < REMEMBERED
        {
            return Some(wish.name);
        }
        // Another host may have just created it. If no manager can be reached, use what is known
        // here.
        let _ = self.agent.cluster.refresh().await;
        let networks = self.agent.cluster.networks();
        let new = self.store.read(|records| {
            let new = networks
                .into_iter()
                .filter(|network| !network.is_swarm())
                .filter(|network| network.subnet.is_ipv4() && !records.has_network(&network.name));
            new.max_by_key(|network| network.vni)
        });
        new.map(|network| network.name)
    }

    /// The network whose IPv4 pool Docker has just got, if it also has IPv6.
    fn guess_v6(&self) -> Option<String> {
        let pools = self.store.read(|records| {
            let pools = records.pools.values().map(|pool| pool.subnet);
            pools.collect::<Vec<_>>()
        });
        let networks = pools.into_iter().filter_map(|pool| self.network_with(pool));
        let new = networks.filter(|it| it.ipv6.is_some() && !self.has_network(it));
        new.max_by_key(|network| network.vni).map(|it| it.name)
    }

    /// Whether this Docker has a network of the cluster.
    pub(crate) fn has_network(&self, network: &Network) -> bool {
        self.store
            .read(|records| records.has_network(&network.name))
    }

    /// The network of the cluster with exactly this subnet. There is at most one.
    pub(crate) fn network_with(&self, subnet: IpNetwork) -> Option<Network> {
        self.agent.cluster.state(|state| {
            let mut networks = state.networks();
            let has = |network: &&Network| network.subnets().any(|family| family.subnet == subnet);
            networks.find(has).cloned()
        })
    }

    /// Checks that a subnet can be used for a new network, unless a network already has it.
    async fn check_new(&self, subnet: IpNetwork) -> Result<()> {
        let _ = self.agent.cluster.refresh().await;
        if self.network_with(subnet).is_some() {
            return Ok(());
        }
        for network in self.agent.cluster.networks() {
            if let Some(family) = network.subnets().find(|f| overlap(f.subnet, subnet)) {
                bail!(
                    "{subnet} overlaps {} of network '{}' of the cluster: choose another \
                     --subnet, or join that network with --ipam-opt {NETWORK_OPTION}={1}",
                    family.subnet,
                    network.name,
                );
            }
        }
        self.agent.check_subnet(subnet).await
    }

    /// A private /24 that overlaps no network, no other pool and no route of this host.
    async fn free_pool(&self) -> Result<IpNetwork> {
        let routes = self.agent.routes().await?;
        let pools = self.store.read(|records| {
            let pools = records.pools.values().map(|pool| pool.subnet);
            pools.collect::<Vec<_>>()
        });
        routes.choose(&self.agent.cluster, &pools)
    }

    /// A /64 with a random global ID (RFC 4193 section 3.2) that overlaps no network.
    fn free_v6(&self) -> Result<IpNetwork> {
        for _ in 0..8 {
            let mut octets = [0; 16];
            octets[0] = 0xfd;
            octets[1..6].copy_from_slice(&rand::random::<[u8; 5]>());
            let subnet = IpNetwork::new(octets.into(), 64)?;
            let networks = self.agent.cluster.networks();
            let mut taken = networks.iter().flat_map(Network::subnets);
            if !taken.any(|taken| overlap(taken.subnet, subnet)) {
                return Ok(subnet);
            }
        }
        bail!("no IPv6 subnet is free: choose a --subnet")
    }

    fn check_range(&self, network: &Network, range: IpNetwork) -> Result<()> {
        let chosen = self
            .agent
            .cluster
            .state(|state| state.chosen_from(network.vni));
        let first = network.offset_of(range.network());
        let last = network.offset_of(range.broadcast());
        let usable = network.usable();
        let same = chosen
            .zip(first.zip(last))
            .is_some_and(|(chosen, (first, last))| {
                let wanted = overlay_core::cluster_state::OffsetRange { first, last };
                wanted.intersection(usable) == Some(chosen)
            });
        ensure!(
            same,
            "network '{}' of the cluster has its own address range: omit --ip-range",
            network.name
        );
        Ok(())
    }
}

/// Parses `--subnet` or `--ip-range`; `None` if it was not given.
fn parse_subnet(text: &str) -> Result<Option<IpNetwork>> {
    if text.is_empty() {
        return Ok(None);
    }
    let subnet: IpNetwork = text
        .parse()
        .with_context(|| format!("'{text}' is not a subnet"))?;
    Ok(Some(IpNetwork::new(subnet.network(), subnet.prefix())?))
}

/// The subnet of a pool. The id contains it, so this works even if the pool's record is lost.
pub(crate) fn subnet_of(pool_id: &str) -> Result<IpNetwork> {
    let subnet = pool_id
        .strip_prefix(POOL)
        .and_then(|text| text.parse().ok());
    subnet.with_context(|| format!("'{pool_id}' is not an address pool of this driver"))
}

/// A network's subnets, for messages.
pub(crate) fn subnets(network: &Network) -> String {
    let all: Vec<String> = network
        .subnets()
        .map(|family| family.subnet.to_string())
        .collect();
    all.join(" and ")
}

pub(crate) fn pool_id(subnet: IpNetwork) -> String {
    format!("{POOL}{subnet}")
}
