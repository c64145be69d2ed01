//! The API for the keys of encrypted networks. It never reveals the keys themselves.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/keys` | | list of [`KeyInfo`] |
//! | `POST /v1/keys/rotate` | | list of [`KeyInfo`], as they were before |

use std::net::IpAddr;

use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

/// Security associations with another host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyInfo {
    /// The other host.
    pub host: HostId,
    /// Its name.
    pub host_name: String,
    /// Its VTEP's address.
    pub vtep: Option<IpAddr>,
    /// For packets from that host, newest last.
    pub inbound: Vec<SaInfo>,
    /// For packets to that host.
    pub outbound: Option<SaInfo>,
}

/// A security association.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SaInfo {
    /// Security parameter index: `0x` and eight hex digits.
    pub spi: String,
    /// Age in seconds.
    pub age_s: u64,
    /// Number of packets encrypted or decrypted with it.
    pub packets: u64,
    /// Whether it is known to be the one used for sending.
    pub current: bool,
}
