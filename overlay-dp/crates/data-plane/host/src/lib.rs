//! Linux host plumbing for overlay-dp: network namespaces, veth links, offloads, routes,
//! neighbours, and netlink notifications about them.
//!
//! Everything works in the network namespace of the calling thread. A container's namespace is a
//! [`Netns`], which holds no file descriptor between calls.
#![deny(unsafe_code)]

#[macro_use]
mod attributes;

mod addresses;
pub mod bpffs;
pub mod caps;
mod default_uplink;
// Unsafe code is only here, in ethtool.rs, inherited.rs and memory.rs.
mod echo_socket;
mod error;
// Policy routing in containers on several networks.
pub mod container;
pub mod container_files;
mod describe;
mod dump;
mod ethtool;
mod headroom;
mod host;
mod ifname;
mod ingress_filters;
pub mod inherited;
mod interface_config;
pub mod ipsec;
pub mod kernel;
pub mod link;
mod link_routes;
pub mod memory;
pub mod monitor;
pub mod netdev;
pub mod netns;
pub mod nexthop;
pub mod offload;
pub mod outer_gro;
pub mod paths;
pub mod policy_routing;
pub mod port;
mod private_stack;
pub mod punt;
pub mod queues;
mod raw_netlink;
mod route_lookup;
pub mod routes;
mod routing_rules;
pub mod sched;
mod shapers;
pub mod sockets;
pub mod stats;
mod sysctl;
pub mod tcp_diag;
mod temporary_mount;
mod unwrapper;
pub mod uplink;

pub use container::ContainerInterface;
pub use default_uplink::DefaultUplink;
pub use echo_socket::{echo_socket, set_udp_checksums};
pub use error::{Error, Result};
pub use ethtool::Driver;
pub use host::Netlink;
pub use ifname::{InterfaceNames, is_gone, name_of};
pub use interface_config::{ConfigEntry, IpConfig, ip_configs};
pub use link::{Framing, LinkInfo, XdpAttachment, XdpMode};
pub use monitor::{HostEvent, Monitor};
pub use netdev::{XdpFeatures, xdp_features};
pub use netns::{Netns, NetnsRef};
pub use nexthop::NextHop;
pub use paths::{Neighbour, UnderlayPath};
pub use policy_routing::{OWN_FLOW_MARK, Published, RoutingChanges};
pub use port::{PortSpec, VethPort};
pub use private_stack::PrivateStack;
pub use punt::PuntPair;
pub use route_lookup::Routed;
pub use routes::HostRoutes;
pub use routing_rules::RoutingRule;
pub use stats::LinkStats;
pub use temporary_mount::with_temporary_mount;
pub use unwrapper::Unwrapper;
pub use uplink::{PreviousUplink, Uplink, UplinkSpec};
