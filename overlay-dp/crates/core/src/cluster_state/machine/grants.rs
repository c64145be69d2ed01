//! Commands that grant and return addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::hosts::member;
use super::services::offset_of;
use crate::cluster_state::pool::{Pool, Share};
use crate::cluster_state::{
    Change, ClusterState, Grant, LeaseRequest, MAX_CLAIMS, MAX_FLOATING, MAX_HOST_OFFSETS,
    MAX_NETWORK_OFFSETS, MAX_PIECES, OffsetRange, OffsetSet, Refusal, Reply, Version, WaitingHost,
};
use crate::format::Only;
use crate::model::{HostId, MacAddr, Vni};

/// A host's request in a network.
pub(super) struct Asked<'a> {
    state: &'a ClusterState,
    pool: &'a Pool,
    host: HostId,
    vni: Vni,
    /// For a grant, the version that the command creates. For a return, the version that the host's
    /// decision is based on.
    version: Version,
}

impl<'a> Asked<'a> {
    pub fn new(
        state: &'a ClusterState,
        host: HostId,
        vni: Vni,
        version: Version,
    ) -> Result<Self, Refusal> {
        member(state, host)?;
        let pool = state.pools.get(&vni).ok_or(Refusal::NoVni(vni))?;
        Ok(Asked {
            state,
            pool,
            host,
            vni,
            version,
        })
    }

    pub fn grant(&self, want: LeaseRequest, changes: &mut Vec<Change>) -> Result<Reply, Refusal> {
        let (ranges, spare) = match want {
            LeaseRequest::Addresses(count) => (self.addresses(count, changes)?, false),
            LeaseRequest::Spare(count) => (self.spares(count), true),
            LeaseRequest::Ip(ip) => (vec![self.address(ip, changes)?], false),
            LeaseRequest::Router(offset, _) => (vec![self.router(offset)?], false),
            LeaseRequest::Mac(mac) => {
                self.mac(mac, changes)?;
                return Ok(Reply::Done);
            }
            LeaseRequest::Floating(ip, _) => {
                self.floating(ip, changes)?;
                return Ok(Reply::Done);
            }
        };
        changes.extend(ranges.iter().map(|range| Change::Granted {
            vni: self.vni,
            range: *range,
            host: self.host,
            spare,
            since: self.version,
        }));
        let met = match (self.pool.wanted.get(&self.host), want) {
            (Some(LeaseRequest::Addresses(_)), LeaseRequest::Addresses(_)) => true,
            (Some(LeaseRequest::Ip(waited)), LeaseRequest::Ip(got)) => *waited == got,
            _ => false,
        };
        if met {
            self.unwant(changes);
        }
        Ok(Reply::Granted(ranges))
    }

    /// Frees addresses. Ignores those that the host doesn't have, or that were granted after its
    /// decision.
    pub fn take_back(
        &self,
        ranges: &[OffsetRange],
        macs: &[MacAddr],
        changes: &mut Vec<Change>,
    ) -> Result<(), Refusal> {
        if ranges.len() > MAX_PIECES || macs.len() > MAX_PIECES {
            return Err(Refusal::TooLong);
        }
        // Merge the ranges, because the request may contain an offset more than once.
        let ranges: OffsetSet = ranges.iter().copied().collect();
        for (offset, since) in self.state.floating(self.host, self.vni) {
            if ranges.contains(offset) && since <= self.version {
                let mut hosts = self.floating_hosts(offset);
                hosts.remove(&self.host);
                changes.push(self.set_floating(offset, hosts));
            }
        }
        let Some(share) = self.pool.share(self.host) else {
            return Ok(());
        };
        let own = ranges.iter().flat_map(|range| share.offsets.within(range));
        for own in own {
            for grant in self.pool.grants_in(own) {
                if let Some(range) = grant
                    .range
                    .intersection(own)
                    .filter(|_| grant.since <= self.version)
                {
                    changes.push(Change::Returned {
                        vni: self.vni,
                        range,
                    });
                }
            }
        }
        for mac in macs {
            let claim = self.pool.claims.get(mac);
            if claim.is_some_and(|claim| claim.host == self.host && claim.since <= self.version) {
                changes.push(Change::MacReleased {
                    vni: self.vni,
                    mac: *mac,
                });
            }
        }
        Ok(())
    }

    pub fn unwant(&self, changes: &mut Vec<Change>) {
        if self.pool.wanted.contains_key(&self.host) {
            changes.push(Change::WantedGone {
                vni: self.vni,
                host: self.host,
            });
        }
    }

    fn addresses(
        &self,
        count: u32,
        changes: &mut Vec<Change>,
    ) -> Result<Vec<OffsetRange>, Refusal> {
        // While others are waiting, each request gets only one address.
        let count = if self.others_wait() { 1 } else { count.max(1) };
        let ranges = self.pool.lowest(self.room()?.min(count.into()));
        if ranges.is_empty() {
            self.want(LeaseRequest::Addresses(count), changes);
            return Err(exhausted(self.state, self.pool));
        }
        Ok(ranges)
    }

    fn spares(&self, count: u32) -> Vec<OffsetRange> {
        let room = self.room().unwrap_or(0);
        let count = u32::try_from(room).map_or(count, |room| count.min(room));
        if self.others_wait() {
            return Vec::new();
        }
        self.pool.spare_block(count).into_iter().collect()
    }

    fn address(&self, ip: IpAddr, changes: &mut Vec<Change>) -> Result<OffsetRange, Refusal> {
        let offset = offset_of(self.state, self.pool, ip)?;
        refuse_floating(self.state, self.pool, offset, ip)?;
        if self.is_own_or_free(ip, offset, changes)?.is_none() {
            self.room()?;
        }
        Ok(OffsetRange::one(offset))
    }

    fn router(&self, offset: u32) -> Result<OffsetRange, Refusal> {
        let network = &self.pool.network;
        if !network.is_swarm_router(offset) {
            return Err(Refusal::NotSwarm(network.name.clone(), Only));
        }
        match self.pool.grant_at(offset).map(|grant| grant.host) {
            Some(owner) if owner != self.host => {
                let mac = network.mac_at(offset);
                return Err(taken(self.state, self.pool, "MAC address", mac, owner));
            }
            Some(_) => {}
            None => drop(self.room()?),
        }
        Ok(OffsetRange::one(offset))
    }

    /// Returns the host's grant for an offset, or `None` if the offset is free. Refuses if another
    /// host has it, and records that this host is waiting for it.
    fn is_own_or_free(
        &self,
        ip: IpAddr,
        offset: u32,
        changes: &mut Vec<Change>,
    ) -> Result<Option<&Grant>, Refusal> {
        match self.pool.grant_at(offset) {
            Some(grant) if grant.host != self.host => {
                self.want(LeaseRequest::Ip(ip), changes);
                Err(taken(self.state, self.pool, "address", ip, grant.host))
            }
            grant => Ok(grant),
        }
    }

    /// Adds this host to those that share a floating address.
    fn floating(&self, ip: IpAddr, changes: &mut Vec<Change>) -> Result<(), Refusal> {
        let offset = offset_of(self.state, self.pool, ip)?;
        self.is_own_or_free(ip, offset, changes)?;
        let mut hosts = self.floating_hosts(offset);
        let held = self.state.floating(self.host, self.vni).count();
        if hosts.insert(self.host, self.version).is_none() && held >= MAX_FLOATING {
            return Err(Refusal::TooManyFloating(Only));
        }
        changes.push(self.set_floating(offset, hosts));
        Ok(())
    }

    fn floating_hosts(&self, offset: u32) -> BTreeMap<HostId, Version> {
        let hosts = self.pool.floating().get(&offset);
        hosts.cloned().unwrap_or_default()
    }

    fn set_floating(&self, offset: u32, hosts: BTreeMap<HostId, Version>) -> Change {
        Change::Floating {
            vni: self.vni,
            offset,
            hosts,
            since: Only,
        }
    }

    fn mac(&self, mac: MacAddr, changes: &mut Vec<Change>) -> Result<(), Refusal> {
        let network = &self.pool.network;
        let derived = network.offset_of_mac(mac).is_some() || mac == network.gateway_mac();
        if !mac.is_unicast() || derived {
            return Err(Refusal::Mac(mac));
        }
        match self.pool.claims.get(&mac).map(|claim| claim.host) {
            Some(owner) if owner != self.host => {
                return Err(taken(self.state, self.pool, "MAC address", mac, owner));
            }
            Some(_) => {}
            None => {
                let held: usize = self.shares().map(|share| share.macs.len()).sum();
                if held >= MAX_CLAIMS {
                    return Err(Refusal::TooManyMacs(held));
                }
            }
        }
        changes.push(Change::MacClaimed {
            vni: self.vni,
            mac,
            host: self.host,
            since: self.version,
        });
        Ok(())
    }

    /// How many more addresses this host may have. Refuses if there are none.
    fn room(&self) -> Result<u64, Refusal> {
        let here = self.pool.share(self.host);
        let here = here.map_or(0, |share| share.offsets.count());
        let all: u64 = self.shares().map(|share| share.offsets.count()).sum();
        let room =
            (MAX_NETWORK_OFFSETS.saturating_sub(here)).min(MAX_HOST_OFFSETS.saturating_sub(all));
        if room == 0 {
            let held = if here >= MAX_NETWORK_OFFSETS {
                here
            } else {
                all
            };
            return Err(Refusal::TooManyAddresses { held });
        }
        Ok(room)
    }

    fn shares(&self) -> impl Iterator<Item = &Share> {
        let pools = self.state.pools.values();
        pools.filter_map(|pool| pool.share(self.host))
    }

    /// Whether another host is waiting for an address, no matter which one.
    fn others_wait(&self) -> bool {
        let mut wanted = self.pool.wanted.iter();
        wanted.any(|(host, want)| *host != self.host && matches!(want, LeaseRequest::Addresses(_)))
    }

    fn want(&self, want: LeaseRequest, changes: &mut Vec<Change>) {
        if self.pool.wanted.get(&self.host) != Some(&want) {
            changes.push(Change::WantedSet {
                vni: self.vni,
                wanted: WaitingHost {
                    host: self.host,
                    want,
                },
            });
        }
    }
}

/// Refuses an address for exclusive use if it is a floating address.
pub(super) fn refuse_floating(
    state: &ClusterState,
    pool: &Pool,
    offset: u32,
    ip: IpAddr,
) -> Result<(), Refusal> {
    let Some(hosts) = pool.floating().get(&offset) else {
        return Ok(());
    };
    let names = hosts.keys().map(|host| state.host_label(*host));
    Err(Refusal::Floating {
        ip,
        hosts: names.collect::<Vec<_>>().join(", "),
        since: Only,
    })
}

/// The refusal for an address that another host has.
pub(super) fn taken(
    state: &ClusterState,
    pool: &Pool,
    what: &str,
    value: impl std::fmt::Display,
    owner: HostId,
) -> Refusal {
    let name = state.host(owner).map(|host| host.name.clone());
    Refusal::Taken {
        what: what.to_owned(),
        value: value.to_string(),
        network: pool.network.name.clone(),
        host: owner,
        name: name.unwrap_or_default(),
    }
}

/// The refusal for a network without free addresses.
pub(super) fn exhausted(state: &ClusterState, pool: &Pool) -> Refusal {
    Refusal::Exhausted {
        network: pool.network.name.clone(),
        size: pool.size(),
        holders: holders(state, pool),
    }
}

/// Describes who has the addresses of a network: the five hosts with the most of them, and the
/// numbers of other hosts, VIPs and floating addresses.
pub(super) fn holders(state: &ClusterState, pool: &Pool) -> String {
    let mut holders: Vec<(HostId, u64)> = pool.holders().collect();
    holders.sort_by_key(|(host, count)| (std::cmp::Reverse(*count), *host));
    let mut parts: Vec<String> = holders
        .iter()
        .take(5)
        .map(|(host, count)| format!("{count} by {}", state.host_label(*host)))
        .collect();
    if let more @ 1.. = holders.len().saturating_sub(5) {
        parts.push(format!("others by {more} more hosts"));
    }
    if let vips @ 1.. = pool.vips().len() {
        parts.push(format!("{vips} by services"));
    }
    if let floating @ 1.. = pool.floating().len() {
        parts.push(format!("{floating} floating"));
    }
    parts.join(", ")
}

/// The names of up to five hosts that have addresses in a network.
pub(super) fn holding_hosts(state: &ClusterState, pool: &Pool) -> String {
    let names = pool.users().map(|host| state.host_label(host));
    let mut names: Vec<String> = names.collect();
    names.sort();
    crate::text::first_few(names, ", ")
}
