//! The veth pair of a port: its parameters and offloads.

use anyhow::{Context as _, Result};
use overlay_host::PortSpec;
use overlay_host::offload::{self, Offload};
use overlay_host::{Netns, queues};

use super::Attacher;
use super::aliases::interface_addresses;
use crate::local::{ContainerPort, gateways_for};

/// By how much the MTU of a port's host end exceeds the container's: see [`host_mtu`].
const PORT_MTU_SLACK: u32 = 1500;
/// The largest MTU that a veth takes.
const MAX_MTU: u32 = 65535;

impl Attacher {
    /// Restores the settings with which a port's interfaces were created. Blocks the thread
    /// briefly.
    ///
    /// # Errors
    /// Returns an error if the container or its network is gone, or if the kernel refuses.
    pub async fn restore(&self, port: &ContainerPort) -> Result<()> {
        let (endpoint, local) = (&port.endpoint, &port.local);
        let inside = port.open_container(&self.host).await?;
        let network = port.network(&self.cluster);
        let network = network.context("that network no longer exists")?;
        let spec = PortSpec {
            host_ifname: &local.port,
            container_ifname: &local.ifname,
            netns: &inside,
            in_host: endpoint.router,
            headroom: true,
            mac: endpoint.mac,
            owner: &self.owner,
            host_mtu: host_mtu(local.mtu),
            container_mtu: local.mtu,
            addrs: &interface_addresses(&network, endpoint, &port.aliased_subnets()),
            gateways: &match port.bridge {
                Some(_) => Vec::new(),
                None => gateways_for(&network, endpoint),
            },
        };
        self.host.restore_port(&spec).await?;
        self.route_aliases(port).await
    }
}

/// The MTU of a port's host end. Packets that are too big for the network must still arrive there,
/// so that the sender gets an answer. But it must also be small enough for XDP without multi-buffer
/// support on the other end.
pub fn host_mtu(container_mtu: u32) -> u32 {
    (container_mtu + PORT_MTU_SLACK).min(MAX_MTU)
}

/// Sets the offloads of a port's host end. GRO in the container should merge frames that programs
/// redirect to the port. A veth only does so if the sending end has TSO off.
pub fn set_port_offloads(port: &str) -> overlay_host::Result<()> {
    offload::set(port, Offload::TcpSegmentation, false)
}

/// Gives a port that XDP sends to a [queue for each CPU](queues) in both directions.
pub fn set_queues(port: &ContainerPort, inside: &Netns) -> Result<()> {
    let ifname = &port.local.ifname;
    queues::receive_per_cpu(&port.local.port)?;
    Ok(inside
        .run(|| queues::receive_per_cpu(ifname).and_then(|()| queues::send_per_cpu(ifname)))??)
}

/// Sets the offloads of a container's interface, so that checksums and lengths are right for the
/// hooks in use. `tx_checksum` says whether the interface has checksum offload. Runs in the
/// container's namespace.
pub fn set_offloads(ifname: &str, tx_checksum: bool) -> overlay_host::Result<()> {
    // VLAN tags must be in the frame, where the programs see them.
    offload::set(ifname, Offload::TxVlan, false)?;
    offload::set(ifname, Offload::TxChecksum, tx_checksum)?;
    // GRO merges packets that arrive one by one. It also turns on NAPI, without which a veth
    // accepts no frames from XDP programs.
    offload::set(ifname, Offload::Gro, true)
}

/// Whether a container's interface has checksum offload. Runs in the container's namespace.
pub fn has_checksum_offload(ifname: &str) -> overlay_host::Result<bool> {
    offload::get(ifname, Offload::TxChecksum)
}
