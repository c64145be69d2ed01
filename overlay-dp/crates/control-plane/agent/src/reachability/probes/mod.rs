//! Measures the data path to each VTEP: whether it works, its latency, and its MTU. The other host's
//! BPF program answers the probes without its agent ([`overlay_common::echo`]).
//!
//! A reply is as long as its request, so a path's MTU is that of its narrower direction.

mod agenda;
mod checksums;
mod pmtu;
mod schedule;
mod target;
#[cfg(test)]
mod tests;
mod window;

pub use pmtu::FLOOR;
pub use schedule::{Probe, ProbeSchedule, Report, headers};
