//! Releases what Docker no longer has.

use anyhow::Result;
use overlay_core::model::Network;

use crate::endpoints::Endpoints;
use crate::ipam::pools::pool_id;
use crate::model::{Leftover, Outcome};
use crate::records::Records;

impl Endpoints {
    pub(crate) async fn forget_endpoint(&self, id: &str) -> Result<()> {
        let Ok(endpoint) = self.record(id) else {
            return self.delete_endpoint(id).await;
        };
        // Docker may remove the network as soon as its last endpoint is gone.
        let network = self.network_of(&endpoint.network).await;
        self.delete_endpoint(id).await?;
        let network = network?;
        for ip in &endpoint.ips {
            if let Some(offset) = network.offset_of(*ip) {
                self.ipam.release(&network, offset, ip.is_ipv4())?;
            }
        }
        Ok(())
    }

    pub(crate) async fn forget_network(&self, id: &str) -> Result<()> {
        let endpoints = self.store.read(|records| {
            let here = records
                .endpoints
                .iter()
                .filter(|(_, endpoint)| endpoint.network == id);
            here.map(|(id, _)| id.clone()).collect::<Vec<_>>()
        });
        for endpoint in endpoints {
            self.forget_endpoint(&endpoint).await?;
        }
        self.store.update(|records| {
            if let Some(network) = records.networks.get(id).filter(|it| !it.swarm).cloned() {
                for subnet in network.spec.subnets {
                    if let Some(pool) = records.pools.get_mut(&pool_id(subnet)) {
                        pool.count = pool.count.saturating_sub(1);
                    }
                }
                records.pools.retain(|_, pool| pool.count > 0);
            }
        })?;
        self.ipam.delete_network(id).await
    }

    /// Lists the networks, and the addresses that never got an endpoint or whose release was missed.
    pub(crate) fn list_leftovers(&self) -> Outcome {
        let networks = self
            .store
            .read(|records| records.networks.keys().cloned().collect());
        let all = self.agent.cluster.networks();
        let unused = self.store.read(|records| {
            all.iter()
                .flat_map(|network| unused_addresses(records, network))
                .collect()
        });
        Outcome::Swept { networks, unused }
    }

    pub(crate) async fn release(&self, leftover: &Leftover) -> Result<()> {
        tracing::info!(?leftover, "releasing a resource that Docker no longer uses");
        match leftover {
            Leftover::Endpoint(id) => self.forget_endpoint(id).await,
            Leftover::Network(id) => self.forget_network(id).await,
            Leftover::Address {
                network, offset, ..
            } => {
                if let Some(network) = self.agent.cluster.network(network).await?
                    && self
                        .store
                        .read(|records| unused_addresses(records, &network).contains(leftover))
                {
                    self.ipam.release(&network, *offset, true)?;
                    self.ipam.release(&network, *offset, false)?;
                }
                Ok(())
            }
        }
    }
}

fn unused_addresses(records: &Records, network: &Network) -> Vec<Leftover> {
    let held = records.held.get(&network.name).into_iter();
    let unused = held.flat_map(|held| held.iter()).filter(|(offset, held)| {
        !held.reserved && records.endpoint_at(network, **offset).is_none()
    });
    unused
        .map(|(offset, held)| Leftover::Address {
            network: network.name.clone(),
            offset: *offset,
            serial: held.serial,
        })
        .collect()
}
