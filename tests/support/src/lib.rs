//! Hosts, a router and containers made of network namespaces on one machine, for the end-to-end
//! tests, the benches and `cargo xtask demo`. No product logic: it runs the `overlay-dp` binary.
//!
//! ```text
//!   host1                      router                     host2
//!   eth0 172.31.1.5/24 ─veth─ .1 to-host1  to-host2 .1 ─veth─ eth0 192.168.1.5/24
//!                                   to-host3 .1
//!                                       └────────veth─ eth0 172.31.2.5/24   host3 (if asked for)
//!
//!   c1, c2, … : empty namespaces, for `overlay-dp container add --netns`
//! ```
//!
//! The hosts share the machine's files, PIDs and bpffs; `OVERLAY_DP_INSTANCE` keeps their agents apart. A
//! lab's namespaces, pins and state are named after its ID, `odp-<pid>-<n>`, and its processes run in its
//! namespaces. So it can be removed by its ID alone, even after the process that created it has died.
//!
//! Tests of single crates use a [`TempNs`] in place of a whole [`Lab`]. The crate `overlay-frames` builds frames.

mod agent;
pub mod bpf;
mod clients;
mod cluster;
pub mod cni;
mod debian;
mod distance;
mod docker;
mod faults;
mod fixture;
mod flapping;
mod flows;
mod hooks;
pub mod http;
mod icmp;
mod iperf;
mod lab;
mod leftovers;
mod link;
mod name_client;
mod name_server;
mod ns;
mod observe;
mod outside;
mod packet;
mod partition;
mod ping;
mod pins;
mod power;
mod probe;
mod process;
mod registry;
mod remove;
mod seccomp;
mod service_manager;
mod site;
mod snapshot;
mod steady_load;
#[cfg(feature = "quic")]
pub mod strangers;
mod stream;
mod sysctl;
mod tap;
mod temp_ns;
mod tun;
mod verify;
mod wire;

pub use agent::AgentProc;
pub use clients::{Connections, Losses, Requests, Target};
pub use cluster::{Cluster, join_args, token};
pub use debian::Debian;
pub use distance::Distance;
pub use docker::{Dockerd, IMAGE};
pub use fixture::{
    Container, Overlay, all_reach_each_other, check_broadcast, check_mtu, released, setting, test,
    wait_checksums,
};
pub use flapping::{Flapping, Tally};
pub use flows::{Counts, FlowSpec, Flows, Style};
pub use iperf::{Load, Traffic, iperf3};
pub use lab::{Host, Lab, LabSpec};
pub use link::parse_mac;
pub use name_client::resolves_throughout;
pub use name_server::NameServer;
pub use ns::Ns;
pub use outside::{Outside, Teller, Told, ask_udp};
pub use packet::PacketSocket;
pub use ping::{NO_REPLY, Ping, PingRun, PingStats, TooBig, ping, start_ping};
pub use pins::hex;
pub use probe::{Hop, checksum_errors, nstat, traceroute};
pub use process::{
    Background, Done, check_signals, emulated, program, require_program, stop_on_signals,
    wait_until,
};
pub use registry::Registry;
pub use remove::{kept_labs, remove_kept, remove_stale};
pub use seccomp::hide_af_xdp;
pub use service_manager::ServiceManager;
pub use site::{Nat, Site};
pub use snapshot::Snapshot;
pub use steady_load::{LoadReport, SteadyLoad};
pub use stream::stream_bytes;
pub use tap::TapCable;
pub use temp_ns::TempNs;
pub use wire::Wire;
