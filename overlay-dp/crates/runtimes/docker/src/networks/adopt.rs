//! Takes over networks that Docker still has from an earlier installation of overlay-dp. Docker
//! keeps them and their containers when the agent's records are deleted.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use ipnetwork::IpNetwork;
use overlay_core::model::{Network, is_same_name};

use crate::client::{self, Attached, Listed};
use crate::ipam::pools::{pool_id, subnets};
use crate::model::{Input, RestoredPort};
use crate::networks::NetworkCreator;
use crate::records::{DockerNetwork, Pool};
use crate::wire::{EndpointRequest, Interface};
use crate::{DRIVER, NETWORK_OPTION};

impl NetworkCreator {
    /// Takes over Docker's network with the same name, and returns its id. Returns `None` if there
    /// is none. A network that doesn't match is removed if no container uses it, and the result is
    /// `None` as well.
    ///
    /// # Errors
    /// Fails if Docker's network has another driver, belongs to another network of the cluster, or
    /// doesn't match and has containers. Also fails if Docker doesn't reply.
    pub(crate) async fn adopt(&self, network: &Network, follows: bool) -> Result<Option<String>> {
        let name = &network.name;
        let found = self.client.network(name).await?;
        // Docker also finds networks by a prefix of their id.
        let Some(found) = found.filter(|found| found.name == *name) else {
            return Ok(None);
        };
        ensure!(
            found.driver == DRIVER,
            "Docker already has a network '{name}' with driver '{}': remove it, or choose another \
             name for the cluster's network",
            found.driver
        );
        let known = |records: &crate::records::Records| records.networks.get(&found.id).cloned();
        match self.store.read(known) {
            Some(known) if known.name == *name => return Ok(Some(found.id)),
            Some(known) => bail!(
                "Docker's network '{name}' belongs to network '{}' of the cluster: remove it from \
                 Docker first",
                known.name
            ),
            None => {}
        }
        if !fits(&found, network) {
            let users = self.client.containers_on(&found.id, &[]).await?;
            let users: Vec<&str> = users.iter().filter_map(Listed::name).collect();
            ensure!(
                users.is_empty(),
                "Docker still has an earlier '{name}' with {}, but the cluster's network has {}: \
                 recreate the cluster's network with the earlier --subnet, or first remove these \
                 containers from Docker's network: {}",
                of_docker(&found).join(" and "),
                subnets(network),
                users.join(", ")
            );
            self.client
                .remove(crate::client::Kind::Network, &found.id)
                .await?;
            tracing::info!(
                network = %name,
                "removed Docker's earlier network, which had other \
                                             subnets or options"
            );
            return Ok(None);
        }
        self.enter(network, &found, follows)?;
        tracing::info!(network = %name, "reusing Docker's earlier network");
        for (container, attached) in found.containers {
            let taken = self.adopt_endpoint(network, &found.id, &container, &attached);
            if let Err(error) = taken.await {
                tracing::warn!(
                    container = %attached.name,
                    "can't reconnect a container, so restart it: {error:#}"
                );
            }
        }
        Ok(Some(found.id))
    }

    /// Records what Docker sent when it created the network.
    fn enter(&self, network: &Network, found: &client::Network, follows: bool) -> Result<()> {
        let spec = self.ipam.spec_of(network, None)?;
        self.store.update(|records| {
            for subnet in &spec.subnets {
                let pool = records.pools.entry(pool_id(*subnet)).or_insert(Pool {
                    subnet: *subnet,
                    count: 0,
                    range: None,
                    name: Some(network.name.clone()),
                    given: true,
                    gateway: None,
                    reserved: Vec::new(),
                });
                pool.count += 1;
            }
            let docker_network = DockerNetwork {
                name: network.name.clone(),
                internal: found.internal,
                made: false,
                follows,
                swarm: false,
                spec,
            };
            records.networks.insert(found.id.clone(), docker_network);
            records.declined.remove(&network.vni);
        })
    }

    /// Lets a running container keep its address. Its port is created later, for the model.
    async fn adopt_endpoint(
        &self,
        network: &Network,
        network_id: &str,
        container: &str,
        attached: &Attached,
    ) -> Result<()> {
        let found = self.client.container(container).await?;
        let sandbox = found
            .context("the container no longer exists")?
            .network_settings
            .sandbox_key;
        for address in [&attached.ipv4_address, &attached.ipv6_address] {
            if !address.is_empty() {
                let ip = address.parse::<IpNetwork>()?.ip();
                self.ipam.take(network, ip.is_ipv4(), Some(ip)).await?;
            }
        }
        let id = &attached.endpoint_id;
        self.endpoints
            .create_endpoint(EndpointRequest {
                network_id: network_id.to_owned(),
                endpoint_id: id.clone(),
                interface: Some(Interface {
                    address: attached.ipv4_address.clone(),
                    address_ipv6: attached.ipv6_address.clone(),
                    mac_address: attached.mac_address.clone(),
                }),
                ..EndpointRequest::default()
            })
            .await?;
        self.store.change(|records| {
            let endpoint = records.endpoints.get_mut(id);
            endpoint
                .context("the endpoint has just been removed")?
                .sandbox = Some(sandbox);
            Ok(())
        })?;
        self.endpoints.lifecycle.submit(Input::Restored {
            endpoint: id.clone(),
            is_bridged: false,
            port: RestoredPort::Missing,
        });
        Ok(())
    }
}

/// Whether Docker's network matches the cluster's: it has the same subnets and gateways, doesn't
/// name another network of the cluster, and isn't internal unless the cluster's is.
fn fits(found: &client::Network, network: &Network) -> bool {
    let of_cluster: BTreeSet<String> = network.subnets().map(|f| f.subnet.to_string()).collect();
    let of_docker: BTreeSet<String> = of_docker(found).into_iter().collect();
    let mut gateways = found.ipam.config.iter().map(|pool| &pool.gateway);
    let option = found.options.get(NETWORK_OPTION);
    of_cluster == of_docker
        && gateways.all(|ip| ip.is_empty() || network.gateways().any(|is| is.to_string() == *ip))
        && option.is_none_or(|name| is_same_name(name, &network.name))
        && (network.internal || !found.internal)
}

fn of_docker(found: &client::Network) -> Vec<String> {
    let pools = found.ipam.config.iter();
    pools.map(|pool| pool.subnet.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use overlay_core::model::Vni;

    #[test]
    fn only_a_network_with_the_same_addresses_and_ways_out_fits() {
        let network = Network {
            name: "uber-net".to_owned(),
            vni: Vni::MAX,
            subnet: "10.0.0.0/24".parse().unwrap(),
            gateway: "10.0.0.1".parse().unwrap(),
            ipv6: None,
            internal: false,
            encrypted: false,
            switched: overlay_core::model::Encryption::Off,
            multicast: None,
            labels: Default::default(),
        };
        let found = |subnet: &str, gateway: &str, internal: bool| -> client::Network {
            let config = serde_json::json!([{"Subnet": subnet, "Gateway": gateway}]);
            let found = serde_json::json!({"Internal": internal, "IPAM": {"Config": config}});
            serde_json::from_value(found).unwrap()
        };
        assert!(fits(&found("10.0.0.0/24", "10.0.0.1", false), &network));
        assert!(fits(&found("10.0.0.0/24", "", false), &network));
        for other in [
            found("10.0.1.0/24", "10.0.1.1", false),
            found("10.0.0.0/24", "10.0.0.254", false),
            found("10.0.0.0/24", "10.0.0.1", true),
        ] {
            assert!(!fits(&other, &network), "{other:?}");
        }
    }
}
