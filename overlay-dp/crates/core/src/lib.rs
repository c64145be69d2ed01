//! The part of overlay-dp that does no I/O: the cluster state, address leases, the forwarding
//! tables, and the slow path, which handles the frames that the eBPF programs punt.
//!
//! Nothing here uses sockets, clocks or random number generators. Time and random values are
//! arguments.
#![forbid(unsafe_code)]

pub mod backends;
pub mod backoff;
pub mod cluster_state;
pub mod fnv;
pub mod format;
pub mod health;
pub mod leases;
pub mod maglev;
pub mod model;
pub mod multicast;
pub mod policy;
pub mod rules;
pub mod shell;
pub mod slowpath;
pub mod tables;
mod text;
