//! Lowers the containers' MTU when their network is switched to encryption.

use anyhow::Result;
use overlay_core::model::Network;
use overlay_dataplane::Datapath;

use super::Ports;
use crate::local::{Change, ContainerPort};

impl Ports {
    /// Makes room for ESP in the network's containers. If that fails for one, path MTU discovery
    /// tells it the new size.
    pub async fn fit_mtu(&mut self, network: &Network, datapath: &Datapath) {
        if !network.switched.is_prepared() {
            return;
        }
        let mtu = datapath.tables().read().mtu_of(network);
        let is_too_large =
            |port: &&ContainerPort| port.endpoint.vni == network.vni && port.local.mtu > mtu;
        let ports: Vec<_> = self.store.ports().filter(is_too_large).cloned().collect();
        let mut changes = Vec::new();
        for mut port in ports {
            if let Err(error) = self.lower_mtu(&port, mtu).await {
                tracing::warn!(container = %port.endpoint.name, "can't lower its MTU: {error:#}");
            }
            port.local.mtu = mtu;
            changes.push(Change::Port(Box::new(port)));
        }
        // Also without changes, so that the copy of the containers records the step.
        self.save(changes);
    }

    /// Makes sure that a container's interface has at most this MTU.
    pub(super) async fn lower_mtu(&self, port: &ContainerPort, mtu: u32) -> Result<()> {
        let (host, ifname) = (&self.attacher.host, &port.local.ifname);
        let inside = port.open_container(host).await?;
        let link = host.container_link(&inside, ifname).await?;
        // Its user may have chosen a smaller one.
        if link.is_some_and(|link| link.mtu > mtu) {
            host.set_container_mtu(&inside, ifname, mtu).await?;
        }
        Ok(())
    }
}
