//! Measured paths to the other hosts.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use overlay_core::model::{HostId, MacAddr};
use serde::{Deserialize, Serialize};

/// A VTEP and the path to it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VtepInfo {
    /// Its address.
    pub address: IpAddr,
    /// Its host; absent for a static VTEP.
    pub host: Option<HostId>,
    /// That host's name.
    pub host_name: String,
    /// `alive`, `suspect` or `down`, as gossip reports its agent, or `static`.
    pub state: String,
    /// Whether its data path answers probes, which works without its agent.
    pub data_path: DataPath,
    /// Round-trip times of the last probes, if any was answered.
    pub latency: Option<LatencyInfo>,
    /// Percentage of the last 100 probes that was lost; absent before the first probe.
    pub loss_percent: Option<f64>,
    /// Largest IP packet that gets through in both directions, in bytes; absent until it is known.
    pub path_mtu: Option<u32>,
    /// Whether checksum offload works on the path to it.
    pub checksums: ChecksumState,
    /// MAC of the next hop, if it is resolved.
    pub next_hop: Option<MacAddr>,
    /// The interface it is reached through.
    pub interface: Option<String>,
    /// The path through NATs, if that host or this one is behind NAT.
    pub path: Option<PathInfo>,
}

/// How a host is reached that a NAT separates from this one. All traffic there is encrypted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathInfo {
    /// The kind of path.
    pub kind: PathKind,
    /// The other end of a direct path.
    pub address: Option<SocketAddr>,
    /// The relay's name.
    pub relay: Option<String>,
    /// Why it isn't direct: `no-relay`, `silent`, `no-udp-here`, `no-udp-there`, `checking` or
    /// `checks-failed`.
    pub reason: Option<String>,
    /// The same in words.
    pub explanation: Option<String>,
}

/// The kind of a path through NATs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PathKind {
    /// UDP between the two hosts.
    Direct,
    /// TLS on TCP between the two hosts, one of which is a relay.
    Tcp,
    /// Through a third host.
    Relayed,
    /// No way answers.
    None,
    /// Neither host needs a path.
    Idle,
}

impl PathKind {
    /// The name in JSON and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            PathKind::Direct => "direct",
            PathKind::Tcp => "tcp",
            PathKind::Relayed => "relayed",
            PathKind::None => "none",
            PathKind::Idle => "idle",
        }
    }
}

impl PathInfo {
    /// The way in a few words.
    pub fn way(&self) -> String {
        match (&self.address, &self.relay) {
            (Some(address), _) => format!("direct to {address}"),
            (_, Some(relay)) => format!("relayed by {relay}"),
            _ if self.kind == PathKind::Tcp => "TCP".to_owned(),
            _ => self.kind.name().to_owned(),
        }
    }
}

/// The way, and why it isn't direct.
impl fmt::Display for PathInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.explanation {
            Some(explanation) => write!(f, "{}; {explanation}", self.way()),
            None => f.write_str(&self.way()),
        }
    }
}

/// Whether a data path answers probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataPath {
    /// The last probes were answered.
    Answers,
    /// It answered before, but doesn't now.
    Silent,
    /// It has never answered, and may not run overlay-dp.
    Unknown,
}

/// Whether packets sent with an offloaded checksum arrive with a valid one. They don't if a hook or
/// driver on the path loses the mark that the checksum is yet to be computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChecksumState {
    /// They do.
    Ok,
    /// They don't.
    Broken,
    /// Not tested, or the VTEP doesn't support the test; treated as [`ChecksumState::Ok`].
    #[default]
    Unknown,
}

/// Round-trip times, in microseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LatencyInfo {
    /// Minimum.
    pub min_us: u64,
    /// Moving average.
    pub average_us: u64,
    /// 99th percentile.
    pub p99_us: u64,
}
