//! Types that the agent exchanges with this crate.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use overlay_core::cluster_state::Version;
use overlay_core::format::Format;
use overlay_core::model::{Host, HostId, NatTraversal, is_path_addr};
use serde::{Deserialize, Serialize};

use crate::identity::token::Token;

pub use overlay_gossip::swim::Liveness as MemberState;
pub use overlay_gossip::{Announcements, Event};

/// The port of a manager's address that doesn't name one.
pub const CONTROL_PORT: u16 = 2377;

/// This host's settings, and where it keeps its state.
#[derive(Clone, Debug)]
pub struct Config {
    /// Holds `state.json`, `state.journal`, `peers.json`, `releases.json` and, on managers, the
    /// directories `raft` and `backups`.
    /// Created if absent.
    pub state_dir: PathBuf,
    /// The name that people see.
    pub host_name: String,
    /// The VTEP address that other hosts send tunnel traffic to.
    pub vtep: IpAddr,
    /// The address that the control and gossip sockets are bound to. It is `vtep`, unless a 1:1 NAT
    /// translates between the two.
    pub local: IpAddr,
    /// UDP port for tunnel traffic. Only announced to other hosts here.
    pub data_port: u16,
    /// UDP port for ESP. Only announced to other hosts here.
    pub esp_port: u16,
    /// UDP port for joins and other requests to managers. Only managers listen on it.
    pub control_port: u16,
    /// UDP port for gossip.
    pub gossip_port: u16,
    /// UDP port for NAT traversal on a worker, instead of the cluster's or any.
    pub path_port: Option<u16>,
    /// The managers' TCP port, for joining where UDP is blocked.
    pub tls_port: Option<u16>,
    /// How long to keep the endpoints of a host that is down.
    pub retention: Duration,
}

impl Config {
    /// Uses Docker Swarm's ports, 4500 for ESP, and ten minutes of retention.
    pub fn new(
        state_dir: impl Into<PathBuf>,
        host_name: impl Into<String>,
        vtep: IpAddr,
    ) -> Config {
        Config {
            state_dir: state_dir.into(),
            host_name: host_name.into(),
            vtep,
            local: vtep,
            data_port: 4789,
            esp_port: 4500,
            control_port: CONTROL_PORT,
            gossip_port: 7946,
            path_port: None,
            tls_port: NatTraversal::default().tls_port,
            retention: Duration::from_secs(600),
        }
    }

    pub(crate) fn info(&self) -> HostInfo {
        HostInfo {
            name: self.host_name.clone(),
            vtep: self.vtep,
            data_port: self.data_port,
            esp_port: self.esp_port,
            control_port: self.control_port,
            gossip_port: self.gossip_port,
        }
    }
}

/// What a host says about itself. It can't choose its id or role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInfo {
    pub name: String,
    pub vtep: IpAddr,
    pub data_port: u16,
    pub esp_port: u16,
    pub control_port: u16,
    pub gossip_port: u16,
}

impl HostInfo {
    /// If it has any path address, it gets that of `id`. A joiner doesn't know its id.
    #[must_use]
    pub fn placed(mut self, id: HostId) -> HostInfo {
        if is_path_addr(self.vtep) {
            self.vtep = id.path_addr();
        }
        self
    }

    pub fn host(&self, id: HostId, manager: bool) -> Host {
        Host {
            id,
            name: self.name.clone(),
            vtep: self.vtep,
            data_port: self.data_port,
            esp_port: self.esp_port,
            control_port: self.control_port,
            gossip_port: self.gossip_port,
            manager,
        }
    }
}

/// How this host gets into its cluster.
#[derive(Clone, Debug)]
pub enum Start {
    /// Creates a cluster, with this host as its manager.
    New,
    /// Joins an existing cluster.
    Join {
        /// A manager's IP address or DNS name, with or without a port. A name is kept, and resolved
        /// again whenever most managers are out of reach.
        addr: String,
        /// The join token. It also decides whether this host becomes a manager.
        token: Token,
    },
    /// Resumes with the cluster in the state directory.
    Resume,
    /// Resumes, and contacts a manager that this host may not know, or not at this address. See
    /// [`Start::Join`].
    ResumeAt(String),
    /// Same as [`Start::ResumeAt`], with a token. If the token's cluster was
    /// recovered from this host's with a new CA, the host moves there with all that it has. Same as
    /// [`Start::Join`] if this host is no member of any cluster.
    Rejoin {
        /// See [`Start::Join`].
        addr: String,
        /// See [`Start::Join`].
        token: Token,
    },
    /// Restores a cluster from a [`Cluster::backup`](crate::Cluster::backup), with this host as its
    /// only manager. The backup is merged with what the other hosts know. They continue as workers
    /// without any action on them.
    Restore(Vec<u8>),
}

impl Start {
    /// Whether this is for a host that is a member already.
    pub fn resumes(&self) -> bool {
        matches!(
            self,
            Start::Resume | Start::ResumeAt(_) | Start::Rejoin { .. }
        )
    }

    /// The manager that the user has named.
    pub(crate) fn manager(&self) -> Option<&str> {
        match self {
            Start::Join { addr, .. } | Start::Rejoin { addr, .. } | Start::ResumeAt(addr) => {
                Some(addr)
            }
            Start::New | Start::Resume | Start::Restore(_) => None,
        }
    }
}

/// What this host knows about the managers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlStatus {
    /// The leader, as far as this host knows.
    pub leader: Option<HostId>,
    /// All managers.
    pub managers: Vec<HostId>,
    /// Whether a majority of the managers is available. A manager knows this from Raft; a worker
    /// estimates it from the managers that are alive by gossip.
    pub quorum: bool,
    /// Version of this host's copy of the cluster state.
    pub version: Version,
}

/// A host of the cluster, as seen from this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The host's record in the cluster state, but with the address that this host uses for it as
    /// its VTEP. [`Event::MemberUp`] has the same.
    pub host: Host,
    /// The VTEP in the cluster state. Hosts of one VPC use their private addresses instead.
    pub advertised: IpAddr,
    /// Whether it is alive. One that isn't a neighbour counts as alive while nobody asks it.
    /// A neighbour is down until it has been heard from since this host started.
    pub state: MemberState,
    /// Whether this host needs a connection with it. It does with managers, with hosts that have
    /// containers in the same networks unless these are large, and with a few others.
    pub neighbour: bool,
    /// Round-trip time of the connection to it, if there is one.
    pub rtt: Option<Duration>,
    /// Version of overlay-dp that runs there, as last heard. `None` if the host hasn't been heard
    /// from since this one started. For a host that is refused as too old, `<` and the release that it
    /// needs.
    pub version: Option<String>,
    /// The latest format that it knows, as last heard.
    pub format: Option<Format>,
    /// Whether it is this host.
    pub me: bool,
}

impl Member {
    /// Whether its version doesn't know the latest format. Features that need that format are
    /// unavailable until every host has been upgraded.
    pub fn is_outdated(&self) -> bool {
        self.format.is_some_and(|known| known < Format::LATEST)
    }
}

/// Identifies the starts of this host. Every release gives each start a new number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Incarnations {
    /// That of the start before this one.
    pub previous: u64,
    /// That of this start.
    pub current: u64,
}

/// Numbers of messages and connections refused since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Joins that failed, for example because of a wrong secret, and other requests without a
    /// certificate.
    pub joins_refused: u64,
    /// SWIM packets that were malformed or in another host's name.
    pub packets_refused: u64,
    /// Messages that were malformed, too large or in violation of the protocol.
    pub messages_refused: u64,
    /// Connections and requests from hosts that aren't members, and joins beyond the number handled
    /// at a time.
    pub strangers_refused: u64,
    /// Records from other hosts that the cluster state doesn't allow.
    pub records_refused: u64,
}
