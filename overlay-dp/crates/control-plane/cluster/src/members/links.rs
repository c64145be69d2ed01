//! The open gossip connections.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_core::model::{HostId, is_path_addr};
use parking_lot::Mutex;
use quinn::Connection;

use crate::transport::CloseReason;

/// Maximum number of connections to one host. Beyond that, the oldest is closed.
const MAX_LINKS: usize = 4;
/// Upper limit for the round trips that timers are based on, so that a host that answers late can't
/// make others wait forever.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);
/// What is added to the round trip on a path. SWIM then waits about four seconds, which is longer
/// than a change of path takes.
const PATH_ALLOWANCE: Duration = Duration::from_millis(700);

/// The connections to each host, newest last.
#[derive(Default)]
pub struct Links(Mutex<BTreeMap<HostId, Vec<Connection>>>);

impl Links {
    /// The newest live connection with a host.
    pub fn get(&self, host: HostId) -> Option<Connection> {
        let links = self.0.lock();
        let mut links = links.get(&host)?.iter();
        links.rfind(|link| link.close_reason().is_none()).cloned()
    }

    /// The round-trip time to a host as measured by the newest connection, or zero if there is
    /// none. At most [`MAX_ROUND_TRIP`].
    pub fn round_trip(&self, host: HostId) -> Duration {
        let link = self.get(host);
        link.map_or(Duration::ZERO, |link| {
            let is_on_path = is_path_addr(link.remote_address().ip());
            (link.rtt() + PATH_ALLOWANCE * u32::from(is_on_path)).min(MAX_ROUND_TRIP)
        })
    }

    /// The longest [round trip](Links::round_trip) to one of these hosts.
    pub fn max_round_trip(&self, hosts: &[HostId]) -> Duration {
        let all = hosts.iter().map(|host| self.round_trip(*host));
        all.max().unwrap_or_default()
    }

    /// Two hosts may call each other at the same moment. Then the call of the one with the lower id
    /// stays: `me` gives up its own, or leaves that to the other one.
    pub fn add(&self, me: HostId, host: HostId, connection: &Connection) {
        let mut links = self.0.lock();
        let links = links.entry(host).or_default();
        links.push(connection.clone());
        let theirs = |link: &Connection| link.side().is_server() && link.close_reason().is_none();
        if me > host && links.iter().any(theirs) {
            let mine = links.iter().filter(|link| link.side().is_client());
            mine.for_each(|link| CloseReason::Done.close(link));
        }
        if links.len() > MAX_LINKS {
            CloseReason::Done.close(&links.remove(0));
        }
    }

    /// Removes a connection that has ended.
    pub fn remove(&self, host: HostId, connection: &Connection) {
        let mut links = self.0.lock();
        if let Some(own) = links.get_mut(&host) {
            own.retain(|link| link.stable_id() != connection.stable_id());
            if own.is_empty() {
                links.remove(&host);
            }
        }
    }

    /// Drops the handles of all connections.
    pub fn clear(&self) {
        self.0.lock().clear();
    }

    /// The host of each live connection. A host with several appears as often.
    pub fn connected_hosts(&self) -> Vec<HostId> {
        let links = self.0.lock();
        let hosts = links.iter().flat_map(|(host, links)| {
            let live = links.iter().filter(|link| link.close_reason().is_none());
            live.map(|_| *host)
        });
        hosts.collect()
    }

    /// Closes the connections with a host that is no longer a member.
    pub(super) fn disconnect(&self, host: HostId) {
        let links = self.0.lock().remove(&host);
        for link in links.unwrap_or_default() {
            CloseReason::NotAMember.close(&link);
        }
    }
}
