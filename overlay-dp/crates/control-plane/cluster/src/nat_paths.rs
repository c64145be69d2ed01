//! Sets up the paths through NAT as the cluster state says: sockets, relays and session keys.

pub mod driver;
pub mod handshake;
mod relays;
