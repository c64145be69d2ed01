//! What the resolver knows about those who query it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_core::model::Vni;
use overlay_dns::{ConfirmedAnswers, OutsideAnswers, Quota};
use parking_lot::{Mutex, RwLock};

/// The average time between a client's queries. Docker's resolver has no limit, and takes 12 µs for a query on a
/// fast CPU, so this must stay well below that. The slow path has a lower limit for queries to a gateway.
const QUERY_INTERVAL: Duration = Duration::from_micros(4);
/// How far ahead of that average a client may get: 2,500 queries at once.
const QUERY_BURST: Duration = Duration::from_millis(10);
/// A response counts as one more query for each so many bytes.
const BYTES_PER_QUERY: usize = 128;
/// How long a name counts as unknown to Docker's resolver, which logs an error for each such query.
const OUTSIDE_NAME_TTL: Duration = Duration::from_secs(60);
/// The number of such names after which their cache starts over.
const MAX_OUTSIDE_NAMES: usize = 256;

/// A container, or the host behind its router port.
pub struct Client {
    /// What it may look up.
    pub scope: RwLock<Scope>,
    /// Its share of the agent's sockets.
    pub quota: Arc<Quota>,
    /// Its answers for Swarm's services. This is locked after the names.
    pub confirmed: Mutex<ConfirmedAnswers>,
    /// Its responses for outside names.
    pub cached: Mutex<OutsideAnswers>,
    /// Its token bucket: the time at which that will be full again.
    full_at: Mutex<Instant>,
    /// The names that Docker's resolver doesn't have, and when that knowledge expires.
    outside_names: Mutex<HashMap<String, Instant>>,
}

/// What a client may look up.
#[derive(Default)]
pub struct Scope {
    /// Its networks, in the order in which names are looked up.
    pub networks: Vec<Vni>,
    /// The ifindexes of its ports.
    pub ports: Vec<u32>,
    /// Whether it has no access to the outside. The host's resolvers aren't asked for it then,
    /// because data could leave in the names.
    pub is_isolated: bool,
}

impl Client {
    /// Creates a client that is on no network yet.
    pub fn new(quota: Arc<Quota>) -> Client {
        Client {
            scope: RwLock::default(),
            quota,
            outside_names: Mutex::default(),
            confirmed: Mutex::default(),
            cached: Mutex::default(),
            full_at: Mutex::new(Instant::now()),
        }
    }

    /// Whether Docker's resolver has recently not known a name.
    pub fn is_outside_name(&self, name: &str, now: Instant) -> bool {
        self.outside_names
            .lock()
            .get(name)
            .is_some_and(|expiry| now < *expiry)
    }

    /// Records that Docker's resolver doesn't know a name.
    pub fn add_outside_name(&self, name: String, now: Instant) {
        let mut names = self.outside_names.lock();
        if names.len() >= MAX_OUTSIDE_NAMES {
            names.clear();
        }
        names.insert(name, now + OUTSIDE_NAME_TTL);
    }

    /// Waits until the rate limit allows its next query.
    pub async fn throttle(&self) {
        while let Some(until) = self.throttled_until(Instant::now()) {
            tokio::time::sleep_until(until.into()).await;
        }
    }

    /// Counts a large response against the rate limit.
    pub fn charge_response(&self, response: &[u8]) {
        if response.len() >= BYTES_PER_QUERY {
            self.charge((response.len() / BYTES_PER_QUERY) as u32, Instant::now());
        }
    }

    /// When the rate limit allows its next query, if not `now`.
    fn throttled_until(&self, now: Instant) -> Option<Instant> {
        let full_at = *self.full_at.lock();
        (full_at > now + QUERY_BURST).then(|| full_at - QUERY_BURST)
    }

    /// Counts queries against the rate limit.
    pub fn charge(&self, queries: u32, now: Instant) {
        let mut full_at = self.full_at.lock();
        *full_at = now.max(*full_at) + QUERY_INTERVAL * queries;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_throttled_after_its_burst_until_it_has_paid() {
        let client = Client::new(overlay_dns::Pool::new(0).quota());
        let now = Instant::now();
        client.charge(2500, now);
        assert_eq!(client.throttled_until(now), None);
        client.charge(50, now);
        let paid = now + 50 * QUERY_INTERVAL;
        assert_eq!(client.throttled_until(now), Some(paid));
        assert_eq!(client.throttled_until(paid), None);
    }
}
