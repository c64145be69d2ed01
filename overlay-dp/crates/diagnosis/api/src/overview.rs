//! Everything this host knows of the cluster in one answer, for `top`, the status page, and other
//! clients that would need several requests.
//!
//! | request | answer |
//! |---|---|
//! | `GET /v1/overview` | [`Overview`] of this host |
//! | `GET /v1/overview?cluster=true` | the same with all networks' containers, and all hosts' [`LatencyRow`]s |

use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::admin::{ClusterInfo, HostInfo};
use crate::services::ServiceInfo;
use crate::{ContainerInfo, NetworkInfo, Status, VtepInfo};

/// The query parameters.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct OverviewQuery {
    /// Whether to ask the other hosts, too.
    #[serde(default)]
    pub cluster: bool,
}

/// The cluster as this host sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overview {
    /// Time of this snapshot, in milliseconds since 1970.
    pub at_ms: u64,
    /// This host's status.
    pub status: Status,
    /// The managers' state.
    pub cluster: ClusterInfo,
    /// All hosts.
    pub hosts: Vec<HostInfo>,
    /// All networks.
    pub networks: Vec<NetworkInfo>,
    /// Containers on all hosts: those of networks attached to this host, or of all networks.
    pub containers: Vec<ContainerInfo>,
    /// All services.
    pub services: Vec<ServiceInfo>,
    /// Traffic of this host's containers.
    pub traffic: Vec<PortTraffic>,
    /// The latency matrix: this host's row, or all rows.
    pub latency: Vec<LatencyRow>,
}

/// A container's traffic since its interface was created, as the container sees it: `rx` is what it
/// received. GSO and GRO packets count as one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortTraffic {
    /// The container's name.
    pub container: String,
    /// The network's name.
    pub network: String,
    /// The port's interface on this host.
    pub port: String,
    /// Bytes received.
    pub rx_bytes: u64,
    /// Packets received.
    pub rx_packets: u64,
    /// Packets dropped on receipt.
    pub rx_dropped: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
    /// Packets sent.
    pub tx_packets: u64,
    /// Packets that could not be sent.
    pub tx_dropped: u64,
}

/// A row of the latency matrix: the paths from one host to the others, as measured by its agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LatencyRow {
    /// The host.
    pub host: HostId,
    /// Its name.
    pub host_name: String,
    /// The other hosts, as seen from this one.
    pub vteps: Vec<VtepInfo>,
    /// Why there are no measurements.
    pub problem: Option<String>,
}
