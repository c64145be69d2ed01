//! What a host returns and asks for in the background.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use super::{Leases, MAX_GROWTH, NetworkLeases, Release, Returning, Surplus, is_going};
use crate::cluster_state::{
    ClusterState, LeaseRequest, MAX_PIECES, OffsetRange, OffsetSet, Version,
};
use crate::format::Only;
use crate::model::{HostId, MacAddr, Network, Vni};

/// In a network with endpoints, a host keeps at least this many unused addresses, and tries to have
/// as many spares.
pub(super) const KEPT: usize = 8;

impl Leases {
    /// What to return now: everything in a network without endpoints, more than is needed soon,
    /// everything unused while another host waits for an address there, and claimed MAC addresses
    /// without an endpoint. None of it can be used until the cluster state shows that it is gone or
    /// has been granted again. Until then, it is included in every call.
    ///
    /// Only call this while a manager can be reached: otherwise, unused addresses are needed.
    pub fn returns(&mut self, state: &ClusterState, me: HostId) -> Vec<Release> {
        if self.outdated(state) {
            return Vec::new();
        }
        self.looked = state.version();
        for vni in state.networks_of(me) {
            self.networks.entry(vni).or_default();
        }
        let mut all = Vec::new();
        for (vni, held) in &mut self.networks {
            if state.network(*vni).is_none() {
                // Those of static entries don't keep a network from being removed.
                held.floating.clear();
            }
            held.settle(state, me, *vni);
            let offsets = held.to_return(state, me, *vni, self.is_swarm_node);
            let macs = held.macs_to_return(state, me, *vni);
            let seen = state.version();
            for offset in &offsets {
                mark(held.returning.entry(*offset), seen);
            }
            for mac in &macs {
                mark(held.returning_macs.entry(*mac), seen);
            }
            let ranges: OffsetSet = offsets.into_iter().map(OffsetRange::one).collect();
            let ranges: Vec<OffsetRange> = ranges.iter().collect();
            let count = ranges.len().max(macs.len()).div_ceil(MAX_PIECES);
            let part = |number: usize| number * MAX_PIECES;
            all.extend((0..count).map(|number| Release {
                vni: *vni,
                ranges: slice(&ranges, part(number)),
                macs: slice(&macs, part(number)),
                seen,
            }));
        }
        self.networks.retain(|_, held| !held.is_idle());
        all
    }

    /// What [`Leases::returns`] would return, but it remains usable.
    pub fn surplus(&self, state: &ClusterState, me: HostId) -> Vec<Surplus> {
        if self.outdated(state) {
            return Vec::new();
        }
        let unknown = NetworkLeases::default();
        let granted = state.networks_of(me).into_iter();
        let vnis: BTreeSet<Vni> = granted.chain(self.networks.keys().copied()).collect();
        let of = |vni| {
            let held = self.networks.get(&vni).unwrap_or(&unknown);
            Surplus {
                vni,
                offsets: held.to_return(state, me, vni, self.is_swarm_node).len(),
                macs: held.macs_to_return(state, me, vni).len(),
            }
        };
        let all = vnis.into_iter().map(of);
        all.filter(|surplus| surplus.offsets + surplus.macs > 0)
            .collect()
    }

    /// A return was refused, or certainly never sent. Its addresses can be used again, unless an
    /// earlier return had them too. Don't call this if the outcome is unknown: the return is
    /// repeated instead.
    pub fn return_failed(&mut self, back: &Release) {
        let Some(held) = self.networks.get_mut(&back.vni) else {
            return;
        };
        let stays = |returning: &Returning| returning.again || returning.seen != back.seen;
        let ranges: OffsetSet = back.ranges.iter().copied().collect();
        held.returning
            .retain(|offset, returning| stays(returning) || !ranges.contains(*offset));
        held.returning_macs
            .retain(|mac, returning| stays(returning) || !back.macs.contains(mac));
    }

    /// What to ask for in advance: offsets and MAC addresses in use that the cluster state doesn't
    /// grant to this host permanently (after a restore, or if they were taken as spares), and then
    /// more spares, if the network has any left.
    pub fn wants(&self, state: &ClusterState, me: HostId) -> Vec<(Vni, LeaseRequest)> {
        let mut all = Vec::new();
        if self.outdated(state) {
            return all;
        }
        for vni in state
            .networks()
            .filter(|_| self.is_swarm_node)
            .map(|network| network.vni)
        {
            let missing = standing_offset(state, me, vni)
                .filter(|offset| state.owner(vni, *offset).is_none());
            all.extend(missing.map(|offset| (vni, LeaseRequest::Router(offset, Only))));
        }
        for (vni, held) in &self.networks {
            let Some(network) = state.network(*vni) else {
                continue;
            };
            let ordinary = held.lasting(state, me, *vni);
            let lacking = held.used.iter().flat_map(|range| ordinary.gaps(range));
            let again = lacking
                .flat_map(|range| range.first..=range.last)
                .filter(|offset| !is_reassigned(state, me, *vni, *offset))
                .filter_map(|offset| match network.is_swarm_router(offset) {
                    true => Some(LeaseRequest::Router(offset, Only)),
                    false => Some(LeaseRequest::Ip(*network.address_at(offset).first()?)),
                });
            all.extend(again.map(|request| (*vni, request)));

            let missing = held.floating.keys().filter(|offset| {
                let mut floating = state.floating(me, *vni);
                floating.all(|(its, since)| its != **offset || since.epoch != state.version().epoch)
            });
            let floating =
                missing.filter_map(|offset| network.address_at(*offset).first().copied());
            all.extend(floating.map(|ip| (*vni, LeaseRequest::Floating(ip, Only))));

            let unclaimed = held.used_macs.iter().filter(|mac| {
                // An address's alternative MACs go with its lease.
                let offset = network.offset_of_alternative_mac(**mac);
                let claim = state.claim(*vni, **mac);
                !offset.is_some_and(|offset| held.used.contains(offset))
                    && claim.is_none_or(|claim| claim.host != me)
            });
            all.extend(unclaimed.map(|mac| (*vni, LeaseRequest::Mac(*mac))));

            let spares = held.unused(state, me, *vni);
            let spares = spares.filter(|(grant, _)| grant.spare).count();
            if !held.used.is_empty() && spares <= KEPT / 2 && may_keep_unused(state, me, *vni) {
                let lacking = (KEPT - spares) as u32;
                if state.spares_left(*vni, lacking) > 0 {
                    all.push((*vni, LeaseRequest::Spare(lacking)));
                }
            }
        }
        all
    }

    /// Offsets in use here that belong to another host according to the cluster state. If that host
    /// uses them too, their endpoints here must go.
    pub fn lost(&self, state: &ClusterState, me: HostId) -> Vec<(Vni, u32)> {
        let mut all = Vec::new();
        for (vni, held) in &self.networks {
            let in_use = held.used.iter().flat_map(|range| range.first..=range.last);
            let other = |offset: &u32| state.owner(*vni, *offset).is_some_and(|host| host != me);
            let lost = in_use
                .filter(other)
                .filter(|offset| !is_reassigned(state, me, *vni, *offset));
            all.extend(lost.map(|offset| (*vni, offset)));
        }
        all
    }
}

impl NetworkLeases {
    fn is_idle(&self) -> bool {
        self.used.is_empty()
            && self.used_macs.is_empty()
            && self.floating.is_empty()
            && self.asked.is_empty()
            && self.asked_macs.is_empty()
            && self.returning.is_empty()
            && self.returning_macs.is_empty()
    }

    /// Forgets returns that took effect or came too late. A state that is older than a return can't tell.
    fn settle(&mut self, state: &ClusterState, me: HostId, vni: Vni) {
        let now = state.version();
        self.returning.retain(|offset, returning| {
            let grant = state.grant(vni, *offset).filter(|grant| grant.host == me);
            let floating = state.floating(me, vni).find(|(its, _)| its == offset);
            let since = grant
                .map(|grant| grant.since)
                .or(floating.map(|(_, since)| since));
            now < returning.seen || since.is_some_and(|since| since <= returning.seen)
        });
        self.returning_macs.retain(|mac, returning| {
            let claim = state.claim(vni, *mac).filter(|claim| claim.host == me);
            now < returning.seen || claim.is_some_and(|claim| claim.since <= returning.seen)
        });
    }

    /// The offsets that are granted permanently: no spares, and nothing that a return may still take.
    fn lasting(&self, state: &ClusterState, me: HostId, vni: Vni) -> OffsetSet {
        let grants = state.grants(me, vni).filter(|grant| !grant.spare);
        let mut offsets: OffsetSet = grants.map(|grant| grant.range).collect();
        for (offset, returning) in &self.returning {
            let grant = state.grant(vni, *offset);
            if grant.is_some_and(|grant| is_going(Some(returning), grant.since)) {
                offsets.remove(OffsetRange::one(*offset));
            }
        }
        offsets
    }

    fn to_return(
        &self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
        is_swarm_node: bool,
    ) -> BTreeSet<u32> {
        let standing = standing_offset(state, me, vni).filter(|_| is_swarm_node);
        let floating = state.floating(me, vni).map(|(offset, _)| offset);
        let needed = |offset: &u32| {
            self.floating.contains_key(offset) || self.asked.contains(&Some(*offset))
        };
        let mut going: BTreeSet<u32> = floating.filter(|offset| !needed(offset)).collect();
        let mut ordinary = Vec::new();
        let mut spares = Vec::new();
        for (grant, offset) in self.not_in_use(state, me, vni) {
            if !self.is_free(state, me, grant, offset) {
                // Already being returned, or granted before a restore.
                if !self.asked.contains(&Some(offset)) {
                    going.insert(offset);
                }
            } else if grant.spare {
                spares.push(offset);
            } else if !self.asked.contains(&Some(offset)) && Some(offset) != standing {
                ordinary.push(offset);
            }
        }
        // New addresses are for the attach that is waiting for them.
        let waiting = self.asked.contains(&None);
        if self.used.is_empty() || !may_keep_unused(state, me, vni) {
            going.extend(spares);
            if !waiting {
                going.extend(ordinary);
            }
            return going;
        }
        for wanted in state.wanted(vni) {
            if let LeaseRequest::Ip(ip) = wanted.want
                && wanted.host != me
                && let Some(offset) = state.network(vni).and_then(|network| network.offset_of(ip))
                && (ordinary.contains(&offset) || spares.contains(&offset))
            {
                going.insert(offset);
            }
        }
        // Keep as many as one request brings, or they would be returned and asked for again and again.
        let kept = self.used.count().clamp(KEPT as u64, MAX_GROWTH) as usize;
        if !waiting && ordinary.len() > 2 * kept {
            going.extend(&ordinary[kept..]);
        }
        going.extend(spares.iter().skip(2 * KEPT));
        going
    }

    fn macs_to_return(&self, state: &ClusterState, me: HostId, vni: Vni) -> Vec<MacAddr> {
        let claimed = state.claimed_macs(me, vni).into_iter();
        claimed
            .filter(|mac| !self.used_macs.contains(mac) && !self.asked_macs.contains(mac))
            .collect()
    }
}

/// See [`Leases::is_swarm_node`]. The networks of release 0.3.0 have no routers.
fn standing_offset(state: &ClusterState, me: HostId, vni: Vni) -> Option<u32> {
    state
        .ingress(vni)
        .map(|_| super::swarm_router_offset(state, me, vni))
}

/// Whether Swarm has assigned an address whose lease its last host has yet to return.
fn is_reassigned(state: &ClusterState, me: HostId, vni: Vni, offset: u32) -> bool {
    state
        .network(vni)
        .is_some_and(|network| network.has_external_ipam() && !network.is_swarm_router(offset))
        && state.owner(vni, offset).is_some_and(|host| host != me)
}

/// Whether a host may have addresses in reserve. Swarm may give any free address to any host.
fn may_keep_unused(state: &ClusterState, me: HostId, vni: Vni) -> bool {
    !others_wait(state, me, vni) && !state.network(vni).is_some_and(Network::has_external_ipam)
}

/// Whether another host waits for an address, no matter which one.
pub(super) fn others_wait(state: &ClusterState, me: HostId, vni: Vni) -> bool {
    let wanted = state.wanted(vni).into_iter();
    wanted
        .filter(|wanted| wanted.host != me)
        .any(|wanted| matches!(wanted.want, LeaseRequest::Addresses(_)))
}

/// Notes that a return of what was granted up to `seen` is about to be sent.
fn mark<K: Ord>(entry: Entry<'_, K, Returning>, seen: Version) {
    entry
        .and_modify(|returning| {
            returning.seen = returning.seen.max(seen);
            returning.again = true;
        })
        .or_insert(Returning { seen, again: false });
}

/// The items from `start`, at most as many as one request may have.
fn slice<T: Copy>(items: &[T], start: usize) -> Vec<T> {
    items.iter().skip(start).take(MAX_PIECES).copied().collect()
}
