//! Creates and removes networks for Docker. Each Docker has its own network, and they all belong to
//! one network of the cluster.

mod addresses;
pub mod pools;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_agent::AgentHandle;
use overlay_agent::refuse_swarm;
use overlay_cluster::Error;
use overlay_core::cluster_state::{NetworkSpec, Refusal};
use overlay_core::model::{Name, Network, Vni};
use parking_lot::Mutex;

use crate::ipam::pools::{PendingName, pool_id, subnets};
use crate::options::Wanted;
use crate::records::{DockerNetwork, Records, Store};
use crate::wire::{NetworkRequest, PoolData, short};
use crate::{DEFAULT_OPTION, ENCRYPTED_OPTION, IPV6_OPTION, NETWORK_OPTION, SWARM_DRIVER};

/// How long to wait for other hosts to return their addresses before the network is removed.
const GIVE_BACK: Duration = Duration::from_secs(3);

/// Advice for Compose files, which leaves nothing to guess. Compose does not pass on IPAM options.
const COMPOSE: &str = "in a Compose file: driver_opts: {overlay-dp.network: NAME}, \
                       ipam: {driver: overlay-dp, config: [{subnet: 10.33.0.0/24}]}";

/// Docker's networks, their pools, and the addresses that Docker holds in them.
pub struct Ipam {
    pub agent: AgentHandle,
    pub store: Arc<Store>,
    /// See [`crate::ipam::pools`].
    pub pending_name: Mutex<Option<PendingName>>,
}

impl Ipam {
    pub(crate) async fn create_network(
        &self,
        ask: NetworkRequest,
        is_in_swarm: bool,
    ) -> Result<()> {
        let id = ask.network_id;
        ensure!(!id.is_empty(), "the network has no id");
        if self
            .store
            .read(|records| records.networks.contains_key(&id))
        {
            return Ok(());
        }
        let wanted = Wanted::parse(&ask.options.unwrap_or_default())?;
        let (v4, v6) = (ask.ipv4.unwrap_or_default(), ask.ipv6.unwrap_or_default());
        ensure!(
            !wanted.ipv6 || !v6.is_empty(),
            "-o {IPV6_OPTION} is only for the networks of Swarm: use --ipv6, or enable_ipv6 with Compose"
        );
        for (family, data) in [("IPv4", &v4), ("IPv6", &v6)] {
            ensure!(
                data.len() <= 1,
                "only one {family} subnet is supported: give one --subnet for each family"
            );
        }
        let given: Vec<(IpNetwork, Option<IpAddr>)> =
            v4.iter().chain(&v6).map(parse).collect::<Result<_>>()?;
        ensure!(!given.is_empty(), "the network has no subnet");
        let pools = self.store.read(|records| {
            let pool = |(subnet, _): &(IpNetwork, _)| records.pools.get(&pool_id(*subnet)).cloned();
            given.iter().map(pool).collect::<Option<Vec<_>>>()
        });
        let pools = pools.with_context(|| {
            let remedy = format!("add --ipam-driver overlay-dp ({COMPOSE})");
            match is_in_swarm {
                true => format!(
                    "Swarm needs the driver's full name: docker network create -d {SWARM_DRIVER} \
                     NAME; for a network without Swarm, {remedy}"
                ),
                false => format!(
                    "the network's addresses come from another IPAM driver, which does not \
                     coordinate with other hosts: {remedy}"
                ),
            }
        })?;
        let of_pools = pools.iter().find_map(|pool| self.network_with(pool.subnet));
        let name = wanted
            .name
            .clone()
            .or_else(|| pools.iter().find_map(|pool| pool.name.clone()))
            .or_else(|| {
                let asked_for = pools.iter().any(|pool| pool.given);
                let network = of_pools.as_ref().filter(|_| asked_for)?;
                Some(network.name.clone())
            })
            .with_context(|| {
                format!(
                    "Docker does not pass on the network's name: add -o overlay-dp.network=NAME \
                     ({COMPOSE}); the cluster's network is created if it does not exist"
                )
            })?;
        let name: Name = name.parse()?;
        let network = self.agent.find_network(&name).await?;
        // Records have the cluster's spelling.
        let name = network.as_ref().map_or(name.into(), |it| it.name.clone());
        let spec = NetworkSpec {
            name: name.clone(),
            subnets: given.iter().map(|(subnet, _)| *subnet).collect(),
            gateways: given.iter().filter_map(|(_, gateway)| *gateway).collect(),
            ip_range: pools.iter().find_map(|pool| pool.range),
            vni: wanted.vni,
            internal: wanted.internal,
            encrypted: wanted.encrypted,
            multicast: wanted.multicast,
            labels: wanted.labels.clone(),
            policy_default: wanted.policy_default,
            ..NetworkSpec::default()
        };
        let made = network.is_none();
        let network = match network {
            Some(network) => {
                refuse_swarm(&network)?;
                self.check_joined(&network, &given)?;
                self.check_promises(&network, &spec)?;
                network
            }
            None => {
                if let Some(other) = of_pools {
                    self.remember(&name);
                    bail!(
                        "{} belongs to network '{}' of the cluster, not '{name}': repeat the \
                         command to get another subnet, or add --subnet ({COMPOSE})",
                        subnets(&other),
                        other.name,
                    );
                }
                self.make(spec).await?
            }
        };
        for pool in &pools {
            for ip in &pool.reserved {
                self.reserve(&network, *ip).await;
            }
        }
        for warning in wanted.warnings(&network) {
            tracing::warn!("{warning}");
        }
        let spec = self.spec_of(&network, wanted.vni)?;
        self.store.update(|records| {
            let docker_network = DockerNetwork {
                name: name.clone(),
                internal: wanted.internal,
                made,
                follows: wanted.follows,
                swarm: false,
                spec,
            };
            records.networks.insert(id.clone(), docker_network);
            records.declined.remove(&network.vni);
            for pool in &pools {
                if let Some(pool) = records.pools.get_mut(&pool_id(pool.subnet)) {
                    pool.reserved.clear();
                }
            }
        })?;
        self.pending_name.lock().take();
        if wanted.everywhere {
            self.agent.cluster.network_everywhere(&name).await?;
        }
        tracing::info!(
            network = %network.name, docker = %short(&id), made,
            "network created in Docker"
        );
        Ok(())
    }

    pub(crate) async fn delete_network(&self, id: &str) -> Result<()> {
        let gone = self.store.update(|records| {
            records
                .endpoints
                .retain(|_, endpoint| endpoint.network != id);
            records.networks.remove(id)
        })?;
        let Some(gone) = gone else {
            return Ok(());
        };
        tracing::info!(
            network = %gone.name, docker = %short(id),
            "network removed from Docker"
        );
        if let Some(network) = self
            .agent
            .cluster
            .state(|f| f.network_named(&gone.name).cloned())
        {
            self.release_reserved(&network)?;
            if self.agent.cluster.state(|f| f.is_everywhere(network.vni)) {
                self.store
                    .update(|records| records.declined.insert(network.vni))?;
            }
        }
        if gone.made && !self.store.read(|records| records.has_network(&gone.name)) {
            self.remove_from_cluster(&gone.name).await;
        }
        Ok(())
    }

    /// An internal network is internal on every host, even for a Docker that joins it without
    /// `--internal`. If it isn't internal, joining with `--internal` is refused, because the promise
    /// would be false. The same goes for encryption.
    fn check_promises(&self, network: &Network, wanted: &NetworkSpec) -> Result<()> {
        let default = self
            .agent
            .cluster
            .state(|it| it.default_action(network.vni));
        ensure!(
            default >= wanted.policy_default,
            "the policy default of network '{}' of the cluster is {}: run 'overlay-dp policy \
             default {0} {}', or omit -o {DEFAULT_OPTION}",
            network.name,
            default.name(),
            wanted.policy_default.name()
        );
        ensure!(
            network.internal || !wanted.internal,
            "network '{}' of the cluster is not internal: omit --internal, or choose another name",
            network.name
        );
        ensure!(
            network.encrypted || !wanted.encrypted,
            "network '{}' of the cluster is not encrypted: run 'overlay-dp network update \
             --encrypted {0}', or omit -o {ENCRYPTED_OPTION}",
            network.name
        );
        Ok(())
    }

    /// Takes an address so that no container gets it. A failure is only logged.
    pub(crate) async fn reserve(&self, network: &Network, ip: IpAddr) {
        let mark = |records: &mut Records| {
            if let Some(offset) = network.offset_of(ip)
                && let Some(held) = records.held_mut(network, offset)
            {
                held.reserved = true;
            }
        };
        let taken = self.take(network, ip.is_ipv4(), Some(ip)).await;
        if let Err(error) = taken.and_then(|_| self.store.update(mark)) {
            tracing::info!(
                network = %network.name,
                "can't reserve an --aux-address on this host: {error:#}"
            );
        }
    }

    /// Releases `--aux-address`es when this Docker has removed its last network with that name.
    fn release_reserved(&self, network: &Network) -> Result<()> {
        if self.has_network(network) {
            return Ok(());
        }
        let left = self.store.read(|records| {
            let held = records.held.get(&network.name).into_iter();
            Vec::from_iter(held.flat_map(|held| held.keys().copied()))
        });
        for offset in left {
            self.release(network, offset, true)?;
            self.release(network, offset, false)?;
        }
        Ok(())
    }

    /// Removes a network that was created for this Docker from the cluster, unless other hosts use
    /// it.
    async fn remove_from_cluster(&self, name: &str) {
        self.agent.addresses.settle(GIVE_BACK).await;
        match self.agent.remove_network(name, GIVE_BACK).await {
            Ok(()) | Err(Error::Refused(Refusal::NoNetwork(_))) => {}
            Err(error) => {
                tracing::warn!(
                    network = name, %error,
                    "the network was removed from Docker, but not from the cluster: see \
                     'overlay-dp network rm'"
                );
            }
        }
    }

    /// How to create a network again if the cluster loses it. Without `vni` it gets a new one,
    /// because another network may have its VNI by then.
    pub(crate) fn spec_of(&self, network: &Network, vni: Option<Vni>) -> Result<NetworkSpec> {
        let spec = self.agent.cluster.state(|state| {
            Some(NetworkSpec {
                vni,
                ..state.spec_of(network.vni)?
            })
        });
        spec.with_context(|| format!("network '{}' has just been removed", network.name))
    }

    /// Records the networks' current encryption and policy default, so that none is created again with
    /// less protection than it had.
    pub(crate) fn record_protection(&self) -> Result<()> {
        let updated = |DockerNetwork { name, spec, .. }: &DockerNetwork| {
            let now = self.agent.cluster.state(|state| {
                let network = state.network_named(name)?;
                let encrypted = spec.encrypted || network.encryption().is_prepared();
                Some((encrypted, state.default_action(network.vni)))
            });
            now.filter(|now| *now != (spec.encrypted, spec.policy_default))
        };
        let is_outdated = |network: &DockerNetwork| updated(network).is_some();
        if !self.store.read(|it| it.networks.values().any(is_outdated)) {
            return Ok(());
        }
        self.store.update(|records| {
            for network in records.networks.values_mut() {
                if let Some((encrypted, policy_default)) = updated(network) {
                    network.spec.encrypted = encrypted;
                    network.spec.policy_default = policy_default;
                }
            }
        })
    }

    /// Creates a network again that Docker still has, but the cluster no longer does. Returns `None`
    /// if no network in Docker was created with this subnet.
    pub(crate) async fn make_again(&self, subnet: IpNetwork) -> Result<Option<Network>> {
        let spec = self.store.read(|records| {
            let mut networks = records.networks.values();
            let found = networks.find(|network| network.spec.subnets.contains(&subnet));
            found.map(|network| network.spec.clone())
        });
        let Some(spec) = spec else { return Ok(None) };
        if let Some(network) = self.agent.cluster.network(&spec.name).await? {
            ensure!(
                network.subnets().any(|family| family.subnet == subnet),
                "network '{}' of the cluster now has {}, not {subnet}: remove it from Docker, and \
                 create it again",
                network.name,
                subnets(&network)
            );
            return Ok(Some(network));
        }
        tracing::info!(
            network = %spec.name,
            "recreating the network in the cluster, because Docker still has it"
        );
        self.make(spec).await.map(Some)
    }

    async fn make(&self, spec: NetworkSpec) -> Result<Network> {
        let is_taken = |error: &anyhow::Error| {
            let error = error.downcast_ref();
            matches!(error, Some(Error::Refused(Refusal::NetworkExists(_))))
        };
        let name = spec.name.clone();
        match self.agent.create_network(spec.clone()).await {
            // The Docker of another host was faster.
            Err(error) if is_taken(&error) => {
                let network = self.agent.cluster.network(&name).await?;
                let network = network.context(
                    "another host has just created and removed a network with this name: try again",
                )?;
                let same = |subnet: &IpNetwork| network.subnets().any(|f| f.subnet == *subnet);
                if !spec.subnets.iter().all(same) {
                    self.remember(&name);
                    bail!(
                        "another host has just created '{name}' with {}: repeat the command",
                        subnets(&network)
                    );
                }
                self.check_promises(&network, &spec)?;
                Ok(network)
            }
            made => made,
        }
    }

    /// Checks that the subnets and gateways that Docker already has are those of the network.
    fn check_joined(&self, network: &Network, given: &[(IpNetwork, Option<IpAddr>)]) -> Result<()> {
        for (subnet, gateway) in given {
            let Some(family) = network.subnets().find(|family| family.subnet == *subnet) else {
                self.remember(&network.name);
                bail!(
                    "network '{}' of the cluster has {}, not {subnet}: give --subnet {}. If you \
                     gave none, the driver had to choose a subnet before Docker sent the \
                     network's name: repeat the command within two minutes, or add --ipam-opt \
                     {NETWORK_OPTION}={0}",
                    network.name,
                    subnets(network),
                    network.subnet,
                );
            };
            if let Some(gateway) = gateway {
                ensure!(
                    *gateway == family.gateway,
                    "the gateway of '{}' is {}, not {gateway}: omit --gateway",
                    network.name,
                    family.gateway
                );
            }
        }
        Ok(())
    }

    /// Remembers the network for the next pool that Docker requests without a name.
    fn remember(&self, name: &str) {
        *self.pending_name.lock() = Some(PendingName {
            name: name.to_owned(),
            since: Instant::now(),
        });
    }
}

fn parse(data: &PoolData) -> Result<(IpNetwork, Option<IpAddr>)> {
    let cidr = |text: &str| {
        text.parse::<IpNetwork>()
            .with_context(|| format!("'{text}' is not an address range"))
    };
    let pool = cidr(&data.pool)?;
    let gateway = match data.gateway.as_str() {
        "" => None,
        text => Some(cidr(text)?.ip()),
    };
    Ok((IpNetwork::new(pool.network(), pool.prefix())?, gateway))
}
