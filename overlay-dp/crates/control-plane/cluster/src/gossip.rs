//! The gossip port. Neighbours share a connection, see [`ClusterView::neighbours`]. On its streams
//! they follow each other's endpoints and the cluster state, and its datagrams carry SWIM's packets.
//! This module only does the transport; overlay-gossip decides what is said.

pub mod agent_requests;
pub mod connections;
pub mod neighbours;
pub mod stream;

#[cfg(test)]
mod tests;
