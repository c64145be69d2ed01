//! Everything that the eBPF programs and the agent must agree on: wire formats, BPF map
//! layouts, counters, the punt link's marker, VTEP echoes, and the forwarding verdicts
//! themselves.
//!
//! The verdicts ([`verdict`]) are generic over how bytes and tables are read. So the same code
//! runs in XDP, in tcx and, natively, in tests and in the agent.
#![no_std]

#[cfg(any(test, feature = "testing"))]
extern crate std;

pub mod bulk;
pub mod capture;
pub mod checksum;
pub mod conntrack;
pub mod counters;
pub mod echo;
pub mod esp;
pub mod fair_queue;
pub mod held;
pub mod ingress;
pub mod layout;
pub mod monitor;
pub mod outer;
pub mod policy;
pub mod prefix;
pub mod punt;
pub mod rate;
pub mod redispatch;
pub mod resolver;
pub mod service;
pub mod sizes;
pub mod source_line;
pub mod source_port;
pub mod underlay;
pub mod unwrap;
pub mod verdict;
pub mod wire;

/// Converts nanoseconds to the ticks of about 4 ms in which [`bulk`] and [`fair_queue`] count time.
pub const TICK_SHIFT: u32 = 22;
