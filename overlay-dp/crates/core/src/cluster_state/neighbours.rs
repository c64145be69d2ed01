//! Which hosts need a connection with each other. In a large cluster these are few of all pairs.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use super::ClusterState;
use crate::model::{Host, HostId, MAX_MESH, Vni};

/// How many hosts on each side of a host, in the order of their ids, watch it.
const WATCHERS: usize = 4;

impl ClusterState {
    /// The hosts that need a connection with this one: managers, hosts with a grant in a network in
    /// which this one has a grant, too, unless it is [large](ClusterState::is_large), and its
    /// [watchers](ClusterState::watchers). A manager needs one with every host. A host behind NAT
    /// needs one in large networks too, for its keys. If a host is another one's neighbour, that is
    /// also its own.
    pub fn neighbours(&self, host: HostId) -> BTreeSet<HostId> {
        let Some(own) = self.hosts.get(&host) else {
            return BTreeSet::new();
        };
        let managed = self.hosts().filter(|other| own.manager || other.manager);
        let mut near: BTreeSet<HostId> = managed.map(|other| other.id).collect();
        if !own.manager {
            near.append(&mut self.watchers(host));
            for vni in self.networks_of(host) {
                if !self.is_large(vni) || own.is_behind_nat() {
                    near.append(&mut self.participants(vni));
                } else if self.nat_traversal.is_some() {
                    let hosts = self.participants(vni).into_iter();
                    near.extend(hosts.filter(|id| self.host(*id).is_some_and(Host::is_behind_nat)));
                }
            }
        }
        near.remove(&host);
        near
    }

    /// Whether a network has so many hosts that they hear of each other through the managers. An
    /// encrypted one never counts as large: each two of its hosts need a connection for their keys.
    pub fn is_large(&self, vni: Vni) -> bool {
        let pool = self.pools.get(&vni);
        let plain = pool.filter(|pool| !pool.network.encryption().is_prepared());
        plain.is_some_and(|pool| pool.holders().nth(MAX_MESH).is_some())
    }

    /// The hosts that check all the time whether this one is alive, as it checks them. They are the
    /// next ones before and after it in the order of ids, which is a circle. Ids are random, so the
    /// same fault is unlikely to hit them all.
    pub fn watchers(&self, host: HostId) -> BTreeSet<HostId> {
        let before = self.hosts.range(..host).map(|(id, _)| *id);
        let after = self.hosts.range((Excluded(host), Unbounded));
        let after = after.map(|(id, _)| *id);
        let next = after.clone().chain(before.clone()).take(WATCHERS);
        let previous = before.rev().chain(after.rev()).take(WATCHERS);
        next.chain(previous).collect()
    }
}
