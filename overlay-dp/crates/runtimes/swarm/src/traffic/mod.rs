//! What the tasks of `swarm test` do. Their arguments have the whole plan, and their output the results, so that
//! neither depends on the networks under test.

pub mod checks;
pub mod server;
pub mod speed;

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use serde_json::json;

use checks::{Peer, Ring};

/// Tells a task its node's id.
pub const NODE_VARIABLE: &str = "OVERLAY_DP_SWARM_NODE";

/// The part of one service.
#[derive(Serialize, Deserialize)]
pub enum Role {
    /// Prints the TCP ports at which programs listen.
    Listeners,
    /// Echoes.
    Server,
    /// Checks the next node's server through the networks, and prints the [`checks::Outcomes`].
    Client(Ring),
    /// The same for this published port, from the node's own network.
    Visitor(Ring, u16),
    /// Measures the speed to a server's addresses, each with a description of its network.
    Meter(Vec<(String, IpAddr)>),
}

impl Role {
    /// Runs as the service's task.
    pub async fn run(self) -> Result<()> {
        let results = match self {
            Role::Listeners => json!(BTreeSet::from_iter(
                overlay_host::sockets::tcp_listeners()?
                    .iter()
                    .map(|address| address.port())
            )),
            Role::Server => return server::serve().await,
            Role::Client(ring) => json!(checks::through_networks(&ring, own_peer(&ring)?).await),
            Role::Visitor(ring, port) => json!(checks::through_port(own_peer(&ring)?, port).await),
            Role::Meter(targets) => {
                json!(tokio::task::spawn_blocking(|| speed::measure(targets)).await?)
            }
        };
        println!("{results}");
        Ok(())
    }
}

fn own_peer(ring: &Ring) -> Result<&Peer> {
    ring.next
        .get(&std::env::var(NODE_VARIABLE)?)
        .context("this node has joined during the test")
}
