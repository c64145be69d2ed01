//! Keeps track of the hosts whose agents were refused, because their release is too old.
//!
//! Gossip takes such a host for down, but its containers run, and so may a Raft of its own. So
//! whatever would replace a host that is down asks here first.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_core::format::Format;
use overlay_core::model::HostId;
use parking_lot::Mutex;

use super::Members;
use crate::transport::outdated::{Outdated, describe};

/// How long a refused host counts as running. Hosts call a lost neighbour about every five seconds.
const LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of non-members that are logged. Anybody can ask to join.
const MAX_NON_MEMBERS: usize = 64;

/// The refused hosts. No other lock is taken while one of these is held.
#[derive(Default)]
pub(super) struct OutdatedHosts {
    /// Each member's format and last refusal. An entry stays until the member greets this host, so
    /// that it is logged once.
    members: Mutex<BTreeMap<HostId, (Format, Instant)>>,
    /// The addresses of others that have been logged.
    non_members: Mutex<BTreeSet<IpAddr>>,
}

impl OutdatedHosts {
    /// Returns true unless the host has been refused since its last greeting.
    fn insert(&self, host: HostId, format: Format, now: Instant) -> bool {
        self.members.lock().insert(host, (format, now)).is_none()
    }

    /// The members that were refused lately, with their formats.
    pub(super) fn running(&self, now: Instant) -> BTreeMap<HostId, Format> {
        let members = self.members.lock();
        let recent = members
            .iter()
            .filter(|(_, (_, refused))| now - *refused < LIFETIME);
        recent.map(|(host, (format, _))| (*host, *format)).collect()
    }

    pub(super) fn remove(&self, host: HostId) {
        self.members.lock().remove(&host);
    }
}

impl Members {
    /// Records a refusal, and logs it if it is the first of that host.
    pub fn record_outdated(&self, Outdated { host, addr, format }: Outdated) {
        if let Some(host) = host.filter(|host| self.replica.is_peer(*host)) {
            if self.outdated.insert(host, format, Instant::now()) {
                tracing::error!("{}", self.describe_outdated(host));
            }
            return;
        }
        self.refusals.non_members.increment();
        let (ip, mut logged) = (addr.ip().to_canonical(), self.outdated.non_members.lock());
        if logged.len() < MAX_NON_MEMBERS && logged.insert(ip) {
            tracing::warn!("{}", describe(format_args!("the host at {ip}")));
        }
    }

    /// Forgets the refusals of a host that has greeted this one, and so has been upgraded.
    pub fn forget_outdated(&self, host: HostId) {
        self.outdated.remove(host);
    }

    /// The members that run an outdated release, each with a line that names it and the remedy.
    pub fn outdated(&self) -> BTreeMap<HostId, String> {
        let hosts = self.outdated.running(Instant::now()).into_keys();
        hosts
            .map(|host| (host, self.describe_outdated(host)))
            .collect()
    }

    fn describe_outdated(&self, host: HostId) -> String {
        let name = self.replica.state(|state| state.host_label(host));
        describe(format_args!("host {name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_logged_once_and_counts_as_running_while_it_is_refused() {
        let (hosts, host, start) = (OutdatedHosts::default(), HostId(2), Instant::now());
        assert!(hosts.insert(host, Format::FIRST, start));
        assert!(hosts.running(start + LIFETIME / 2).contains_key(&host));
        assert!(hosts.running(start + LIFETIME).is_empty());
        assert!(!hosts.insert(host, Format::FIRST, start + LIFETIME));
        assert!(hosts.running(start + LIFETIME).contains_key(&host));
        hosts.remove(host);
        assert!(hosts.insert(host, Format::FIRST, start + LIFETIME));
    }
}
