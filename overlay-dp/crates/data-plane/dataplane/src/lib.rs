//! A VXLAN data plane: eBPF programs forward the packets, and a slow path on AF_XDP handles what they can't decide.
//!
//! # One packet's path
//!
//! ```text
//!   c1 ─veth─ [port] host1 [uplink] ══ VXLAN ══ [uplink] host2 [port] ─veth─ c2
//!               │                                   │
//!           punt link ─► AF_XDP ─► slow path    punt link ─► AF_XDP ─► slow path
//! ```
//!
//! `examples/two_hosts.rs` builds this, and pings `c2` from `c1`. The programs are in `overlay-ebpf/src`, and their
//! decisions in [`overlay_common::verdict`], which `stages/classify.rs` calls in the forms that end with `_then`.
//!
//! 1. `c1` asks for the MAC of `c2` by ARP. The program on its [`Port`], which is the host's end of its veth pair, finds
//!    that in the map of neighbours, and replies (`port` in `main.rs`, `stages/forward.rs`, `stages/reply.rs`).
//! 2. `c1` sends the ping. [`from_port`](overlay_common::verdict::from_port) checks its source addresses, and finds
//!    the destination's MAC in the forwarding database (FDB). That names the other host's tunnel endpoint (VTEP).
//! 3. `stages/encapsulate.rs` adds the outer headers, and redirects the frame to the uplink:
//!    `[Ethernet][IP: the VTEPs][UDP: 4789][VXLAN: the network's VNI][the frame of c1]`.
//!    `underlay.rs` takes the VTEP's next hop while [`Datapath::renew`] is called, and otherwise, as here, the kernel's route.
//! 4. On the other uplink (`uplink` in `main.rs`), [`from_uplink`](overlay_common::verdict::from_uplink) checks that the
//!    sender is behind the VTEP that sent the packet. `stages/policy.rs` applies the receiver's rules, and `stages/decapsulate.rs` removes
//!    the headers and delivers the frame.
//!
//! A broadcast, or a frame for which a map lacks an entry, is *punted* instead (`stages/punt.rs`). It crosses a veth pair
//! to an AF_XDP socket (`datapath/slow.rs`), where [`slowpath::SlowPath`] decides with the full tables. For a broadcast,
//! `slowpath/flood` makes a copy for each port and VTEP, and the other host punts its copy too. What the slow path sends
//! returns on the same link, to `agent` in `main.rs`. There, *the agent* is whichever process owns the [`Datapath`].
//!
//! # The parts
//!
//! | part | job |
//! |---|---|
//! | [`tables`] | VTEPs, ports, networks, services and rules. Each change yields updates for the maps. No I/O. |
//! | [`slowpath`] | decides about punted frames. No I/O. |
//! | [`bpf`] | loads and attaches the programs, and writes their maps |
//! | [`Datapath`] | runs them together |
//!
//! [`prepare`] a data path, [engage](Datapath::engage) it, fill its tables, and call [`Datapath::take_over_maps`], also at
//! a first start. A change (`datapath/tables.rs`) queues [`tables::MapUpdate`]s, which the next [`Datapath::flush`] writes.
//! A long-running owner also calls `renew`, `take_updates`, `on_tick` and `on_host`.
//!
//! Nothing here learns from frames, or knows how endpoints are distributed. The caller supplies them.

pub mod bpf;
mod clock;
mod datapath;
pub mod maglev;
#[forbid(unsafe_code)]
pub mod slowpath;
#[forbid(unsafe_code)]
pub mod tables;

pub use datapath::*;
