//! Super-packets: frames of up to 64 KiB that stand for many packets of one flow. The kernel's GSO
//! and GRO make and split them, so that most of the work per frame is done only once for many
//! packets.
//!
//! - [`socket`] exchanges super-packets with the kernel, reads a [`batch`] of them at once, and sends
//!   an [`outbox`] of small frames at once.
//! - [`offload`] is the metadata that the kernel and this program exchange with each frame.
//! - [`segment`] splits a super-packet into packets, and [`coalesce`] merges packets into a super-packet.
#![deny(unsafe_code)]

pub mod batch;
pub mod coalesce;
mod ip;
pub mod offload;
pub mod outbox;
pub mod segment;
pub mod socket;
