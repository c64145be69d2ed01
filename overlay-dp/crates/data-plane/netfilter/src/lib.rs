//! nftables and conntrack over netlink, in the network namespace of the calling thread.
//!
//! The `nft` program is not used. It parses the sets of all tables, and crashes on those that some
//! other versions of it have created, so no version is safe to ship in a container image.
//!
//! Requests block until the kernel has answered.
#![forbid(unsafe_code)]

mod attributes;
pub mod conntrack;
pub mod firewall;
pub mod monitor;
pub mod nftables;
mod socket;
pub mod trace;
