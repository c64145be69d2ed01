//! Networks that belong to Docker Swarm. Swarm assigns their addresses, so hosts only lease the ones
//! that it has given to their containers.

use super::Network;

/// The label that marks such a network. Its value is `SWARM/NETWORK`, with Docker's ids.
pub const SWARM_LABEL: &str = "overlay-dp.swarm";

impl Network {
    /// The ids of the swarm and of its network, if this network belongs to Docker Swarm.
    pub fn swarm_ids(&self) -> Option<(&str, &str)> {
        self.labels.get(SWARM_LABEL)?.split_once('/')
    }

    /// Whether this network belongs to Docker Swarm.
    pub fn is_swarm(&self) -> bool {
        self.swarm_ids().is_some()
    }
}
