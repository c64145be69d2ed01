//! Keeps this host connected with its neighbours, which in a large cluster are few of all hosts, and
//! connects it with others when it has a request for them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::backoff::Backoff;
use overlay_core::model::HostId;
use parking_lot::Mutex;
use quinn::Connection;
use rand::RngExt;
use tokio::time::{sleep, timeout_at};

use super::agent_requests;
use super::connections::Connections;
use crate::error::Error;
use crate::transport::framing::StreamError;

const MIN_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// How often to check whether a connection is still needed, and so how long it stays at least:
/// containers come back, and one request is often followed by another.
const LINGER: Duration = Duration::from_secs(60);

/// The hosts with which a task keeps this one connected.
#[derive(Default)]
pub struct MaintainedHosts(Mutex<BTreeSet<HostId>>);

impl Connections {
    /// Starts to keep a connection with each new neighbour.
    pub async fn maintain_neighbours(self: Arc<Self>) {
        loop {
            let neighbours = self.replica.read_view().neighbours();
            let met: BTreeSet<HostId> = self.members.swim(|swim, _| {
                self.replica.state(|state| swim.watch(state));
                swim.states().map(|(host, _)| host).collect()
            });
            for host in met.difference(&neighbours) {
                self.members.on_disconnected(*host);
            }
            for host in neighbours {
                self.maintain(host);
            }
            self.replica.neighbours_changed.notified().await;
        }
    }

    /// Keeps a connection with each host that is reached at its private address.
    pub async fn maintain_private(self: Arc<Self>) {
        loop {
            for host in self.addresses.next_unconnected().await {
                self.maintain(host);
            }
        }
    }

    /// Keeps this host connected with another one for as long as it needs that.
    pub fn maintain(self: &Arc<Self>, host: HostId) {
        if self.maintained.0.lock().insert(host) {
            self.tasks.spawn(self.clone().stay_connected(host));
        }
    }

    async fn stay_connected(self: Arc<Self>, host: HostId) {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            {
                let mut maintained = self.maintained.0.lock();
                if self.events.is_expelled() || !self.needs_connection(host) {
                    maintained.remove(&host);
                    return;
                }
            }
            // Two hosts often learn of each other at the same moment, so the one with the higher id
            // waits for the other to connect.
            let waits = self.me > host && self.replica.read_view().is_mutual(host);
            if waits && self.links.get(host).is_none() {
                sleep(MIN_BACKOFF).await;
            }
            let link = match self.links.get(host) {
                None => self.connect(host).await,
                link => link,
            };
            let begun = Instant::now();
            if let Some(link) = link {
                link.closed().await;
            }
            if begun.elapsed() > MAX_BACKOFF {
                backoff.reset();
            } else {
                let spread = rand::rng().random_range(0.75..1.25);
                sleep(backoff.next_delay().mul_f64(spread)).await;
            }
        }
    }

    /// Whether this host needs a connection with another one. A private address is only checked over one.
    fn needs_connection(&self, host: HostId) -> bool {
        let (neighbour, member) = {
            let view = self.replica.read_view();
            (view.is_neighbour(host), view.is_peer(host))
        };
        neighbour || member && self.addresses.get(host).is_some()
    }

    /// Returns once a connection that this host opened is of no use to it any more. If the other host
    /// needs one, it opens another.
    pub async fn wait_until_unneeded(&self, connection: &Connection, host: HostId) {
        loop {
            sleep(LINGER).await;
            if connection.side().is_client() && !self.needs_connection(host) {
                return;
            }
        }
    }

    /// A connection with a host. If it isn't a neighbour, it is called now.
    pub async fn get_or_connect(self: &Arc<Self>, host: HostId) -> Option<Connection> {
        match self.links.get(host) {
            None if host != self.me && !self.replica.is_neighbour(host) => self.connect(host).await,
            link => link,
        }
    }

    /// Waits briefly for a connection. If two calls cross, the end of one may be noticed before the other is
    /// in the list.
    async fn next_link(&self, host: HostId) -> Option<Connection> {
        for _ in 0..10 {
            if let Some(link) = self.links.get(host) {
                return Some(link);
            }
            sleep(MIN_BACKOFF / 10).await;
        }
        None
    }

    /// Sends a request to another host's agent. If both hosts connect at once, one connection is
    /// closed. With `may_repeat`, a request that was under way there is sent again on the other.
    pub async fn request(
        self: &Arc<Self>,
        host: HostId,
        request: &[u8],
        time_limit: Duration,
        may_repeat: bool,
    ) -> Result<Vec<u8>, Error> {
        let silent = |problem: String| Error::HostSilent {
            name: self.replica.state(|state| state.host_label(host)),
            problem,
        };
        let deadline = tokio::time::Instant::now() + time_limit;
        let reach = async {
            match self.get_or_connect(host).await {
                None if self.replica.is_neighbour(host) => self.next_link(host).await,
                link => link,
            }
        };
        let reached = timeout_at(deadline, reach).await;
        let connection = reached
            .ok()
            .flatten()
            .ok_or_else(|| silent("not connected to it".into()))?;
        let exchange = async {
            let response = agent_requests::exchange(&connection, request).await;
            let is_lost = response.is_err() && connection.close_reason().is_some();
            if may_repeat
                && is_lost
                && let Some(other) = self.next_link(host).await
            {
                return agent_requests::exchange(&other, request).await;
            }
            response
        };
        match timeout_at(deadline, exchange).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(silent(error.to_string())),
            Err(_) => Err(silent(StreamError::Timeout(time_limit).to_string())),
        }
    }
}
