//! Releases what Docker no longer has. The plugin misses a removal if the agent or Docker was down
//! at the time.

use anyhow::Result;

use super::Plugin;
use super::names::Watch;
use super::pools::pool_id;
use super::wire::NetworkRequest;

impl Plugin {
    pub(super) async fn forget_endpoint(&self, id: &str) -> Result<()> {
        let endpoint = self
            .store
            .read(|records| records.endpoints.get(id).cloned());
        let Some(endpoint) = endpoint else {
            return self.delete_endpoint(id).await;
        };
        // Docker may remove the network as soon as its last endpoint is gone.
        let network = self.network_of(&endpoint.network).await;
        self.delete_endpoint(id).await?;
        let network = network?;
        for ip in &endpoint.ips {
            if let Some(offset) = network.offset_of(*ip) {
                self.release(&network, offset, ip.is_ipv4())?;
            }
        }
        Ok(())
    }

    pub(super) async fn forget_network(&self, id: &str) -> Result<()> {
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
        self.store.change(|records| {
            if let Some(network) = records.networks.get(id).filter(|it| !it.swarm).cloned() {
                for subnet in network.spec.subnets {
                    if let Some(pool) = records.pools.get_mut(&pool_id(subnet)) {
                        pool.count = pool.count.saturating_sub(1);
                    }
                }
                records.pools.retain(|_, pool| pool.count > 0);
            }
            Ok(())
        })?;
        self.delete_network(&NetworkRequest {
            network_id: id.to_owned(),
            ..Default::default()
        })
        .await
    }

    /// Releases addresses that never got an endpoint, or whose release by Docker was missed.
    pub(super) fn forget_addresses(&self, watch: &mut Watch) -> Result<()> {
        let networks = self.agent.cluster.networks();
        for network in networks {
            let lost = self.store.read(|records| {
                let held = records.held.get(&network.name).into_iter().flatten();
                let held = held.filter(|(_, held)| !held.reserved);
                held.map(|(offset, held)| {
                    (
                        *offset,
                        held.key(),
                        records.endpoint_at(&network, *offset).is_none(),
                    )
                })
                .collect::<Vec<_>>()
            });
            for (offset, key, is_lost) in lost {
                if watch.is_forgotten(&key, is_lost) {
                    tracing::info!(network = %network.name, offset, "released an address that Docker no longer uses");
                    self.release(&network, offset, true)?;
                    self.release(&network, offset, false)?;
                    watch.missing.remove(&key);
                }
            }
        }
        Ok(())
    }
}
