//! The agent of overlay-dp: one event loop, and the components that own this host's state.
//!
//! ```text
//!   front ends (API server, Docker plugin)       know only an AgentHandle
//!   agent                                        the event loop, which routes events
//!   reconciler, verify                           apply and check the desired state
//!   ports | underlay | egress | services | policies | dns | encryption
//!   desired | addresses | remote | reachability | filters | host_firewall
//!   local                                        the ports and static entries, and their journal
//! ```
//!
//! Dependencies point down only. The loop is the only writer of the forwarding tables and the BPF
//! maps. It never waits for a disk, a child process, another host or `verify`.

mod addresses;
mod agent;
mod desired;
mod disk;
mod dns;
pub mod doctor;
mod egress;
mod encryption;
mod exchange;
mod fdb;
mod filters;
mod findings;
mod hook_changes;
mod host_firewall;
mod ifnames;
mod join;
mod local;
mod monitor;
mod multicast;
mod nat_traversal;
mod nft;
mod options;
mod path_report;
pub mod peer;
mod policies;
mod ports;
mod process;
mod reachability;
mod reconciler;
mod release;
mod remote;
mod report;
#[cfg(test)]
mod samples;
pub mod self_test;
mod services;
mod steps;
mod subnets;
mod test_frames;
mod timer;
mod udp_ports;
mod underlay;
mod verify;

pub use addresses::{AddressRequest, Addresses, AssignedAddresses, refuse_swarm};
pub use agent::{AgentHandle, ContainerPolicies, FrontEnds, clean_up_after_dead_agent, run};
pub use egress::misrouted_reply;
pub use encryption::KeyBook;
pub use host_firewall::bridge::{closed_bridge, closed_mapping};
pub use host_firewall::container::{
    Exit as ContainerExit, check_container_exit, check_container_firewall,
};
pub use host_firewall::ingress;
pub use host_firewall::inspect::with_firewall;
pub use join::{join_address, join_command};
#[doc(hidden)]
pub use local::fuzzing;
pub use local::{Bridge, BridgeIps, ContainerPort, Labels, LocalState};
pub use nat_traversal::configure_nat_traversal;
pub use options::Options;
pub use overlay_cluster::Token;
pub use overlay_dataplane::{Encapsulation, ProgramOutcome, TableOutcome, TestRun, TestRunResult};
pub use policies::AuditRecord;
pub use ports::{Attach, DockerName, Placement, SwarmTask};
pub use process::service_manager::{failed as rest_after_failure, status as tell_service_manager};
pub use process::{Expelled, privileges};
pub use reachability::Reachability;
pub use release::release_swarm_networks;
pub use steps::Steps;
pub use subnets::{ClusterLans, Routes};
pub use udp_ports::UdpPorts;
pub use underlay::DataPortTaken;
