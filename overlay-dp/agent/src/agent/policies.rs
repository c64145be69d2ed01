//! Copies the policies that the managers agreed on into the tables. Each host judges what its own
//! containers receive.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::Cluster;
use overlay_core::cluster_state::ClusterState;
use overlay_core::model::{Endpoint, Vni};
use overlay_core::policy::{Policy, Selector};
use overlay_core::tables::NetPolicies;

use super::Agent;

/// The agreed policies by network, with the names of source containers replaced by addresses.
fn agreed(cluster: &Cluster) -> BTreeMap<Vni, NetPolicies> {
    let (policies, closed): (Vec<Policy>, Vec<Vni>) = cluster.state(|state| {
        let closed = state.networks().map(|network| network.vni);
        let closed = closed.filter(|vni| state.denies(*vni)).collect();
        (state.policies().cloned().collect(), closed)
    });
    let mut endpoints: BTreeMap<Vni, Vec<Endpoint>> = BTreeMap::new();
    let mut all: BTreeMap<Vni, NetPolicies> = BTreeMap::new();
    for policy in policies {
        let its = all.entry(policy.vni).or_default();
        if !names_source(&policy) {
            its.policies.push(policy);
            continue;
        }
        let endpoints = endpoints.entry(policy.vni).or_insert_with(|| {
            let all = cluster.endpoints(policy.vni).into_iter();
            all.map(|(_, endpoint)| endpoint).collect()
        });
        its.policies.extend(policy.resolved(endpoints.iter()));
    }
    for vni in closed {
        all.entry(vni).or_default().deny = true;
    }
    all
}

fn names_source(policy: &Policy) -> bool {
    matches!(policy.rule.from, Selector::Container(_))
}

impl Agent {
    /// Updates the policies if any of them name containers as sources: these may have come or gone.
    pub(super) fn fit_named_sources(&mut self) {
        if self.has_named_sources() {
            self.fit_policies();
        }
    }

    /// Whether any policy names a container as its source.
    pub(super) fn has_named_sources(&self) -> bool {
        let any = |state: &ClusterState| state.policies().any(names_source);
        self.cluster.state(any)
    }

    /// Brings the policies in the tables in line with the agreed ones.
    pub(super) fn fit_policies(&mut self) {
        let agreed = agreed(&self.cluster);
        for vni in self.differing(&agreed) {
            let policies = agreed.get(&vni).cloned().unwrap_or_default();
            let (count, deny) = (policies.policies.len(), policies.deny);
            tracing::info!(%vni, count, deny, "policies of a network");
            self.tables.write().policies_set(vni, policies);
        }
    }

    /// The networks whose policies in the tables differ from the agreed ones, for `verify`.
    pub(super) fn wrong_policies(&self) -> BTreeSet<Vni> {
        self.differing(&agreed(&self.cluster))
    }

    fn differing(&self, agreed: &BTreeMap<Vni, NetPolicies>) -> BTreeSet<Vni> {
        let tables = self.tables.read();
        let told: BTreeMap<Vni, &NetPolicies> = tables.policies().collect();
        let all = agreed.keys().chain(told.keys()).copied();
        all.filter(|vni| agreed.get(vni) != told.get(vni).copied())
            .collect()
    }
}
