//! Finds the copies of Swarm's networks that a node keeps without using them.
//!
//! Docker deletes a node's copy when the last task on it ends, but can miss that if several tasks end at once. The
//! copy then blocks the network's name, and `docker network rm` refuses it. While Swarm has the network, a
//! job on that network deletes the copy. Afterwards only [pruning](overlay_docker::StaleCopies) does.

use std::time::{Duration, Instant};

use anyhow::Result;
use overlay_docker_api::Client;

use crate::POLL_INTERVAL;

/// How long Docker may take to delete a copy by itself. It first waits two seconds for its gossip.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns those of the networks with these ids of which this node keeps a copy that no container uses.
pub async fn unused(client: &Client, ids: &[String]) -> Result<Vec<String>> {
    let deadline = Instant::now() + DELETION_TIMEOUT;
    loop {
        let mut copies = Vec::new();
        for id in ids {
            copies.extend(client.local_network(id).await?);
        }
        if copies.is_empty() || Instant::now() >= deadline {
            copies.retain(|copy| !copy.has_containers());
            return Ok(copies.into_iter().map(|copy| copy.id).collect());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
