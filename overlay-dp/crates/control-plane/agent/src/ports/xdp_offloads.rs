//! Restores the offloads that XDP needs when a container changes them.
//!
//! - XDP can only redirect to a veth whose other end has GRO on. Packet analysers turn GRO off to see
//!   packets as they were on the wire. They get that from a size limit instead, with which GRO merges nothing.
//! - XDP on a port forgets that a checksum is still missing, so the container must compute its own.

use anyhow::Result;
use overlay_dataplane::Datapath;
use overlay_host::offload::{self, Offload};
use overlay_host::xdp_features;

use super::veth::has_checksum_offload;
use super::{Attacher, Ports};
use crate::local::ContainerPort;

/// The ports that one call checks, so that its cost doesn't grow with the host.
const BATCH: usize = 64;

/// A setting of a container's interface that makes XDP lose its traffic.
#[derive(Clone, Copy)]
pub(super) enum WrongOffload {
    GroOff,
    ChecksumsOn,
}

impl WrongOffload {
    /// The text of `verify`'s finding.
    pub(super) fn problem(self) -> &'static str {
        match self {
            WrongOffload::GroOff => {
                "GRO is off on its interface, so frames from XDP don't reach it"
            }
            WrongOffload::ChecksumsOn => {
                "checksum offload is enabled on its interface, so XDP sends wrong checksums"
            }
        }
    }
}

impl Ports {
    /// Checks the next few ports while XDP is in use. Changes inside containers cause no rtnetlink
    /// event on the host.
    pub async fn restore_xdp_offloads(&mut self, datapath: &Datapath) {
        if !datapath.uplink_uses_xdp() {
            return;
        }
        for port in self.store.ports().skip(self.offload_cursor).take(BATCH) {
            // The container may be starting or stopping. `verify` reports a lasting failure.
            if let Err(error) = self
                .attacher
                .restore_offload(port, datapath.ports_use_xdp())
                .await
            {
                tracing::debug!(container = %port.endpoint.name, "can't check its offloads: {error:#}");
            }
        }
        self.offload_cursor += BATCH;
        if self.offload_cursor >= self.store.ports().len() {
            self.offload_cursor = 0;
        }
    }
}

impl Attacher {
    /// Returns the first wrong setting of a container whose host has XDP on the uplink.
    pub(super) async fn wrong_offload(
        &self,
        port: &ContainerPort,
        port_uses_xdp: bool,
    ) -> Result<Option<WrongOffload>> {
        // Since Linux 6.3, this saves entering the namespace.
        if !port_uses_xdp && xdp_features(port.ifindex())?.is_some_and(|features| features.ndo_xmit)
        {
            return Ok(None);
        }
        let (inside, ifname) = (port.open_container(&self.host).await?, &port.local.ifname);
        inside.run(|| {
            if !offload::get(ifname, Offload::Gro)? {
                return Ok(Some(WrongOffload::GroOff));
            }
            Ok((port_uses_xdp && has_checksum_offload(ifname)?)
                .then_some(WrongOffload::ChecksumsOn))
        })?
    }

    async fn restore_offload(&self, port: &ContainerPort, port_uses_xdp: bool) -> Result<()> {
        let Some(wrong) = self.wrong_offload(port, port_uses_xdp).await? else {
            return Ok(());
        };
        let (inside, ifname) = (port.open_container(&self.host).await?, &port.local.ifname);
        let remedy = match wrong {
            WrongOffload::GroOff => {
                self.host.set_container_gro_size(&inside, ifname, 0).await?;
                inside.run(|| offload::set(ifname, Offload::Gro, true))??;
                "turned on again, with gro_max_size 0"
            }
            WrongOffload::ChecksumsOn => {
                inside.run(|| offload::set(ifname, Offload::TxChecksum, false))??;
                "turned off again"
            }
        };
        tracing::info!(container = %port.endpoint.name, "{}: {remedy}", wrong.problem());
        Ok(())
    }
}
