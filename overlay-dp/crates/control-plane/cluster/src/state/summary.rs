//! Reads the state directory of a host that isn't running.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use overlay_core::model::{Host, HostId, Network};

use super::Stored;
use crate::error::Error;
use crate::identity::token::Token;
use crate::state;

/// The cluster that [`stored`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSummary {
    /// This host's id.
    pub id: HostId,
    /// Whether it is a manager.
    pub manager: bool,
    /// The managers' last known control addresses.
    pub managers: Vec<SocketAddr>,
    /// Number of hosts in the cluster, as last known.
    pub hosts: usize,
    /// The addresses of the other hosts as last known, the managers' first. None is behind NAT.
    pub peers: Vec<IpAddr>,
    /// This host with its ports, as last known.
    pub host: Option<Host>,
    /// The ids of the swarms that own the cluster's networks, with `None` for networks of no swarm.
    pub swarms: BTreeSet<Option<String>>,
    /// The cluster's networks, as last known.
    pub networks: Vec<Network>,
}

/// Returns the cluster that this host could resume, if there is one.
///
/// # Errors
/// Returns an error if there is a state file that can't be used.
pub fn stored(state_dir: &Path) -> Result<Option<StoredSummary>, Error> {
    let summary = |stored: Stored| StoredSummary {
        id: stored.id,
        manager: state::has_raft(state_dir),
        managers: stored
            .state
            .managers()
            .filter(|host| !host.is_behind_nat())
            .map(|host| SocketAddr::new(host.vtep, host.control_port))
            .collect(),
        hosts: stored.state.hosts().count(),
        peers: peers(&stored),
        swarms: stored
            .state
            .networks()
            .map(|network| network.swarm_ids().map(|(swarm, _)| swarm.to_owned()))
            .collect(),
        networks: stored.state.networks().cloned().collect(),
        host: stored.state.host(stored.id).cloned(),
    };
    Ok(state::load(state_dir)?.map(summary))
}

/// Same as [`Cluster::is_of`](crate::Cluster::is_of), for the cluster in a state directory.
///
/// # Errors
/// Returns an error if there is a state file that can't be used.
pub fn is_member_of(state_dir: &Path, token: &Token) -> Result<bool, Error> {
    let identity = state::load(state_dir)?.map(|stored| stored.identity);
    Ok(identity.is_some_and(|identity| identity.has_ca(&token.ca) || identity.had_ca(&token.ca)))
}

/// Removes a worker's membership if its certificate has expired, so that the host can join anew.
/// Returns whether it has. A manager certifies itself again instead.
///
/// # Errors
/// Returns an error if there is a state file that can't be used or removed.
pub fn forget_if_expired(state_dir: &Path) -> Result<bool, Error> {
    let Some(stored) = state::load(state_dir)?.filter(|_| !state::has_raft(state_dir)) else {
        return Ok(false);
    };
    let checked = stored.identity.check_today(stored.id);
    let has_expired = matches!(checked, Err(Error::Expired { .. }));
    if has_expired {
        state::remove(state_dir)?;
    }
    Ok(has_expired)
}

fn peers(stored: &Stored) -> Vec<IpAddr> {
    let mut hosts: Vec<&Host> = stored.state.hosts().collect();
    // The routes of a host behind NAT to the others' addresses say nothing about its uplink.
    let is_behind_nat = stored
        .state
        .host(stored.id)
        .is_some_and(Host::is_behind_nat);
    hosts.retain(|host| host.id != stored.id && !host.is_behind_nat() && !is_behind_nat);
    hosts.sort_by_key(|host| !host.manager);
    hosts.iter().map(|host| host.vtep).collect()
}
