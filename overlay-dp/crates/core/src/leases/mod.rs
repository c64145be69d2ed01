//! This host's part of address management: which of the addresses leased to it are in use.
//!
//! To attach an endpoint, call [`Leases::take`]. If it returns [`LeaseError::Ask`], ask a manager, and
//! call `take` again when the local cluster state shows the grant. If no manager can be reached, or
//! there are no addresses left, call [`Leases::take_spare`]. If that fails too, wait for other
//! hosts to return addresses and call `take` again, or call [`Leases::gave_up`]. A lost reply is
//! harmless, because the cluster state shows what was granted.
//!
//! In the background, call [`Leases::returns`] and [`Leases::wants`] after each change of the
//! cluster state while a manager can be reached. Have only one request under way at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cluster_state::{
    ClusterState, Command, Grant, LeaseRequest, OffsetRange, OffsetSet, Refusal, Version,
};
use crate::format::Only;
use crate::model::{HostId, MacAddr, Network, Vni};

mod background;

/// The most addresses to ask for at once.
const MAX_GROWTH: u64 = 64;

/// Why an address can't be taken now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// Ask a manager, and try again with the cluster state that shows the grant.
    #[error("a manager has to lease it")]
    Ask(LeaseRequest),
    /// The address can't be granted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// An endpoint of this host has the address.
    #[error("{0} is in use on this host: choose another")]
    InUse(String),
}

/// What to return in one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The network.
    pub vni: Vni,
    /// Ranges of offsets.
    pub ranges: Vec<OffsetRange>,
    /// Claimed MAC addresses.
    pub macs: Vec<MacAddr>,
    /// Version of the cluster state that this is based on.
    pub seen: Version,
}

/// Leases in one network that this host doesn't need: what it would return now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Surplus {
    /// The network.
    pub vni: Vni,
    /// Number of offsets.
    pub offsets: usize,
    /// Number of claimed MAC addresses.
    pub macs: usize,
}

impl Release {
    /// The command that returns them.
    pub fn command(self, host: HostId) -> Command {
        Command::Return {
            host,
            vni: self.vni,
            ranges: self.ranges,
            macs: self.macs,
            seen: self.seen,
        }
    }
}

/// The addresses in use on this host, and those that it is returning.
///
/// A return may take effect at any time after it was sent, so the addresses in it are not used any
/// more until the cluster state shows that they are gone or have been granted again. This must
/// survive a restart: save this value before sending what [`Leases::returns`] returns, and save the
/// cluster state before this value. If the cluster state is older after a restart, nothing can be
/// taken until a manager has been asked. Only the returns are serialised; after a restart, report
/// existing endpoints with [`Leases::keep`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leases {
    networks: BTreeMap<Vni, NetworkLeases>,
    /// Version of the cluster state that [`Leases::returns`] last looked at. What that state showed
    /// as gone is forgotten here, so an older one, as there may be after a restart, would let it be
    /// used again.
    #[serde(default)]
    looked: Version,
    /// Whether this host is a node of Docker Swarm. It then keeps its router's offset in each of Swarm's
    /// networks, so that other hosts follow its endpoints there even if no manager can grant anything.
    #[serde(skip)]
    pub is_swarm_node: bool,
}

/// What is in use or being returned in one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NetworkLeases {
    #[serde(skip)]
    used: OffsetSet,
    #[serde(skip)]
    used_macs: BTreeSet<MacAddr>,
    /// Offsets that an attach is waiting for; `None` for any. They are not returned when they are granted.
    #[serde(skip)]
    asked: BTreeSet<Option<u32>>,
    #[serde(skip)]
    asked_macs: BTreeSet<MacAddr>,
    /// The offsets of floating addresses, each with the number of endpoints that may have it.
    #[serde(skip)]
    floating: BTreeMap<u32, usize>,
    /// The offset to try next, so that a freed one isn't reused at once.
    #[serde(skip)]
    next: u32,
    returning: BTreeMap<u32, Returning>,
    returning_macs: BTreeMap<MacAddr, Returning>,
}

/// A return that was, or is about to be, sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Returning {
    /// Covers what was granted up to this version.
    seen: Version,
    /// Whether it was sent more than once: then no single reply tells the outcome.
    again: bool,
}

impl Leases {
    /// Creates leases of which nothing is in use.
    pub fn new() -> Leases {
        Leases::default()
    }

    /// Takes an offset for an endpoint of this host, `me`: that of `ip`, or any that is granted,
    /// unused and not a spare.
    ///
    /// # Errors
    /// Returns [`LeaseError::Ask`] if a manager has to grant one first. The attach must then end in
    /// success or in [`Leases::gave_up`].
    pub fn take(
        &mut self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
        ip: Option<IpAddr>,
    ) -> Result<u32, LeaseError> {
        state.network(vni).ok_or(Refusal::NoVni(vni))?;
        let outdated = self.outdated(state);
        let held = self.networks.entry(vni).or_default();
        let Some(ip) = ip else {
            if !outdated && let Some(offset) = held.pick(state, me, vni, false) {
                held.asked.remove(&None);
                return Ok(offset);
            }
            held.asked.insert(None);
            return Err(LeaseError::Ask(LeaseRequest::Addresses(growth(
                state, me, vni,
            ))));
        };
        let offset = held.unused_offset(state, vni, ip)?;
        let grant = state.grant(vni, offset);
        if !outdated && grant.is_some_and(|grant| held.is_free(state, me, grant, offset)) {
            held.asked.remove(&Some(offset));
            held.used.insert(OffsetRange::one(offset));
            return Ok(offset);
        }
        held.asked.insert(Some(offset));
        Err(LeaseError::Ask(LeaseRequest::Ip(ip)))
    }

    /// Takes the offset of a floating address for one more endpoint that may have it.
    ///
    /// # Errors
    /// Same as [`Leases::take`].
    pub fn take_floating(
        &mut self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
        ip: IpAddr,
    ) -> Result<u32, LeaseError> {
        let outdated = self.outdated(state);
        let held = self.networks.entry(vni).or_default();
        let offset = held.unused_offset(state, vni, ip)?;
        if outdated || !held.has_floating(state, me, vni, offset) {
            held.asked.insert(Some(offset));
            return Err(LeaseError::Ask(LeaseRequest::Floating(ip, Only)));
        }
        held.asked.remove(&Some(offset));
        self.keep_floating(vni, offset);
        Ok(offset)
    }

    /// Takes any offset that is granted and unused, even a spare. For when no manager can be
    /// reached, or there are no addresses left.
    pub fn take_spare(&mut self, state: &ClusterState, me: HostId, vni: Vni) -> Option<u32> {
        if self.outdated(state) || state.network(vni).is_some_and(Network::has_external_ipam) {
            return None;
        }
        let held = self.networks.entry(vni).or_default();
        let found = held.pick(state, me, vni, false);
        let offset = found.or_else(|| held.pick(state, me, vni, true))?;
        held.asked.remove(&None);
        Some(offset)
    }

    /// Same as [`Leases::take`], but prefers an offset from the end of the range, because those at
    /// its beginning are for containers. In a network of Swarm, it is one of [`Network::SWARM_ROUTERS`].
    ///
    /// # Errors
    /// Same as [`Leases::take`].
    pub fn take_last(
        &mut self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
    ) -> Result<u32, LeaseError> {
        if state.network(vni).is_some_and(Network::has_external_ipam) {
            return self.take_swarm_router(state, me, vni);
        }
        let outdated = self.outdated(state);
        let held = self.networks.entry(vni).or_default();
        let next = held.next;
        if !outdated && let Some(offset) = held.pick(state, me, vni, true) {
            held.next = next;
            held.asked.remove(&None);
            return Ok(offset);
        }
        if outdated || state.spares_left(vni, 1) == 0 || background::others_wait(state, me, vni) {
            return self.take(state, me, vni, None);
        }
        held.asked.insert(None);
        Err(LeaseError::Ask(LeaseRequest::Spare(
            background::KEPT as u32,
        )))
    }

    /// Takes an address that Swarm has assigned, whoever has its lease. Returns `None` if other hosts
    /// wouldn't follow this one in that network.
    pub fn take_unleased(
        &mut self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
        ip: IpAddr,
    ) -> Option<u32> {
        let network = state.network(vni)?;
        let held = self.networks.entry(vni).or_default();
        let offset = held.unused_offset(state, vni, ip).ok()?;
        state
            .grants(me, vni)
            .find(|grant| network.is_swarm_router(grant.range.first))?;
        held.used.insert(OffsetRange::one(offset));
        Some(offset)
    }

    fn take_swarm_router(
        &mut self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
    ) -> Result<u32, LeaseError> {
        let offset = swarm_router_offset(state, me, vni);
        let outdated = self.outdated(state);
        let held = self.networks.entry(vni).or_default();
        let grant = state.grant(vni, offset);
        if !outdated && grant.is_some_and(|grant| held.is_free(state, me, grant, offset)) {
            held.asked.remove(&None);
            held.used.insert(OffsetRange::one(offset));
            return Ok(offset);
        }
        held.asked.insert(None);
        Err(LeaseError::Ask(LeaseRequest::Router(offset, Only)))
    }

    /// Takes a MAC address for an endpoint that doesn't use the one of its offset.
    ///
    /// # Errors
    /// Same as [`Leases::take`], but with [`Leases::gave_up_mac`].
    pub fn take_mac(
        &mut self,
        state: &ClusterState,
        me: HostId,
        vni: Vni,
        mac: MacAddr,
    ) -> Result<(), LeaseError> {
        let outdated = self.outdated(state);
        let held = self.networks.entry(vni).or_default();
        if held.used_macs.contains(&mac) {
            return Err(LeaseError::InUse(mac.to_string()));
        }
        let claim = state.claim(vni, mac).filter(|claim| claim.host == me);
        let current = claim.is_some_and(|claim| {
            claim.since.epoch == state.version().epoch
                && !is_going(held.returning_macs.get(&mac), claim.since)
        });
        if outdated || !current {
            held.asked_macs.insert(mac);
            return Err(LeaseError::Ask(LeaseRequest::Mac(mac)));
        }
        held.asked_macs.remove(&mac);
        held.used_macs.insert(mac);
        Ok(())
    }

    /// Ends an attach that got [`LeaseError::Ask`] without an address, so that a late grant is returned.
    /// If the managers know that this host is waiting, send them a [`Command::Unwant`].
    pub fn gave_up(&mut self, state: &ClusterState, vni: Vni, ip: Option<IpAddr>) {
        let network = state.network(vni);
        let offset = ip.map(|ip| network.and_then(|network| network.offset_of(ip)));
        if let Some(held) = self.networks.get_mut(&vni) {
            match offset {
                // The network is gone, and with it everything that was asked for there.
                Some(None) => held.asked.clear(),
                Some(offset) => drop(held.asked.remove(&offset)),
                None => drop(held.asked.remove(&None)),
            }
        }
    }

    /// Ends an attach that got [`LeaseError::Ask`] without its MAC address.
    pub fn gave_up_mac(&mut self, vni: Vni, mac: MacAddr) {
        if let Some(held) = self.networks.get_mut(&vni) {
            held.asked_macs.remove(&mac);
        }
    }

    /// Marks the offset of an endpoint that has survived a restart as used, even if it is not granted.
    pub fn keep(&mut self, vni: Vni, offset: u32) {
        let held = self.networks.entry(vni).or_default();
        held.used.insert(OffsetRange::one(offset));
    }

    /// Marks the MAC address of such an endpoint as used, if it isn't the one of its offset.
    pub fn keep_mac(&mut self, vni: Vni, mac: MacAddr) {
        self.networks.entry(vni).or_default().used_macs.insert(mac);
    }

    /// Notes that one more endpoint, which has survived a restart, may have a floating address.
    pub fn keep_floating(&mut self, vni: Vni, offset: u32) {
        let held = self.networks.entry(vni).or_default();
        *held.floating.entry(offset).or_default() += 1;
    }

    /// Notes that an endpoint which may have a floating address is gone.
    pub fn free_floating(&mut self, vni: Vni, offset: u32) {
        if let Some(held) = self.networks.get_mut(&vni)
            && let Some(count) = held.floating.get_mut(&offset)
        {
            *count -= 1;
            held.floating.retain(|_, count| *count > 0);
        }
    }

    /// Frees the offset of an endpoint that is gone.
    pub fn free(&mut self, vni: Vni, offset: u32) {
        if let Some(held) = self.networks.get_mut(&vni) {
            held.used.remove(OffsetRange::one(offset));
        }
    }

    /// Frees a MAC address from [`Leases::take_mac`] whose endpoint is gone.
    pub fn free_mac(&mut self, vni: Vni, mac: MacAddr) {
        if let Some(held) = self.networks.get_mut(&vni) {
            held.used_macs.remove(&mac);
        }
    }

    /// Whether this state is so old that it may show leases which are known to be gone.
    fn outdated(&self, state: &ClusterState) -> bool {
        state.version() < self.looked
    }
}

impl NetworkLeases {
    /// The offset of an address that an endpoint could have, and none here has.
    fn unused_offset(&self, state: &ClusterState, vni: Vni, ip: IpAddr) -> Result<u32, LeaseError> {
        let network = state.network(vni).ok_or(Refusal::NoVni(vni))?;
        if network.gateways().any(|gateway| gateway == ip) {
            return Err(Refusal::GatewayWanted(ip).into());
        }
        let offset = network.offset_of(ip);
        let offset = offset.filter(|offset| state.is_usable(vni, *offset));
        let offset = offset.ok_or_else(|| Refusal::address(ip, network))?;
        match self.used.contains(offset) {
            true => Err(LeaseError::InUse(ip.to_string())),
            false => Ok(offset),
        }
    }

    /// Whether the cluster state lets this host's endpoints have a floating address, and no return under way ends that.
    fn has_floating(&self, state: &ClusterState, me: HostId, vni: Vni, offset: u32) -> bool {
        state.floating(me, vni).any(|(its, since)| {
            its == offset
                && since.epoch == state.version().epoch
                && !is_going(self.returning.get(&offset), since)
        })
    }

    /// Takes the next unused offset that no attach has asked for by its address.
    fn pick(&mut self, state: &ClusterState, me: HostId, vni: Vni, spare: bool) -> Option<u32> {
        let of_kind = |(grant, _): &(&Grant, u32)| grant.spare == spare;
        let mut unused = self
            .unused(state, me, vni)
            .filter(of_kind)
            .map(|(_, offset)| offset)
            .filter(|offset| !self.asked.contains(&Some(*offset)))
            .peekable();
        let lowest = *unused.peek()?;
        let offset = unused.find(|offset| *offset >= self.next).unwrap_or(lowest);
        drop(unused);
        self.next = offset.saturating_add(1);
        self.used.insert(OffsetRange::one(offset));
        Some(offset)
    }

    /// The offsets that can be taken, ascending, each with its grant.
    fn unused<'a>(
        &'a self,
        state: &'a ClusterState,
        me: HostId,
        vni: Vni,
    ) -> impl Iterator<Item = (&'a Grant, u32)> {
        let offsets = self.not_in_use(state, me, vni);
        offsets.filter(move |(grant, offset)| self.is_free(state, me, grant, *offset))
    }

    /// The offsets that are granted but have no endpoint.
    fn not_in_use<'a>(
        &'a self,
        state: &'a ClusterState,
        me: HostId,
        vni: Vni,
    ) -> impl Iterator<Item = (&'a Grant, u32)> {
        state.grants(me, vni).flat_map(move |grant| {
            let gaps = self.used.gaps(grant.range);
            gaps.flat_map(move |gap| (gap.first..=gap.last).map(move |offset| (grant, offset)))
        })
    }

    /// Whether an offset without an endpoint can be taken. After a backup was restored, earlier
    /// grants may belong to another host, which nobody can tell, so they have to be granted again.
    fn is_free(&self, state: &ClusterState, me: HostId, grant: &Grant, offset: u32) -> bool {
        grant.host == me
            && grant.since.epoch == state.version().epoch
            && !is_going(self.returning.get(&offset), grant.since)
    }
}

/// The offset for this host's router in a network of Swarm.
fn swarm_router_offset(state: &ClusterState, me: HostId, vni: Vni) -> u32 {
    // Ids are random, so hosts that ask at the same time rarely ask for the same offset.
    let OffsetRange { first, last } = Network::SWARM_ROUTERS;
    let start = first + (me.0 % Network::SWARM_ROUTERS.count()) as u32;
    let is_available = |offset: &u32| state.owner(vni, *offset).is_none_or(|owner| owner == me);
    (start..=last)
        .chain(first..start)
        .find(is_available)
        .unwrap_or(start)
}

/// Whether a return under way may still take what was granted at `since`.
fn is_going(returning: Option<&Returning>, since: Version) -> bool {
    returning.is_some_and(|returning| since <= returning.seen)
}

/// How many addresses to ask for: one at first, then as many as the host has, so that a few
/// requests are enough.
fn growth(state: &ClusterState, me: HostId, vni: Vni) -> u32 {
    let ordinary = state.grants(me, vni).filter(|grant| !grant.spare);
    let held: u64 = ordinary.map(|grant| grant.range.count()).sum();
    u32::try_from(held.clamp(1, MAX_GROWTH)).unwrap_or(1)
}
