//! What all parts of overlay-dp share: the model of networks and endpoints, policies and their rules, the stored
//! format, the cluster state and address leases.
//!
//! Nothing here uses sockets, clocks or random number generators. Time and random values are
//! arguments.
#![forbid(unsafe_code)]

pub mod backends;
pub mod backoff;
pub mod cluster_state;
pub mod datapath;
pub mod fnv;
pub mod format;
pub mod health;
pub mod leases;
pub mod model;
pub mod multicast;
pub mod policy;
pub mod rules;
pub mod shell;
pub mod text;
