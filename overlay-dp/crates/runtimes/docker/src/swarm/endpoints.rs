//! Endpoints on Swarm's networks. Swarm has assigned their addresses already, so their leases follow in the
//! background.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ipnetwork::IpNetwork;
use overlay_cluster::Error;
use overlay_core::cluster_state::Refusal;
use overlay_core::model::Network;
use tokio::time::{Instant, timeout_at};

use super::networks::{find, spec_for, unusable};
use super::reached::check_reached;
use crate::endpoints::{Endpoints, address};
use crate::records::DockerNetwork;
use crate::wire::{EndpointRequest, Interface};

/// How long an endpoint waits for one of Swarm's managers to create the cluster's network.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);

impl Endpoints {
    pub(crate) async fn create_swarm_endpoint(
        &self,
        mut ask: EndpointRequest,
    ) -> Result<Interface> {
        check_reached(&self.agent.cluster, &self.store).await?;
        let network = self.swarm_network(&ask.network_id).await?;
        let interface = ask.interface.get_or_insert_default();
        let ip = address(&interface.address)?;
        let offset = network.offset_of(ip);
        let offset = offset.with_context(|| format!("{ip} is not in '{}'", network.name))?;
        // Docker's IPv6 address is from a subnet that only this node knows.
        let ipv6 = network
            .address_at(offset)
            .get(1)
            .copied()
            .map(IpNetwork::from);
        interface.address_ipv6 = ipv6.map_or(String::new(), |it| it.to_string());
        self.lease(&network, ip, offset).await?;
        let created = self.create_endpoint(ask).await;
        if created.is_err() {
            self.ipam.release(&network, offset, true)?;
        }
        created
    }

    async fn lease(&self, network: &Network, ip: IpAddr, offset: u32) -> Result<()> {
        // Docker never gives one address to two of its endpoints, so it has removed the earlier one.
        let earlier = self.store.read(|records| {
            let earlier = records.endpoint_at(network, offset)?;
            let mut all = records.endpoints.iter();
            all.find(|(_, it)| *it == earlier).map(|(id, _)| id.clone())
        });
        if let Some(id) = earlier {
            self.forget_endpoint(&id).await?;
        }
        self.ipam.release(network, offset, true)?;
        let Err(error) = self.ipam.take(network, true, Some(ip)).await else {
            return Ok(());
        };
        match error.downcast_ref() {
            Some(Error::Refused(Refusal::Taken { name, .. })) => bail!(
                "Swarm has assigned {ip}, which host '{name}' has not returned: start its agent, \
                 or run 'overlay-dp host rm {name}' if it is gone"
            ),
            _ => Err(error),
        }
    }

    /// The cluster's network for the one with Swarm's `id`. It is recorded for later calls.
    async fn swarm_network(&self, id: &str) -> Result<Network> {
        let (cluster, deadline) = (&self.agent.cluster, Instant::now() + NETWORK_TIMEOUT);
        let network = loop {
            let changed = cluster.state_changed();
            if let Some(network) = cluster.state(|state| find(state, id).cloned()) {
                break network;
            }
            if timeout_at(deadline, changed).await.is_err() {
                let theirs = self
                    .client
                    .network(id)
                    .await?
                    .context("the endpoint's network no longer exists")?;
                let spec = cluster.state(|state| spec_for(state, &theirs));
                spec.with_context(|| unusable(&theirs))?;
                bail!(
                    "the cluster has no network '{}' yet: see 'overlay-dp status' on a manager of \
                     the swarm",
                    theirs.name
                );
            }
        };
        let record = DockerNetwork {
            name: network.name.clone(),
            internal: network.internal,
            made: false,
            follows: false,
            swarm: true,
            spec: self.ipam.spec_of(&network, None)?,
        };
        self.store.update(|records| {
            records.networks.insert(id.to_owned(), record);
            network
        })
    }
}
