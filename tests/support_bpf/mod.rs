//! The parts of the BPF programs' tests, and the tests of each subject.

mod cache;
pub mod checks;
mod conntrack;
mod differential;
mod echo;
pub mod frames;
mod full_maps;
mod ingress;
mod model;
pub mod object;
mod older;
mod over_ipv6;
mod path;
mod policy;
mod port;
mod router;
mod service;
mod translation;
mod uplink;
pub mod world;
