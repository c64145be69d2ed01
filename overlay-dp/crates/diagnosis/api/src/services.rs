//! The API for services.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/services` | | list of [`ServiceDetail`] |
//! | `POST /v1/services` | [`ServiceSpec`] | [`ServiceInfo`] |
//! | `GET /v1/services/{name}` | | [`ServiceDetail`] |
//! | `POST /v1/services/{name}/update` | [`ServiceUpdate`] | [`ServiceInfo`] |
//! | `DELETE /v1/services/{name}` | | [`ServiceInfo`] |

use std::net::IpAddr;

use ipnetwork::IpNetwork;
#[cfg(doc)]
use overlay_core::cluster_state::{ServiceSpec, ServiceUpdate};
pub use overlay_core::datapath::Outcomes;
use overlay_core::health::HealthCheck;
use overlay_core::model::{Balancing, EndpointMode, Ingress, ServicePort, Vni};
use serde::{Deserialize, Serialize};

use crate::ContainerInfo;

/// A service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServiceInfo {
    /// Its name, as in `container add --service`.
    pub name: String,
    /// Its network's name.
    pub network: String,
    /// Its network's VNI.
    pub vni: Vni,
    /// Ports that every host publishes.
    pub publish: Vec<ServicePort>,
    /// What its name resolves to.
    pub mode: EndpointMode,
    /// Its virtual IPs (VIPs), one per address family of its network, IPv4 first. Those that a service of
    /// Swarm has in other networks follow.
    pub vips: Vec<IpAddr>,
    /// The health check that decides whether its tasks are ready.
    pub check: Option<HealthCheck>,
    /// How new connections choose a task.
    #[serde(default)]
    pub balancing: Balancing,
    /// Set if it belongs to Docker Swarm.
    pub swarm: Option<SwarmInfo>,
}

/// What only a service of Docker Swarm has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SwarmInfo {
    /// Who serves its published ports.
    pub ingress: Ingress,
    /// The hosts' addresses at which a port answers, by the port. Others answer at all of them.
    pub bind: Vec<(u16, Vec<IpNetwork>)>,
    /// The names of its other networks, in the order of [`ServiceInfo::vips`]. Without VIPs, they are those of its tasks.
    pub other_networks: Vec<String>,
}

/// A service with its tasks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServiceDetail {
    /// The service.
    #[serde(flatten)]
    pub service: ServiceInfo,
    /// Its containers, on all hosts.
    pub tasks: Vec<ContainerInfo>,
    /// While this host holds its new connections, how many wait. Lists of services don't have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<u64>,
}

/// Says that a service is being held, and that so many connections wait.
pub fn describe_hold(waiting: u64) -> String {
    format!(
        "being held: new TCP connections wait until a task accepts them ({waiting} on this host)"
    )
}
