//! Compares the records with Docker's lists. The plugin misses a removal if the agent or Docker was down
//! at the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::endpoints::State;
use super::{Job, Leftover, Model};

/// An object that is missing from Docker's lists for this long counts as removed. Until then, Docker may
/// still be creating it.
const MISSING_TIMEOUT: Duration = Duration::from_secs(30);

impl Model {
    pub(super) fn on_swept(&mut self, networks: Vec<String>, unused: Vec<Leftover>, now: Instant) {
        self.missing.retain(|leftover, _| match leftover {
            Leftover::Endpoint(_) => true,
            Leftover::Network(id) => networks.contains(id),
            Leftover::Address { .. } => unused.contains(leftover),
        });
        for address in unused {
            self.set_missing(address, Some(MISSING_TIMEOUT), now);
        }
        let in_use = self
            .endpoints
            .values()
            .map(|endpoint| endpoint.attachment.network.clone());
        for network in networks.into_iter().chain(in_use) {
            self.jobs.schedule(Job::ListEndpoints(network), now);
        }
    }

    pub(super) fn on_endpoints(
        &mut self,
        network: String,
        listed: Option<BTreeMap<String, (String, String)>>,
        started: Instant,
        now: Instant,
    ) {
        let ids = self.ids_where(|endpoint| endpoint.attachment.network == network);
        let is_gone = listed.is_none() && ids.is_empty();
        self.set_missing(
            Leftover::Network(network),
            is_gone.then_some(MISSING_TIMEOUT),
            now,
        );
        for id in ids {
            let endpoint = self.endpoints.get_mut(&id);
            let Some(endpoint) =
                endpoint.filter(|endpoint| endpoint.since <= started && !endpoint.is_joining())
            else {
                continue;
            };
            let has_joined = endpoint.state > State::Created;
            // Swarm's addresses, and those on the gateway bridge, are assigned without asking us.
            let is_reused_soon = endpoint.attachment.is_swarm || endpoint.bridged.is_some();
            let timeout = match listed.as_ref().and_then(|listed| listed.get(&id)) {
                Some((container, name)) => {
                    if has_joined
                        && endpoint
                            .container
                            .as_ref()
                            .is_none_or(|known| known.name != *name)
                    {
                        endpoint.container_id = Some(container.clone());
                        self.jobs.schedule(Job::Inspect(id.clone()), now);
                    }
                    None
                }
                None if has_joined && is_reused_soon => Some(Duration::ZERO),
                None => Some(MISSING_TIMEOUT),
            };
            self.advance(&id, now);
            self.set_missing(Leftover::Endpoint(id), timeout, now);
        }
    }

    /// Releases an object once it has been missing from Docker for `timeout`. `None` means that Docker
    /// has it.
    fn set_missing(&mut self, leftover: Leftover, timeout: Option<Duration>, now: Instant) {
        let since = self.missing.remove(&leftover).unwrap_or(now);
        match timeout {
            Some(timeout) if now >= since + timeout => {
                self.jobs.schedule(Job::Release(leftover), now)
            }
            Some(_) => drop(self.missing.insert(leftover, since)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Attachment, Input, RestoredPort};

    #[test]
    fn an_address_on_the_gateway_bridge_is_given_up_at_once() {
        for is_bridged in [false, true] {
            let (mut model, now) = (Model::default(), Instant::now());
            let attachment = Attachment {
                network: "a".to_owned(),
                ips: Vec::new(),
                is_swarm: false,
            };
            model.handle(Input::Created("e".to_owned(), attachment), now);
            model.on_restored("e", is_bridged, RestoredPort::Enforced(None), now);
            model.on_endpoints("a".to_owned(), Some(BTreeMap::new()), now, now);
            let release = Job::Release(Leftover::Endpoint("e".to_owned()));
            assert_eq!(model.jobs.cancel(&release).is_some(), is_bridged);
        }
    }

    #[test]
    fn only_what_stays_missing_is_released() {
        let (mut model, start) = (Model::default(), Instant::now());
        let mut is_released = |is_missing: bool, seconds| {
            let now = start + Duration::from_secs(seconds);
            model.on_endpoints("a".to_owned(), (!is_missing).then(BTreeMap::new), now, now);
            let release = Job::Release(Leftover::Network("a".to_owned()));
            model.jobs.cancel(&release).is_some()
        };
        assert!(!is_released(true, 0));
        assert!(!is_released(false, 30));
        assert!(!is_released(true, 31), "it was there again");
        assert!(!is_released(true, 60));
        assert!(is_released(true, 61));
    }
}
