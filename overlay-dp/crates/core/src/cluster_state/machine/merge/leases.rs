//! Merges the leases. An address belongs to the host that uses it, or else to whoever has it in the
//! latest state. Nothing is freed here: hosts return what they don't need.

use std::collections::{BTreeMap, BTreeSet};

use super::services::Chosen;
use super::{Merger, Source};
use crate::cluster_state::pool::Pool;
use crate::cluster_state::{Change, Grant, OffsetRange, OffsetSet, Version};
use crate::format::Only;
use crate::model::{HostId, Vni};

/// The addresses of one network, as far as they have been decided.
#[derive(Default)]
struct Allocation {
    taken: OffsetSet,
    grants: Vec<Grant>,
    floating: Vec<(u32, BTreeMap<HostId, Version>)>,
}

impl Allocation {
    /// Takes the part of a grant that is still free.
    fn grant(&mut self, grant: Grant) {
        let free = self.taken.gaps(grant.range);
        self.grants
            .extend(free.map(|range| Grant { range, ..grant }));
        self.taken.insert(grant.range);
    }

    /// Takes one offset. Returns false if it isn't free.
    fn take(&mut self, offset: u32) -> bool {
        let is_free = !self.taken.contains(offset);
        self.taken.insert(OffsetRange::one(offset));
        is_free
    }
}

impl<'a> Merger<'a> {
    /// Decides who has which address, and which of `services` keep their VIP.
    pub(super) fn merge_leases(
        &mut self,
        mut services: BTreeMap<&'a str, Chosen<'a>>,
    ) -> Vec<Chosen<'a>> {
        let vnis: Vec<Vni> = self.state.pools.keys().copied().collect();
        for vni in vnis {
            let mut its: Vec<&mut Chosen<'_>> = services.values_mut().collect();
            its.retain(|chosen| chosen.service.vni == vni);
            let mut allocation = self.used_addresses(vni);
            for source in &self.sources {
                self.allocate(source, vni, &mut its, &mut allocation);
            }
            for Chosen { service, keeps_vip } in its {
                if !*keeps_vip && self.state.service(&service.name).is_some() {
                    self.apply(Change::ServiceGone(service.name.clone()));
                }
            }
            self.assign(vni, allocation);
            self.merge_claims(vni);
        }
        services.into_values().collect()
    }

    /// Allocates the addresses that endpoints have, and reports those that two of them have.
    fn used_addresses(&mut self, vni: Vni) -> Allocation {
        let mut allocation = Allocation::default();
        let mut lines = Vec::new();
        for source in &self.sources {
            let Some(pool) = self.same_pool(source.state, vni) else {
                continue;
            };
            for (id, witness) in &source.witnesses {
                let (Some(host), Some(usage)) = (self.state.host(*id), witness.usage.get(&vni))
                else {
                    continue;
                };
                let used = usage.containers.iter().chain(usage.routers.iter());
                for range in source.leased(*id, vni, &used.collect()) {
                    let twice = allocation.taken.within(range);
                    let twice = twice.flat_map(|range| range.first..=range.last);
                    lines.extend(twice.filter_map(|offset| duplicate(pool, offset, &host.name)));
                    for grant in pool.grants_in(range) {
                        let range = grant.range.intersection(range).unwrap_or(range);
                        allocation.grant(Grant { range, ..*grant });
                    }
                }
            }
        }
        self.report.dropped.extend(lines);
        allocation
    }

    /// Allocates the VIPs, floating addresses and leases of one source, where they are still free.
    fn allocate(
        &self,
        source: &Source<'_>,
        vni: Vni,
        services: &mut [&mut Chosen<'_>],
        allocation: &mut Allocation,
    ) {
        let Some(pool) = self.same_pool(source.state, vni) else {
            return;
        };
        for Chosen { service, keeps_vip } in services.iter_mut().map(|it| &mut **it) {
            if let Some(vip) = service.vip
                && !*keeps_vip
                && self.has_service(source.state, service)
            {
                *keeps_vip = allocation.take(vip);
            }
        }
        let is_member = |host: &HostId| self.state.host(*host).is_some();
        for (offset, hosts) in pool.floating() {
            let mut hosts = hosts.clone();
            hosts.retain(|host, _| is_member(host));
            if !hosts.is_empty() && self.state.is_usable(vni, *offset) && allocation.take(*offset) {
                allocation.floating.push((*offset, hosts));
            }
        }
        // A copy without a signature may grant offsets that no endpoint can have.
        let usable = pool.network.usable();
        let gateways = pool.network.gateway_offsets();
        for grant in pool.grants().filter(|grant| is_member(&grant.host)) {
            let inside = grant.range.intersection(usable).into_iter();
            for range in inside.flat_map(|range| gateways.gaps(range)) {
                allocation.grant(Grant { range, ..*grant });
            }
        }
    }

    /// Changes the state where it differs from the allocation.
    fn assign(&mut self, vni: Vni, allocation: Allocation) {
        let Some(pool) = self.state.pools.get(&vni) else {
            return;
        };
        let floating = |offset, hosts| Change::Floating {
            vni,
            offset,
            hosts,
            since: Only,
        };
        let kept: BTreeSet<u32> = allocation.floating.iter().map(|it| it.0).collect();
        let displaced = pool.floating().keys().filter(|it| !kept.contains(it));
        let mut changes: Vec<Change> = displaced.map(|it| floating(*it, BTreeMap::new())).collect();
        for (offset, hosts) in allocation.floating {
            if pool.floating().get(&offset) != Some(&hosts) {
                changes.push(floating(offset, hosts));
            }
        }
        let nothing = OffsetSet::default();
        for grant in allocation.grants {
            let has = pool.share(grant.host).map_or(&nothing, |it| &it.offsets);
            changes.extend(has.gaps(grant.range).map(|range| Change::Granted {
                vni,
                range,
                host: grant.host,
                spare: grant.spare,
                since: grant.since,
            }));
        }
        changes.into_iter().for_each(|change| self.apply(change));
    }

    /// A MAC address belongs to the member that has it in the latest state.
    fn merge_claims(&mut self, vni: Vni) {
        let (mut seen, mut changes) = (BTreeSet::new(), Vec::new());
        let pools = self.sources.iter().map(|it| self.same_pool(it.state, vni));
        for (mac, claim) in pools.flatten().flat_map(|pool| &pool.claims) {
            let owner = self.state.claim(vni, *mac).map(|claim| claim.host);
            let is_member = self.state.host(claim.host).is_some();
            if is_member && seen.insert(*mac) && owner != Some(claim.host) {
                changes.push(Change::MacClaimed {
                    vni,
                    mac: *mac,
                    host: claim.host,
                    since: claim.since,
                });
            }
        }
        changes.into_iter().for_each(|change| self.apply(change));
    }
}

fn duplicate(pool: &Pool, offset: u32, host: &str) -> Option<String> {
    let ip = *pool.network.address_at(offset).first()?;
    Some(format!(
        "address {ip} of network {} on host {host}: another host uses it too, so that endpoint is \
         detached",
        pool.network.name
    ))
}
