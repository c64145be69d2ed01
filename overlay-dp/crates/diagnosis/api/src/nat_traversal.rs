//! The API for hosts behind NAT.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `POST /v1/cluster/nat-traversal` | [`NatTraversalRequest`] | [`NatTraversalInfo`], or null if it is off |
//! | `POST /v1/cluster/nat-traversal/listen` | [`ListenRequest`] | the same |

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_core::model::NatTraversal;
use serde::{Deserialize, Serialize};

/// A request to turn NAT traversal on or off. What is absent stays as it is.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NatTraversalRequest {
    /// Whether it is to be on.
    pub on: bool,
    /// The relays' UDP port.
    pub port: Option<u16>,
    /// The relays' TCP port, or 0 for none.
    pub tls_port: Option<u16>,
    /// All public addresses or names of managers.
    pub relays: Option<Vec<String>>,
}

/// A request to change this host's TCP port as a relay.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListenRequest {
    /// The port, or 0 for none.
    pub port: u16,
}

/// A relay's own TCP port.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RelayListener {
    /// The port on which it listens, if any.
    pub port: Option<u16>,
    /// The cluster's port, if this host leaves it to another program.
    pub left_port: Option<u16>,
}

/// NAT traversal, as seen from one host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NatTraversalInfo {
    /// The cluster's settings.
    #[serde(flatten)]
    pub settings: NatTraversal,
    /// Whether this host is behind NAT.
    pub behind_nat: bool,
    /// This host's own UDP port.
    pub local_port: Option<u16>,
    /// This host's TCP port, if it is a relay.
    pub listener: Option<RelayListener>,
    /// This host's contact with the relays, other than itself.
    pub contacts: Vec<RelayContact>,
    /// Why this host can't do its part.
    pub problems: Vec<String>,
    /// The datagrams that this host has relayed since its agent started.
    pub relayed_packets: u64,
    /// Their size.
    pub relayed_bytes: u64,
    /// The datagrams that it has dropped, by reason.
    pub drops: BTreeMap<String, u64>,
}

/// An address at which a host looks for a relay.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RelayContact {
    /// The address.
    pub address: IpAddr,
    /// The name of the manager that has answered there, if one has.
    pub host_name: Option<String>,
    /// `udp` or `tcp`; absent while it doesn't answer.
    pub transport: Option<String>,
}
