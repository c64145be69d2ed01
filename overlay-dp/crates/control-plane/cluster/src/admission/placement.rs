//! Decides whether a host that joins or moves is behind NAT. Any other host must be reached by all
//! others at the address that it advertises.

use std::net::IpAddr;

use overlay_core::cluster_state::ClusterState;
use overlay_core::model::HostId;

use super::admit::Admission;
use crate::transport::wire::Route;

impl Admission {
    /// Whether the host that advertises `vtep` gets its path address as its VTEP. Its request has come
    /// from `seen`. `host` is its id, if it has one.
    pub fn is_behind_nat(
        &self,
        host: Option<HostId>,
        (vtep, seen): (IpAddr, IpAddr),
        route: Option<Route>,
    ) -> bool {
        let own = [self.own.info().vtep, self.own.local()];
        self.replica.state(|state| {
            // A leader behind NAT hears all members by paths, which show no address.
            let is_unseen = host.is_some() && self.own.is_behind_nat();
            let is_translated =
                !is_unseen && seen != vtep && route.is_none_or(|route| seen != route.local);
            // It has come in through a port forwarding, or an address that others may not reach it from.
            let called = route.and_then(|route| route.called);
            let is_outside =
                called.is_some_and(|it| self.own.is_behind_nat() || !own.contains(&it));
            state.nat_traversal().is_some()
                && (is_translated || is_outside || is_taken(state, host, vtep))
        })
    }
}

/// A host that joins may take the place of a dead one with its address, so only subnets count then.
fn is_taken(state: &ClusterState, host: Option<HostId>, vtep: IpAddr) -> bool {
    state.routed_subnets().any(|subnet| subnet.contains(vtep))
        || host.is_some_and(|id| state.hosts().any(|it| it.id != id && it.vtep == vtep))
}
