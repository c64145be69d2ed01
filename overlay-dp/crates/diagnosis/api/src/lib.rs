//! The local API: HTTP and JSON on a unix socket. The command line is its first user.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/version` | | [`AgentVersion`] |
//! | `GET /v1/status` | | [`Status`] |
//! | `GET /v1/networks` | | list of [`NetworkInfo`] |
//! | `POST /v1/networks` | [`NetworkSpec`] | [`NetworkInfo`] |
//! | `GET /v1/networks/{name}` | | [`NetworkDetail`] |
//! | `POST /v1/networks/{name}/update` | [`NetworkUpdate`] | [`NetworkInfo`] |
//! | `DELETE /v1/networks/{name}` | | [`NetworkInfo`] |
//! | `GET /v1/containers` | | list of [`ContainerInfo`] |
//! | `POST /v1/containers` | [`ContainerAdd`] | [`ContainerInfo`] |
//! | `DELETE /v1/containers` | [`ContainerRemove`] | list of [`ContainerInfo`] |
//! | `GET /v1/fdb` | | list of [`FdbRow`] |
//! | `POST /v1/fdb` | [`FdbAdd`] | [`FdbRow`] |
//! | `DELETE /v1/fdb` | [`FdbRemove`] | [`FdbRow`] |
//! | `GET /v1/vteps` | | list of [`VtepInfo`] |
//! | `POST /v1/detach` | [`Detach`] | [`Detached`] |
//! | `GET /v1/metrics` | | OpenMetrics text |
//!
//! The rest is in [`admin`], [`all_hosts`], [`attachments`], [`datapath`], [`mdb`], [`overview`], [`paths`], [`policies`], [`services`] and [`trace`]. An error is a 4xx or 5xx status with an [`ErrorBody`].
//! A new route, field or enum value must be listed in [`requests`].

pub mod admin;
pub mod all_hosts;
pub mod attachments;
pub mod client;
pub mod consent;
pub mod container;
pub mod datapath;
pub mod docker;
pub mod doctor;
mod errors;
pub mod findings;
pub mod http;
pub mod ingress;
pub mod instance;
pub mod keys;
pub mod mdb;
pub mod monitor;
pub mod nat_traversal;
pub mod overview;
pub mod paths;
pub mod policies;
mod publish;
pub mod requests;
pub mod services;
pub mod swarm;
pub mod tokens;
pub mod trace;
mod vteps;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use ipnetwork::IpNetwork;
#[cfg(doc)]
use overlay_core::cluster_state::NetworkSpec;
use overlay_core::model::{HostId, Ingress, MacAddr, Multicast, Name, Subnet, Vni};
use overlay_core::policy::RateLimit;
use serde::{Deserialize, Serialize};

pub use attachments::{Attachment, AttachmentRef};
pub use errors::{InUse, Unavailable, Unsupported};
pub use instance::Instance;
pub use overlay_core::datapath::ConntrackStatus;
pub use publish::{PortCount, PortProtocol, Protocol, Publish, split_protocol};
pub use vteps::{ChecksumState, DataPath, LatencyInfo, PathInfo, PathKind, VtepInfo};

use datapath::Hook;

/// What went wrong, and what to do about it, in one line.
#[derive(Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The line.
    pub error: String,
}

/// The version of the running agent.
#[derive(Debug, Serialize, Deserialize)]
pub struct AgentVersion {
    /// The same as [`Status::version`].
    pub version: String,
}

/// A network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NetworkInfo {
    /// Its name.
    pub name: String,
    /// Its VNI.
    pub vni: Vni,
    /// Its addresses.
    pub subnet: IpNetwork,
    /// Answered for by every agent.
    pub gateway: IpAddr,
    /// The second family of a dual-stack network.
    pub ipv6: Option<Subnet>,
    /// Nothing leads out of it or into it.
    #[serde(default)]
    pub internal: bool,
    /// Between hosts its frames are encrypted.
    #[serde(default)]
    pub encrypted: bool,
    /// Whether a switch to encryption has begun, but not ended.
    #[serde(default)]
    pub switching: bool,
    /// What becomes of its broadcast and multicast.
    pub multicast: Multicast,
    /// Whether nobody chose that: then it is by the network's size.
    pub multicast_by_size: bool,
    /// What was noted about it when it was made.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Hosts that have addresses of it.
    pub hosts: usize,
    /// Endpoints on all hosts. Where no container is attached to it, only `network inspect` knows:
    /// the others don't tell this host of a network that it has no use for.
    pub endpoints: Option<usize>,
    /// Whether this host has an endpoint in it.
    pub attached: bool,
    /// Where its containers here look for short names.
    #[serde(default)]
    pub search: Vec<String>,
    /// Who serves its services' published ports, if it belongs to Docker Swarm.
    pub ingress: Option<Ingress>,
    /// After a switch of `ingress`: what it may have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The settings that a network should have.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NetworkUpdate {
    /// Whether its traffic between hosts is encrypted. This can't be turned off again. With `ingress`,
    /// false leaves it as it is.
    #[serde(default)]
    pub encrypted: bool,
    /// Who is to serve the published ports of a network of Docker Swarm.
    pub ingress: Option<Ingress>,
    /// Whether to switch `ingress` even if a host's firewall then treats a port differently.
    #[serde(default)]
    pub force: bool,
}

/// What a network's containers have as resolv.conf.
pub fn resolv_conf(gateway: IpAddr, search: &[String]) -> String {
    let search = match search {
        [] => String::new(),
        all => format!("search {}\n", all.join(" ")),
    };
    format!("nameserver {gateway}\n{search}options ndots:0\n")
}

/// A network with its endpoints.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NetworkDetail {
    /// The network.
    #[serde(flatten)]
    pub network: NetworkInfo,
    /// Its endpoints.
    pub containers: Vec<ContainerInfo>,
}

/// An endpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ContainerInfo {
    /// Its name.
    pub name: String,
    /// Its network's name.
    pub network: String,
    /// Its network's VNI.
    pub vni: Vni,
    /// Its first address.
    pub ip: Option<IpAddr>,
    /// All its addresses.
    pub ips: Vec<IpAddr>,
    /// More names of it.
    pub aliases: Vec<String>,
    /// The service that it is a task of.
    pub service: Option<String>,
    /// Its Ethernet address.
    pub mac: MacAddr,
    /// Whether it passes its service's check; without one it does. A task whose host's agent is silent doesn't.
    pub ready: bool,
    /// The TCP ports at which it has lately refused connections to its service. Only the answer about a
    /// single service has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refuses: Vec<u16>,
    /// The host it is on.
    pub host: HostId,
    /// That host's name.
    pub host_name: String,
    /// What only the host that it is on knows.
    pub local: Option<LocalContainer>,
    /// What it lacks, as said when it was added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// What only the host that an endpoint is on knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalContainer {
    /// The interface inside.
    pub ifname: String,
    /// The namespace, as it was given.
    pub netns: String,
    /// The port's interface.
    pub port: String,
    /// The port's ifindex.
    pub port_ifindex: u32,
    /// MTU of the interface inside.
    pub mtu: u32,
    /// What the runtime that it was attached for calls it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Attachment>,
    /// Ports of this host that lead into it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<Publish>,
    /// How much it may send; anything when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<RateLimit>,
    /// How much it may receive; anything when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_limit: Option<RateLimit>,
    /// Floating addresses that it may have besides its own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_ips: Vec<IpAddr>,
    /// Prefixes outside the cluster's networks that it may send from, as a router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_prefixes: Vec<IpNetwork>,
}

/// A network namespace, named in one of three ways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NetnsSpec {
    /// As `ip netns` names it.
    Name(String),
    /// That of a process.
    Pid(u32),
    /// A file.
    Path(PathBuf),
}

/// Asks to attach a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ContainerAdd {
    /// Its name; made from its service when absent.
    pub name: Option<String>,
    /// The network's name.
    pub network: String,
    /// Its network namespace.
    pub netns: NetnsSpec,
    /// More names of it.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// The service that it is a task of.
    pub service: Option<String>,
    /// Whether programs that `ip netns exec` runs there are to ask the network's gateway for names.
    #[serde(default)]
    pub resolv_conf: bool,
    /// The address it wants; the next free one when absent.
    pub ip: Option<IpAddr>,
    /// The MAC it wants; two bytes, usually 02:42, and the IPv4 address when absent.
    pub mac: Option<MacAddr>,
    /// The interface inside.
    pub ifname: String,
    /// What the runtime calls it that asks.
    pub attachment: Option<Attachment>,
    /// Ports of it that this host publishes.
    #[serde(default)]
    pub publish: Vec<Publish>,
    /// How much it may send.
    pub limit: Option<RateLimit>,
    /// How much it may receive; anything when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_limit: Option<RateLimit>,
    /// Floating addresses that it may have besides its own.
    #[serde(default)]
    pub allow_ips: Vec<IpAddr>,
    /// Prefixes outside the cluster's networks that it may send from, as a router.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_prefixes: Vec<IpNetwork>,
    /// The Kubernetes pod that it is of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<Pod>,
    /// Where the runtime's configuration differs from the network, one line each. `verify` reports
    /// those of the last request with the same [`Attachment::owner`], and for podman those of each container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub config_differences: Vec<String>,
    /// Whether its runtime binds the published ports on the host, so that the agent must not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runtime_binds_ports: bool,
}

/// A Kubernetes pod, as its runtime knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pod {
    /// Its namespace.
    pub namespace: String,
    /// Its name there.
    pub name: String,
    /// Tells it from an earlier one of that name.
    pub uid: Option<String>,
}

impl Pod {
    /// The pod's name on a network where an earlier pod still has the usual one. Other hosts
    /// recognize the pod by it. `None` without a UID.
    pub fn unique_name(&self) -> Option<Name> {
        let text = format!("{}.{}.{}", self.name, self.namespace, self.uid.as_ref()?);
        Some(Name::derived_from(text.as_bytes()))
    }
}

/// Asks to detach containers of this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ContainerRemove {
    /// Its name.
    pub name: String,
    /// From this network alone; from all when absent.
    pub network: Option<String>,
}

/// A line of the forwarding table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FdbRow {
    /// The network's name.
    pub network: String,
    /// Its VNI.
    pub vni: Vni,
    /// The Ethernet address.
    pub mac: MacAddr,
    /// The addresses it answers for.
    pub ips: Vec<IpAddr>,
    /// The VTEP it is behind; absent for a local port.
    pub vtep: Option<IpAddr>,
    /// The local port; absent for a VTEP.
    pub port: Option<String>,
    /// `port`, `host` (told by the cluster) or `static`.
    pub origin: String,
    /// Whether the BPF maps have it: this host has an endpoint in the network.
    pub installed: bool,
    /// What its user should know, for a static entry that was just added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The query of a request that creates a network, service, policy, container, static entry or token.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct CreateQuery {
    /// If an equal object exists, return it. If it differs, the error says how.
    #[serde(default)]
    pub if_not_exists: bool,
}

/// Asks for a static entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FdbAdd {
    /// The network's name.
    pub network: String,
    /// The Ethernet address.
    pub mac: MacAddr,
    /// The VTEP it is behind.
    pub vtep: IpAddr,
    /// The addresses it answers for.
    pub ips: Vec<IpAddr>,
}

/// Asks to remove a static entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FdbRemove {
    /// The network's name.
    pub network: String,
    /// The Ethernet address.
    pub mac: MacAddr,
}

/// How to join this cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TokenInfo {
    /// The token.
    pub token: String,
    /// The address to join at.
    pub address: String,
    /// The whole command.
    pub join_command: String,
}

/// Asks the agent to leave and undo everything.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Detach {
    /// Also when this host is the cluster's only manager and others are left.
    pub force: bool,
}

/// What was undone.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Detached {
    /// One line each.
    pub undone: Vec<String>,
}

/// The state of this host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// The agent's version.
    pub version: String,
    /// Its instance.
    pub instance: String,
    /// Its process.
    pub pid: u32,
    /// Seconds since it started.
    pub uptime_s: u64,
    /// Who this host is.
    pub host: HostId,
    /// Its name.
    pub host_name: String,
    /// Whether it is a manager.
    pub manager: bool,
    /// The underlay interface.
    pub uplink: UplinkStatus,
    /// `--datapath`, as it was given.
    pub datapath: String,
    /// Where the status page and the metrics are served (`attach --metrics`).
    pub metrics: Option<SocketAddr>,
    /// What is attached, and why.
    pub hooks: Vec<Hook>,
    /// The agent's socket for the frames that the programs can't handle.
    pub slow_path: Option<datapath::SlowPathStatus>,
    /// Whether containers leave checksums to be computed on the way, and why.
    pub checksum_offload: ChecksumOffload,
    /// Every VTEP this host sends to or takes frames from.
    pub vteps: Vec<VtepStatus>,
    /// Answers to the probes of VTEPs: good ones, late ones, and what was none.
    pub probes: ProbeCounters,
    /// Networks with an endpoint here.
    pub networks_attached: usize,
    /// Endpoints here.
    pub ports: usize,
    /// Events since the data path was made, by name.
    pub stats: BTreeMap<String, u64>,
    /// Drops since the data path was made, by reason.
    pub drops: BTreeMap<String, u64>,
    /// What became of questions for names since the agent started.
    pub names: BTreeMap<String, u64>,
    /// How full the data path's conntrack table is.
    pub conntrack: ConntrackStatus,
    /// The number of endpoints that the data path's forwarding table has room for.
    pub fdb_capacity: u32,
    /// Writes to BPF maps that have failed, and are tried again.
    pub map_backlog: usize,
    /// The hosts whose cluster state the managers' history doesn't include.
    pub conflicts: Vec<admin::Conflict>,
    /// Hosts of the cluster in whose place an agent with another CA answers, and other clusters that
    /// take this host for theirs, each with its remedy.
    pub cluster_problems: Vec<String>,
    /// What keeps Docker Swarm on this host from working with the cluster, each with its remedy.
    pub swarm_problems: Vec<String>,
    /// What keeps the policies in the labels of this host's containers from working, each with its remedy.
    pub policy_problems: Vec<String>,
    /// All that the agent knows to be wrong without a check. The four fields above are selections of these.
    pub findings: Vec<findings::Finding>,
}

/// The underlay interface.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UplinkStatus {
    /// Its name.
    pub interface: String,
    /// Its driver.
    pub driver: String,
    /// What is wrong with it, if anything.
    pub problem: Option<String>,
    /// Whether it has tc ingress filters, which tunnel packets bypass.
    pub has_ingress_filters: bool,
    /// The kind of its shaping qdisc, if it has one that containers' frames bypass with XDP.
    pub bypassed_qdisc: Option<String>,
    /// This host's VTEP address.
    pub address: IpAddr,
    /// Its MTU.
    pub mtu: u32,
    /// MTU of containers.
    pub inner_mtu: u32,
    /// UDP port of VXLAN.
    pub data_port: u16,
}

/// Whether containers leave checksums to be computed by what is on the way.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ChecksumOffload {
    /// Whether they do.
    pub on: bool,
    /// Why, or why not.
    pub why: String,
}

/// What has come in answer to probes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ProbeCounters {
    /// In time.
    pub answers: u64,
    /// After the probe was counted as lost.
    pub late: u64,
    /// To no probe of this host's.
    pub unknown: u64,
}

/// A VTEP.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VtepStatus {
    /// Its address.
    pub address: IpAddr,
    /// The host it is of; absent for a static one.
    pub host: Option<HostId>,
    /// That host's name.
    pub host_name: String,
    /// `alive`, `suspect`, `down` or `static`.
    pub state: String,
    /// MAC of the next hop, when it is resolved.
    pub next_hop: Option<MacAddr>,
    /// The interface it is reached through.
    pub ifindex: Option<u32>,
    /// The largest inner packet on the way.
    pub mtu: Option<u32>,
}
