//! Enforces the rates of CNI's `bandwidth` plugin, when that follows ours in a list.
//!
//! The plugin shapes with qdiscs, which redirected frames skip. So its rates become the port's own.

use anyhow::Result;
use overlay_dataplane::Datapath;
use overlay_host::Netlink;

use super::Ports;
use crate::local::ContainerPort;
use crate::report::log_repair;

impl Ports {
    /// Gives CNI's ports the limits of their shapers, in each direction that has no limit yet.
    pub(super) async fn adopt_shapers(&mut self, datapath: &Datapath) {
        if self.store.ports().any(ContainerPort::may_be_pod) {
            log_repair(
                "the rates of the bandwidth plugin",
                self.try_adopt_shapers(datapath).await,
            );
        }
    }

    async fn try_adopt_shapers(&mut self, datapath: &Datapath) -> Result<()> {
        // A socket serves one dump at a time.
        let host = Netlink::new()?;
        let shapers = host.shapers().await?;
        let ports = self
            .store
            .ports()
            .filter(|port| port.may_be_pod() && !shapers.is_empty());
        for mut port in Vec::from_iter(ports.cloned()) {
            let (ifindex, local) = (port.ifindex(), &mut port.local);
            let before = (local.limit, local.ingress_limit);
            local.ingress_limit = local.ingress_limit.or(shapers.get(&ifindex).copied());
            if local.limit.is_none()
                && let Some(ifb) = host.ingress_redirect(ifindex).await?
            {
                local.limit = shapers.get(&ifb).copied();
            }
            if before != (local.limit, local.ingress_limit) {
                drop(self.update(port, datapath)?);
            }
        }
        Ok(())
    }
}
