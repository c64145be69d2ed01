//! Keeps this host connected with its neighbours, which in a large cluster are few of all hosts, and
//! connects it with others when it has a question for them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::format::Format;
use overlay_core::model::HostId;
use quinn::Connection;
use rand::RngExt;
use tokio::time::sleep;

use super::connections::call;
use crate::node::Node;

const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// How often to look whether a connection is still needed, and so how long it stays at least:
/// containers come back, and who has asked something asks again.
const LINGER: Duration = Duration::from_secs(60);

/// Starts to keep a connection with each new neighbour.
pub async fn keep_all(node: Arc<Node>) {
    loop {
        let neighbours = node.replica.read_view().neighbours();
        let met: BTreeSet<HostId> = node.members.swim(|swim, _| {
            node.replica.state(|state| swim.watch(state));
            swim.states().map(|(host, _)| host).collect()
        });
        for host in met.difference(&neighbours) {
            node.members.on_disconnected(*host);
        }
        for host in neighbours {
            keep(&node, host);
        }
        node.replica.neighbours_changed.notified().await;
    }
}

/// Keeps a connection with each host that is reached at its private address.
pub async fn keep_private(node: Arc<Node>) {
    loop {
        for host in node.addresses.next_unconnected().await {
            keep(&node, host);
        }
    }
}

/// Keeps this host connected with another one for as long as it needs that.
pub fn keep(node: &Arc<Node>, host: HostId) {
    if node.kept.lock().insert(host) {
        node.tasks.spawn(stay_connected(node.clone(), host));
    }
}

async fn stay_connected(node: Arc<Node>, host: HostId) {
    let mut pause = MIN_BACKOFF;
    loop {
        {
            let mut kept = node.kept.lock();
            if node.events.is_expelled() || !needs(&node, host) {
                kept.remove(&host);
                return;
            }
        }
        // Two hosts often learn of each other at the same moment, so the one with the higher id
        // waits for the other to connect.
        let waits = node.me > host && node.replica.read_view().is_mutual(host);
        if waits && node.links.get(host).is_none() {
            sleep(MIN_BACKOFF).await;
        }
        let link = match node.links.get(host) {
            None => call(&node, host).await,
            link => link,
        };
        let begun = Instant::now();
        if let Some(link) = link {
            link.closed().await;
        }
        if begun.elapsed() > MAX_BACKOFF {
            pause = MIN_BACKOFF;
        } else {
            let spread = rand::rng().random_range(0.75..1.25);
            sleep(pause.mul_f64(spread)).await;
            pause = (pause * 2).min(MAX_BACKOFF);
        }
    }
}

/// Whether this host needs a connection with another one. Hosts of release 0.1.0 expect one with
/// everybody, and a private address is only checked over one.
fn needs(node: &Node, host: HostId) -> bool {
    let (neighbour, member) = {
        let view = node.replica.read_view();
        (view.is_neighbour(host), view.is_peer(host))
    };
    let is_old = || node.members.releases.format_of(host) == Some(Format::FIRST);
    neighbour || member && (is_old() || node.addresses.get(host).is_some())
}

/// Returns once a connection that this host opened is of no use to it any more. If the other host
/// needs one, it opens another.
pub async fn unneeded(node: &Node, connection: &Connection, host: HostId) {
    loop {
        sleep(LINGER).await;
        if connection.side().is_client() && !needs(node, host) {
            return;
        }
    }
}

/// A connection with a host. If it isn't a neighbour, it is called now.
pub async fn reach(node: &Arc<Node>, host: HostId) -> Option<Connection> {
    match node.links.get(host) {
        None if host != node.me && !node.replica.is_neighbour(host) => call(node, host).await,
        link => link,
    }
}
