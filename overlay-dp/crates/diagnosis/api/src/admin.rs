//! The API for the cluster itself: its hosts, managers, tokens, backup and verification.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/hosts` | | list of [`HostInfo`] |
//! | `GET /v1/hosts/{host}` | | [`HostDetail`] |
//! | `DELETE /v1/hosts/{host}` | [`HostRemove`] | [`HostInfo`] |
//! | `POST /v1/hosts/{host}/role` | [`Role`] | [`HostInfo`] |
//! | `POST /v1/token` | [`TokenRequest`] | [`TokenInfo`] |
//! | `GET /v1/cluster` | | [`ClusterInfo`] |
//! | `GET /v1/cluster/backup` | | the backup's bytes |
//! | `POST /v1/verify` | [`VerifyRequest`] | the faults, as a list of [`Finding`](crate::findings::Finding) |
//!
//! `{host}` is a host's ID or name.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use overlay_core::model::HostId;
use serde::{Deserialize, Serialize};

use crate::ContainerInfo;
#[cfg(doc)]
use crate::TokenInfo;

/// A host of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostInfo {
    /// The host's ID.
    pub id: HostId,
    /// Its name.
    pub name: String,
    /// Whether it is a manager.
    pub manager: bool,
    /// Whether it leads the managers, as far as this host knows.
    pub leader: bool,
    /// `alive`, `suspect` or `down`.
    pub state: String,
    /// Its VTEP's address. For a host behind NAT, its id in 100::/64.
    pub vtep: IpAddr,
    /// Round-trip time of the control connection to it, in microseconds.
    pub rtt_us: Option<u64>,
    /// Whether it is the host that answers this request.
    pub this: bool,
    /// Its last known version of overlay-dp.
    pub version: Option<String>,
    /// Whether that version is too old for newer features, which wait until all hosts support them.
    pub outdated: bool,
    /// Its faults, as far as the host that answers this request knows them.
    pub problems: Vec<String>,
}

/// A host with its addresses and containers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostDetail {
    /// The host.
    #[serde(flatten)]
    pub host: HostInfo,
    /// UDP port for VXLAN.
    pub data_port: u16,
    /// UDP port for ESP, used by encrypted networks.
    pub esp_port: u16,
    /// UDP port for joining and the cluster state.
    pub control_port: u16,
    /// UDP port for gossip.
    pub gossip_port: u16,
    /// Expiry of its certificate, in seconds since 1970. For another host, that of its latest
    /// connection to this one, if any.
    pub certificate_end: Option<u64>,
    /// The addresses that are leased to it.
    pub addresses: Vec<HostAddresses>,
    /// Its containers.
    pub containers: Vec<ContainerInfo>,
}

/// A host's addresses on one network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostAddresses {
    /// The network.
    pub network: String,
    /// The ranges leased to it, as `first-last` or a single address.
    pub leased: Vec<String>,
    /// Number of addresses in these ranges.
    pub count: u64,
}

/// A request to remove a host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostRemove {
    /// Remove it even if it is up, or if that costs the quorum.
    pub force: bool,
}

/// A request to change a host's role.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Role {
    /// True for a manager, false for a worker.
    pub manager: bool,
    /// Change it even if that costs the quorum.
    #[serde(default)]
    pub force: bool,
}

/// A request for a join token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenRequest {
    /// The managers' token instead of the workers'.
    pub manager: bool,
    /// Replace the token with a new one.
    pub rotate: bool,
}

/// The managers' state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The managers' leader, as far as this host knows.
    pub leader: Option<HostId>,
    /// Whether the managers have a quorum, as far as this host knows.
    pub quorum: bool,
    /// How many more managers may fail before the quorum is lost.
    pub may_fail: usize,
    /// The names of the managers that don't answer the leader.
    pub silent: Vec<String>,
    /// See [`Status::cluster_problems`](crate::Status::cluster_problems).
    pub problems: Vec<String>,
    /// The newest backup that this host has made by itself, if it is a manager.
    pub backup: Option<BackupInfo>,
    /// Managers that can't store changes, for example because of a full disk, by name, with the
    /// reason. They count as failed.
    pub broken: BTreeMap<String, String>,
    /// The hosts whose cluster state the managers' history doesn't include.
    pub conflicts: Vec<Conflict>,
    /// What the last restore or recovery on this host has done, since its agent started.
    pub last_recovery: Option<Recovery>,
    /// Whether `cluster rotate-ca` has begun and not ended, so that two CAs are trusted.
    pub rotating_ca: bool,
    /// Whether `cluster encryption` is on.
    pub encryption: bool,
    /// NAT traversal, if it is on.
    pub nat_traversal: Option<crate::nat_traversal::NatTraversalInfo>,
    /// Version of this host's copy of the cluster state: `epoch.index`.
    pub version: String,
    /// Number of hosts.
    pub hosts: usize,
    /// Number of networks.
    pub networks: usize,
    /// The managers.
    pub managers: Vec<HostInfo>,
}

/// The body of `POST /v1/cluster/encryption`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EncryptionRequest {
    /// Whether all networks are to be encrypted.
    pub on: bool,
}

/// The response to an [`EncryptionRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EncryptionInfo {
    /// Whether all networks are encrypted.
    pub on: bool,
    /// The networks that this request has switched.
    pub switched: Vec<String>,
}

/// A backup that a manager has made by itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The file on that manager.
    pub path: PathBuf,
    /// Its age, in seconds.
    pub age_s: u64,
}

/// A host whose cluster state the managers' history doesn't include.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The host's name, or its address if the managers don't know it.
    pub host: String,
    /// What is wrong, and the remedy.
    pub problem: String,
    /// Whether the managers refuse all changes because of it.
    pub blocks: bool,
}

/// A request to recover the cluster on this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoverRequest {
    /// Without this, nothing is changed, and the answer says what would be.
    #[serde(default)]
    pub force: bool,
    /// Names or ids of hosts whose state is taken in even without the managers' signature.
    #[serde(default)]
    pub trust: Vec<String>,
}

/// What a restore or recovery has done, or would do. Each entry of a list is one line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recovery {
    /// False if the cluster is whole, so that nothing is done.
    pub needed: bool,
    /// Whether it was carried out.
    pub done: bool,
    /// Whether the cluster gets a new CA, which the other hosts must join.
    pub new_ca: bool,
    /// The command with which they do. Only in the answer to the request that has created the CA.
    pub join_command: Option<String>,
    /// The names of the managers afterwards.
    pub managers: Vec<String>,
    /// The names of the managers that become workers.
    pub demoted: Vec<String>,
    /// What only other hosts knew.
    pub taken_in: Vec<String>,
    /// What this host had, but the other hosts' later state didn't.
    pub brought_back: Vec<String>,
    /// What was dropped or altered, and why.
    pub dropped: Vec<String>,
    /// The hosts whose state could not be taken in, and why.
    pub unheard: Vec<String>,
}

/// A request to verify this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VerifyRequest {
    /// Repair what can be repaired.
    pub repair: bool,
}
