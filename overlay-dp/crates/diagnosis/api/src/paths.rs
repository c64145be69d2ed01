//! Proves the UDP ports between the hosts, before a network needs them.

use serde::{Deserialize, Serialize};

/// `POST /v1/paths/check`, which returns a [`PathReport`] within 15 seconds.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct PathCheck {
    /// Whether the network asks for encryption. The cluster may encrypt it in any case.
    pub encrypted: bool,
}

/// What the probes have found, in one line each. The paths are proven if both lists are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// The paths on which packets are lost, with the port and the remedy.
    pub closed: Vec<String>,
    /// The hosts and paths without a verdict, with the reason.
    pub unchecked: Vec<String>,
}
