//! One host's endpoints as logs, one per network: as their owner keeps them ([`OwnLogs`]), and as
//! other hosts follow them ([`PeerLog`]). Sans-IO.
//!
//! A [`Position`] says how much of a log is known. A follower gets the changes since then, or a
//! snapshot if there were too many. A snapshot replaces what was known, and only real differences
//! are reported. After a restart the owner's logs start out empty: other hosts keep what it had
//! before until it publishes that again or says that it has settled. The multicast groups with
//! members on the host are one record beside the endpoints, always sent as a whole.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

use overlay_core::model::{Endpoint, check_name};
use overlay_core::multicast::MAX_GROUPS;

use crate::wire::LogEntry;

mod own;
mod peer;

pub(crate) use own::LogUpdate;
pub use own::OwnLogs;
pub(crate) use peer::{Account, Diff, Gap, PeerLog};

/// Maximum number of endpoints accepted from one host.
pub const MAX_ENDPOINTS: usize = 65_536;
/// Maximum size of everything accepted from one host, in bytes as counted by [`cost`]: owners
/// choose names and aliases freely.
pub(crate) const MAX_BYTES: usize = 32 << 20;
/// Maximum number of one host's endpoints that may wait for a cluster state that allows them.
pub const MAX_WAITING: usize = 4096;
/// One per address family, and a link-local one.
const MAX_IPS: usize = 3;
const MAX_ALIASES: usize = 64;

/// Whether an endpoint is valid in itself, whatever the cluster state says. This bounds what it
/// costs to keep one that waits for a state that allows it.
fn well_formed(endpoint: &Endpoint) -> bool {
    let names = endpoint.aliases.iter().chain(&endpoint.service);
    let mut names = names.chain(endpoint.stack.name());
    check_name(&endpoint.name).is_ok()
        && endpoint.mac.is_unicast()
        // A router in Swarm's network may have no address.
        && (usize::from(!endpoint.router)..=MAX_IPS).contains(&endpoint.ips.len())
        && endpoint.aliases.len() <= MAX_ALIASES
        && endpoint.task_spec.iter().all(|spec| spec.is_valid())
        && names.all(|name| check_name(name).is_ok())
}

/// Bytes: at least what an endpoint takes in a frame, and about what it takes in memory.
pub(crate) fn cost(endpoint: &Endpoint) -> usize {
    let names = endpoint.aliases.iter().chain(&endpoint.service);
    let names = names.chain(endpoint.stack.name());
    let spec = endpoint.task_spec.as_ref();
    let names = names.chain(spec.into_iter().flat_map(|spec| spec.names()));
    let names = names.map(|name| name.len() + 32);
    let ports = spec.map_or(0, |spec| 96 + spec.ports.len() * 10);
    128 + endpoint.name.len() + endpoint.ips.len() * 18 + names.sum::<usize>() + ports
}

/// The same for a list of groups.
pub(crate) fn cost_of_groups(groups: usize) -> usize {
    groups * 32
}

/// The same for a change.
pub(crate) fn cost_of_change(change: &LogEntry) -> usize {
    match change {
        LogEntry::Up(endpoint) => cost(endpoint),
        LogEntry::Down(name) => name.len() + 8,
        LogEntry::Settled => 1,
        LogEntry::Groups(groups) => 8 + cost_of_groups(groups.len()),
    }
}

/// Whether a change is valid in itself. Only such changes are passed on to other hosts.
pub(crate) fn is_valid(change: &LogEntry) -> bool {
    match change {
        LogEntry::Up(endpoint) => well_formed(endpoint),
        LogEntry::Down(name) => check_name(name).is_ok(),
        LogEntry::Settled => true,
        LogEntry::Groups(groups) => groups.len() <= MAX_GROUPS,
    }
}

/// An endpoint, keyed by its name.
#[derive(Debug)]
struct ByName(Arc<Endpoint>);

impl Borrow<str> for ByName {
    fn borrow(&self) -> &str {
        &self.0.name
    }
}

impl Ord for ByName {
    fn cmp(&self, other: &ByName) -> Ordering {
        self.0.name.cmp(&other.0.name)
    }
}

impl PartialOrd for ByName {
    fn partial_cmp(&self, other: &ByName) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByName {
    fn eq(&self, other: &ByName) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByName {}

#[cfg(test)]
mod tests;
