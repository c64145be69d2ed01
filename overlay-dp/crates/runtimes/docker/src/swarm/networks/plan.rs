//! Decides which of the cluster's networks are removed and created. No I/O.

use std::collections::BTreeSet;

use overlay_core::model::{Host, Network};

use super::spec::blocks;
use crate::SWARM_DRIVER;
use crate::client::{self, Node};
use crate::swarm::membership::host_of;

/// What a host has seen in one round.
#[derive(Debug, Default)]
pub struct Observed {
    /// The id of the swarm that it manages, if any.
    pub swarm: Option<String>,
    /// The cluster's networks.
    pub ours: Vec<Network>,
    /// Swarm's list, which may be stale. Without a leader, Docker silently leaves networks out.
    pub theirs: Vec<client::Network>,
    /// Those of [`Observed::unlisted`] whose removal Swarm has confirmed. A network that is removed by mistake
    /// would come back without its policies.
    pub removed: BTreeSet<String>,
    /// The ids of swarms that no longer exist.
    pub ended: BTreeSet<String>,
}

/// One change of the cluster.
#[derive(Debug)]
pub enum Step<'a> {
    /// Removes a network unless it is in use.
    Remove(&'a Network),
    /// Removes a network in spite of its last tasks, because a new one needs its name or subnet.
    Evict(&'a Network),
    /// Creates the network for one of Swarm's.
    Create(&'a client::Network),
}

impl Observed {
    /// Docker's ids of this swarm's networks that only the cluster seems to have.
    pub fn unlisted(&self) -> Vec<String> {
        let listed = BTreeSet::from_iter(self.theirs.iter().map(|network| network.id.as_str()));
        let ids = self.ours.iter().filter_map(Network::swarm_ids);
        let unlisted =
            ids.filter(|(swarm, id)| self.swarm.as_deref() == Some(swarm) && !listed.contains(id));
        unlisted.map(|(_, id)| id.to_owned()).collect()
    }

    /// The ids of the other swarms that have networks in the cluster.
    pub fn other_swarms(&self) -> BTreeSet<String> {
        let swarms = self
            .ours
            .iter()
            .filter_map(|network| Some(network.swarm_ids()?.0));
        swarms
            .filter(|swarm| self.swarm.as_deref() != Some(swarm))
            .map(str::to_owned)
            .collect()
    }

    /// The next steps. None depends on the success of another.
    pub fn plan(&self) -> Vec<Step<'_>> {
        let existing = BTreeSet::from_iter(
            self.ours
                .iter()
                .filter_map(|network| Some(network.swarm_ids()?.1)),
        );
        let missing = self.theirs.iter().filter(|network| {
            self.swarm.is_some()
                && network.driver == SWARM_DRIVER
                && !existing.contains(network.id.as_str())
        });
        let obsolete = self.ours.iter().filter(|network| {
            network
                .swarm_ids()
                .is_some_and(|(swarm, id)| self.ended.contains(swarm) || self.removed.contains(id))
        });
        let removals = obsolete.map(|old| {
            if missing.clone().any(|new| blocks(old, new)) {
                Step::Evict(old)
            } else {
                Step::Remove(old)
            }
        });
        removals.chain(missing.clone().map(Step::Create)).collect()
    }
}

/// Whether every host is one of these nodes, so that no other swarm can be using the cluster.
pub fn has_all_hosts(nodes: &[Node], hosts: &[Host]) -> bool {
    let working = nodes.iter().filter(|node| node.is_ready && node.has_driver);
    BTreeSet::from_iter(working.filter_map(|node| Some(host_of(node, hosts)?.id))).len()
        == hosts.len()
}
