//! The API for multicast groups.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/mdb` | | list of [`MdbRow`] |

use std::net::IpAddr;

use overlay_core::model::Vni;
use serde::{Deserialize, Serialize};

/// A member of a multicast group: a container on this host, or another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MdbRow {
    /// The network's name.
    pub network: String,
    /// Its VNI.
    pub vni: Vni,
    /// The group's address.
    pub group: IpAddr,
    /// The container; absent for another host.
    pub container: Option<String>,
    /// The container's port.
    pub port: Option<String>,
    /// The other host's name; absent for a container.
    pub host_name: Option<String>,
    /// The other host's VTEP.
    pub vtep: Option<IpAddr>,
}
