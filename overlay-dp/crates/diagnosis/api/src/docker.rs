//! The API for Docker networks.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/docker/networks` | [`DockerCreate`] | [`DockerNetwork`] |

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

/// A request to create a cluster network in Docker on this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DockerCreate {
    /// The network's name, both in the cluster and in Docker.
    pub name: String,
    /// Whether to create it in Docker on all other hosts, too.
    #[serde(default)]
    pub everywhere: bool,
}

/// A network in Docker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DockerNetwork {
    /// The same name as in the cluster.
    pub name: String,
    /// Docker's ID for the network.
    pub id: String,
    /// One subnet per address family.
    pub subnets: Vec<IpNetwork>,
    /// Names the hosts that don't have it yet, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}
