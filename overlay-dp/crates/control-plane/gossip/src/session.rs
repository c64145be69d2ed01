//! The protocol of a gossip stream, without the stream: frames go in and come out. The host that
//! opened the stream follows ([`Follower`]), the other one leads ([`Leader`]); hosts that follow
//! each other have two streams. The connection authenticates both ends, and a host's endpoints are
//! only accepted from that host itself, or from the manager that reflects a large network.
//!
//! The follower says who it is and which networks it wants, and may change that at any time. The
//! leader answers with what is missing, then sends every change as it happens, and a digest every
//! few seconds. Managers also send the cluster state. After every frame received, after every
//! change of the [`ClusterView`](crate::ClusterView) and at the deadline, call `poll` until it
//! returns nothing, and send what it returns in order.

mod follower;
mod leader;
mod reflection;

pub use follower::Follower;
pub use leader::{Leader, is_valid_release};

/// Invalid input: the stream must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Not a frame, or too large.
    #[error("a malformed frame")]
    Malformed,
    /// A frame that isn't allowed at this point.
    #[error("protocol violation: {0}")]
    Protocol(&'static str),
}

#[cfg(test)]
mod tests;
