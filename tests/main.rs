//! The end-to-end tests, and those of the eBPF programs. All need root.
//!
//! They are modules of one program, so that their common code is compiled and linked once.

mod addresses;
mod agents_down;
mod bpf_programs;
mod chaos;
mod cluster;
mod cni;
mod conformance;
mod crypt_queues;
mod docker;
mod doctor;
mod egress;
mod encrypted;
mod errors;
mod firewall;
mod floating;
mod forwarded_gso;
mod habits;
mod hostile;
mod ipsec;
mod ipv6_underlay;
mod kernels;
mod lifecycle;
mod long_run;
mod mixed_hooks;
mod multicast;
mod names;
mod nat_traversal;
mod network_policy;
mod offloads;
mod options;
mod package;
mod plain;
mod podman;
mod policy;
mod robustness;
mod seeing;
mod services;
mod two_hosts;
mod underlay;
mod upgrade;
mod uplinks;
mod verify;
mod vip;
mod xdp_proof;

/// The program under test.
const BIN: &str = env!("CARGO_BIN_EXE_overlay-dp");
