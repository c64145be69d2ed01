//! The addresses of a network: which host has which, and which are free.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{LeaseRequest, OffsetRange, OffsetSet, Version};
use crate::format::Since;
use crate::model::{HostId, MacAddr, Network, NetworkId};

/// Offsets that are leased to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The offsets.
    pub range: OffsetRange,
    /// The host.
    pub host: HostId,
    /// Whether they are spares, for times when no manager can be reached.
    pub spare: bool,
    /// The version that granted them. Returns that are based on an earlier version don't apply to
    /// them.
    pub since: Version,
}

/// A MAC address that a host may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The host.
    pub host: HostId,
    /// The version that granted it. Returns that are based on an earlier version don't apply to it.
    pub since: Version,
}

/// A network and its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored")]
pub(super) struct Pool {
    pub network: Network,
    /// The offsets from which addresses are assigned automatically.
    pub chosen: OffsetRange,
    /// By first offset. They never overlap, and adjacent grants that are otherwise equal are
    /// merged.
    grants: BTreeMap<u32, Grant>,
    pub claims: BTreeMap<MacAddr, Claim>,
    pub wanted: BTreeMap<HostId, LeaseRequest>,
    /// The offsets of the services' VIPs. None of them is granted.
    vips: BTreeSet<u32>,
    /// The offsets of floating addresses, each with the hosts whose containers may have it and the
    /// version that granted it to them. Each has at least one host, and none of them is part of a
    /// grant.
    #[serde(with = "Since::<7>")]
    floating: BTreeMap<u32, BTreeMap<HostId, Version>>,
    /// The network's identity.
    #[serde(skip_serializing)]
    pub id: NetworkId,
    /// The usable offsets that are neither granted, nor a VIP, nor a floating address.
    #[serde(skip_serializing)]
    free: OffsetSet,
    /// The grants and claims of each host. Hosts without any are left out.
    #[serde(skip_serializing)]
    shares: BTreeMap<HostId, Share>,
    /// The number of offsets that are granted as spares.
    #[serde(skip_serializing)]
    spares: u64,
}

/// The stored part of a [`Pool`]. The rest is derived from it.
#[derive(Deserialize)]
struct Stored {
    network: Network,
    chosen: OffsetRange,
    grants: BTreeMap<u32, Grant>,
    claims: BTreeMap<MacAddr, Claim>,
    wanted: BTreeMap<HostId, LeaseRequest>,
    vips: BTreeSet<u32>,
    #[serde(default, with = "Since::<7>")]
    floating: BTreeMap<u32, BTreeMap<HostId, Version>>,
}

impl From<Stored> for Pool {
    fn from(stored: Stored) -> Pool {
        let mut pool = Pool::new(stored.network, stored.chosen);
        for grant in stored.grants.into_values() {
            pool.assign(grant);
        }
        for (mac, claim) in stored.claims {
            pool.claim(mac, claim);
        }
        pool.wanted = stored.wanted;
        for offset in stored.vips {
            pool.take_vip(offset);
        }
        for (offset, hosts) in stored.floating {
            pool.set_floating(offset, hosts);
        }
        pool
    }
}

/// What a host has in a network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    pub offsets: OffsetSet,
    pub macs: BTreeSet<MacAddr>,
}

impl Pool {
    pub fn new(network: Network, chosen: OffsetRange) -> Pool {
        let free = network.gateway_offsets().gaps(network.usable()).collect();
        Pool {
            id: network.id(),
            network,
            chosen,
            grants: BTreeMap::new(),
            claims: BTreeMap::new(),
            wanted: BTreeMap::new(),
            vips: BTreeSet::new(),
            floating: BTreeMap::new(),
            free,
            shares: BTreeMap::new(),
            spares: 0,
        }
    }

    /// The grant that contains `offset`.
    pub fn grant_at(&self, offset: u32) -> Option<&Grant> {
        let (_, grant) = self.grants.range(..=offset).next_back()?;
        grant.range.contains(offset).then_some(grant)
    }

    /// The grants that overlap `bounds`, at their full length.
    pub fn grants_in(&self, bounds: OffsetRange) -> impl Iterator<Item = &Grant> {
        let before = self.grant_at(bounds.first);
        let before = before.filter(|grant| grant.range.first < bounds.first);
        let upper = bounds.last.max(bounds.first);
        let inside = self.grants.range(bounds.first..=upper);
        before.into_iter().chain(inside.map(|(_, grant)| grant))
    }

    /// All grants, in ascending order.
    pub fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.values()
    }

    /// The grants of a host.
    pub fn grants_of(&self, host: HostId) -> impl Iterator<Item = &Grant> {
        let pieces = self.shares.get(&host).into_iter();
        pieces
            .flat_map(|share| share.offsets.iter())
            .flat_map(|range| self.grants_in(range))
    }

    /// Whether endpoints can have `offset`, even if it is in use now.
    pub fn is_usable(&self, offset: u32) -> bool {
        self.free.contains(offset)
            || self.vips.contains(&offset)
            || self.floating.contains_key(&offset)
            || self.grant_at(offset).is_some()
    }

    /// What a host has in this network; `None` if it has nothing.
    pub fn share(&self, host: HostId) -> Option<&Share> {
        self.shares.get(&host)
    }

    /// The hosts that have grants, with their numbers of offsets.
    pub fn holders(&self) -> impl Iterator<Item = (HostId, u64)> {
        let counts = self.shares.iter();
        counts
            .map(|(host, share)| (*host, share.offsets.count()))
            .filter(|(_, count)| *count > 0)
    }

    /// Those of the [holders](Pool::holders) that have more than a router of Swarm's network.
    pub fn users(&self) -> impl Iterator<Item = HostId> {
        self.shares.iter().filter_map(|(host, share)| {
            let lowest = share.offsets.iter().next()?;
            (!self.network.is_swarm_router(lowest.first)).then_some(*host)
        })
    }

    /// How many addresses can be assigned automatically, including those in use.
    pub fn size(&self) -> u64 {
        let assignable = self.network.gateway_offsets().gaps(self.chosen);
        assignable.map(OffsetRange::count).sum()
    }

    /// The lowest free offsets, at most `count`.
    pub fn lowest(&self, count: u64) -> Vec<OffsetRange> {
        let mut left = count;
        let mut found = Vec::new();
        for range in self.free.within(self.chosen) {
            if left == 0 {
                break;
            }
            let take = range.count().min(left);
            left -= take;
            // This fits in 32 bits, because it is at most the size of the range.
            let last = range.first + (take - 1) as u32;
            found.push(OffsetRange {
                first: range.first,
                last,
            });
        }
        found
    }

    /// A free block of at most `count` offsets near the end of the range, for spares. Its size is a
    /// power of two and it is aligned, so that spares don't fragment the free offsets.
    pub fn spare_block(&self, count: u32) -> Option<OffsetRange> {
        // Spares may have less than a quarter of the network, to leave room for ordinary requests.
        let room = (self.size().saturating_sub(1) / 4).saturating_sub(self.spares);
        let count = u64::from(count).min(room).min(MAX_SPARE_BLOCK);
        let mut size = 1_u32.checked_shl(count.checked_ilog2()?)?;
        while size > 0 {
            let fits = |range: OffsetRange| {
                let end = u64::from(range.last) + 1;
                let first = (end - end % u64::from(size)).checked_sub(size.into())?;
                let first = u32::try_from(first).ok()?;
                (first >= range.first).then(|| OffsetRange {
                    first,
                    last: first + (size - 1),
                })
            };
            if let Some(block) = self.free.within(self.chosen).rev().find_map(fits) {
                return Some(block);
            }
            size /= 2;
        }
        None
    }

    /// Grants offsets to a host, even if someone else has them.
    pub fn assign(&mut self, grant: Grant) {
        self.release(grant.range);
        let offsets = grant.range.first..=grant.range.last;
        let vips = self.vips.range(offsets.clone()).copied();
        let floating = self.floating.range(offsets).map(|(offset, _)| *offset);
        for offset in vips.chain(floating).collect::<Vec<_>>() {
            self.free_vip(offset);
            self.set_floating(offset, BTreeMap::new());
        }
        self.free.remove(grant.range);
        let share = self.shares.entry(grant.host).or_default();
        share.offsets.insert(grant.range);
        if grant.spare {
            self.spares += grant.range.count();
        }
        let mut merged = grant;
        let same = |other: &&Grant| {
            Grant {
                range: grant.range,
                ..**other
            } == grant
        };
        let before = grant.range.first.checked_sub(1);
        if let Some(before) = before.and_then(|at| self.grant_at(at)).filter(same) {
            merged.range.first = before.range.first;
        }
        let behind = grant.range.last.checked_add(1);
        if let Some(behind) = behind.and_then(|at| self.grant_at(at)).filter(same) {
            merged.range.last = behind.range.last;
            let first = behind.range.first;
            self.grants.remove(&first);
        }
        self.grants.insert(merged.range.first, merged);
    }

    /// Ends all grants of these offsets.
    pub fn release(&mut self, range: OffsetRange) {
        let hit: Vec<Grant> = self.grants_in(range).copied().collect();
        for grant in hit {
            let Some(cut) = grant.range.intersection(range) else {
                continue;
            };
            self.grants.remove(&grant.range.first);
            for rest in grant.range.around(cut) {
                let rest = Grant {
                    range: rest,
                    ..grant
                };
                self.grants.insert(rest.range.first, rest);
            }
            if grant.spare {
                self.spares -= cut.count();
            }
            if !self.network.is_swarm_router(cut.first) {
                self.free.insert(cut);
            }
            if let Some(share) = self.shares.get_mut(&grant.host) {
                share.offsets.remove(cut);
            }
            self.forget_empty(grant.host);
        }
    }

    /// The offsets of the services' VIPs.
    pub fn vips(&self) -> &BTreeSet<u32> {
        &self.vips
    }

    /// Makes an offset the VIP of a service, even if someone else has it.
    pub fn take_vip(&mut self, offset: u32) {
        self.release(OffsetRange::one(offset));
        self.set_floating(offset, BTreeMap::new());
        if self.free.contains(offset) {
            self.free.remove(OffsetRange::one(offset));
            self.vips.insert(offset);
        }
    }

    /// Frees the offset of a service's VIP.
    pub fn free_vip(&mut self, offset: u32) {
        if self.vips.remove(&offset) {
            self.free.insert(OffsetRange::one(offset));
        }
    }

    /// The offsets of floating addresses, and the hosts whose containers may have them.
    pub fn floating(&self) -> &BTreeMap<u32, BTreeMap<HostId, Version>> {
        &self.floating
    }

    /// Makes an offset a floating address of these hosts, even if someone else has it. Frees the
    /// floating address if there are no hosts.
    pub fn set_floating(&mut self, offset: u32, hosts: BTreeMap<HostId, Version>) {
        if self.floating.remove(&offset).is_some() {
            self.free.insert(OffsetRange::one(offset));
        }
        if !hosts.is_empty() {
            self.release(OffsetRange::one(offset));
            self.free_vip(offset);
            self.free.remove(OffsetRange::one(offset));
            self.floating.insert(offset, hosts);
        }
    }

    /// Gives a MAC address to a host, even if another host has it.
    pub fn claim(&mut self, mac: MacAddr, claim: Claim) {
        self.release_mac(mac);
        self.claims.insert(mac, claim);
        self.shares.entry(claim.host).or_default().macs.insert(mac);
    }

    /// Frees a MAC address.
    pub fn release_mac(&mut self, mac: MacAddr) {
        if let Some(claim) = self.claims.remove(&mac) {
            if let Some(share) = self.shares.get_mut(&claim.host) {
                share.macs.remove(&mac);
            }
            self.forget_empty(claim.host);
        }
    }

    /// Frees everything that a host has, and removes its request.
    pub fn release_host(&mut self, host: HostId) {
        if let Some(share) = self.shares.remove(&host) {
            share.offsets.iter().for_each(|range| self.release(range));
            share.macs.iter().for_each(|mac| self.release_mac(*mac));
        }
        for (offset, mut hosts) in self.floating.clone() {
            if hosts.remove(&host).is_some() {
                self.set_floating(offset, hosts);
            }
        }
        self.wanted.remove(&host);
    }

    fn forget_empty(&mut self, host: HostId) {
        let empty = |share: &Share| share.offsets.is_empty() && share.macs.is_empty();
        if self.shares.get(&host).is_some_and(empty) {
            self.shares.remove(&host);
        }
    }
}

/// The maximum number of spares in one grant.
const MAX_SPARE_BLOCK: u64 = 64;
