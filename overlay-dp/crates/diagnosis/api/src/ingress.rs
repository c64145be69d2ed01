//! What the hosts' firewalls would do differently if the other ingress served some of Swarm's published ports.

use ipnetwork::IpNetwork;
use overlay_core::model::{Ingress, ServicePort};
use serde::{Deserialize, Serialize};

/// `POST /v1/ingress/check`
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IngressCheck {
    /// Who would serve the ports.
    pub to: Ingress,
    /// The subnet of the tasks on our network.
    pub subnet: IpNetwork,
    /// Whether the network will also have IPv6. Of an existing network, the agents know that.
    #[serde(default)]
    pub ipv6: bool,
    /// The ports.
    pub ports: Vec<ServicePort>,
}

/// The findings of one host, or of all.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressReport {
    /// The ports that would open for some clients, each with its remedy, and firewalls that can't be evaluated.
    pub opened: Vec<String>,
    /// Those that would close.
    pub closed: Vec<String>,
    /// What could not be checked, and clients that would get aliases.
    pub warnings: Vec<String>,
    /// The IPv4 ranges that the hosts route other than by default, or have connections with in [`SPARE_RANGES`].
    pub used: Vec<IpNetwork>,
}

/// The name of Docker's network through which Swarm's tasks reach the host, and by default of its bridge.
pub const GATEWAY_BRIDGE: &str = "docker_gwbridge";

/// The first two bytes of the ranges from which a migration takes its temporary subnet. The private ones come first,
/// because applications may only admit such clients. The last one is reserved for benchmarks (RFC 2544).
pub const SPARE_RANGES: [[u8; 2]; 3] = [[10, 255], [172, 30], [198, 19]];
