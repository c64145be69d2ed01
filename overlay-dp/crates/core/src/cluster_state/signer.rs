//! Signs cluster states with a key that only managers have.
//!
//! The contents are hashed as a multiset: the sum of each record's HMAC (MSet-Add-Hash; Clarke et
//! al., 2003). So a change costs only the records that it touches, and the sum needn't be stored.
//! The sum must stay secret; hosts only see an HMAC of it.

use std::collections::BTreeSet;
use std::fmt;

use hmac::{Hmac, KeyInit as _, Mac};
use serde::Serialize;
use sha2::Sha256;

use super::pool::Pool;
use super::{
    Change, Claim, ClusterState, Grant, LeaseRequest, OffsetRange, Secrets, Signature, StateId,
    Version, WaitingPolicies,
};
use crate::format::canonical;
use crate::model::{Host, HostId, Ingress, MacAddr, NatTraversal, Network, Service, Vni};
use crate::policy::Policy;

/// What is hashed. Stored signatures depend on this encoding, so variants may only be appended.
#[derive(Serialize)]
enum Record<'a> {
    Digest(u128),
    Tag(Version, [u8; 16]),
    Host(&'a Host),
    Network(&'a Network, OffsetRange),
    Everywhere(Vni),
    Denying(Vni),
    Grant(Vni, &'a Grant),
    Claim(Vni, MacAddr, &'a Claim),
    Wanted(Vni, HostId, &'a LeaseRequest),
    Floating(Vni, u32, HostId, Version),
    Service(&'a Service),
    Policy(&'a Policy),
    NatTraversal(&'a NatTraversal),
    TrustedCa(usize, &'a [u8]),
    EncryptAll,
    Ingress(Vni, Ingress),
    Auditing(Vni),
    Waiting(&'a str, &'a WaitingPolicies),
}

/// The signing key, and the hash of the current state's contents.
#[derive(Clone)]
pub(super) struct Signer {
    key: Hmac<Sha256>,
    sum: u128,
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Signer(..)")
    }
}

impl Signer {
    /// Hashes all of `state`.
    pub fn new(secrets: &Secrets, state: &ClusterState) -> Signer {
        let key = Hmac::new_from_slice(&secrets.ca_key).expect("HMAC takes keys of any length");
        let mut signer = Signer { key, sum: 0 };
        signer.sum = signer.sum_of(all_records(state));
        signer
    }

    /// Applies a change to the state that was hashed, and updates the hash.
    pub fn apply(&mut self, state: &mut ClusterState, change: &Change) {
        let before = self.sum_of(touched_records(state, change));
        state.change(change);
        let after = self.sum_of(touched_records(state, change));
        self.sum = self.sum.wrapping_sub(before).wrapping_add(after);
    }

    /// Signs the current contents as `version`.
    pub fn sign(&self, version: Version) -> StateId {
        self.sign_sum(version, self.sum)
    }

    /// Whether managers of this cluster have signed `id`.
    pub fn is_authentic(&self, id: StateId) -> bool {
        id.signature.is_some_and(|Signature { digest, tag }| {
            let mac = self.mac(&Record::Tag(id.version, digest));
            mac.verify_truncated_left(&tag).is_ok()
        })
    }

    /// Whether `state` is the one that managers of this cluster have signed as `id`.
    pub fn verifies(&self, state: &ClusterState, id: StateId) -> bool {
        self.is_authentic(id)
            && is_consistent(state)
            && self.sign_sum(state.version, self.sum_of(all_records(state))) == id
    }

    fn sign_sum(&self, version: Version, sum: u128) -> StateId {
        let digest = self.hash(&Record::Digest(sum));
        let tag = self.hash(&Record::Tag(version, digest));
        let signature = Some(Signature { digest, tag });
        StateId { version, signature }
    }

    fn sum_of(&self, records: Vec<Record<'_>>) -> u128 {
        let hashes = records.iter().map(|it| u128::from_le_bytes(self.hash(it)));
        hashes.fold(0, u128::wrapping_add)
    }

    fn hash(&self, record: &Record<'_>) -> [u8; 16] {
        let hash: [u8; 32] = self.mac(record).finalize().into_bytes().into();
        std::array::from_fn(|at| hash[at])
    }

    fn mac(&self, record: &Record<'_>) -> Hmac<Sha256> {
        self.key.clone().chain_update(canonical(record))
    }
}

/// Whether the parts of a state that aren't hashed, the maps' keys and the pools' VIPs, match its
/// records.
fn is_consistent(state: &ClusterState) -> bool {
    let vips = state.services().filter_map(|it| Some((it.vni, it.vip?)));
    let pools = state.pools.iter();
    let reserved = pools.flat_map(|(vni, pool)| pool.vips().iter().map(|vip| (*vni, *vip)));
    state.hosts.iter().all(|(id, host)| *id == host.id)
        && state.pools.iter().all(|(vni, it)| *vni == it.network.vni)
        && state.services.iter().all(|(name, it)| *name == it.name)
        && state.policies.iter().all(|(name, it)| *name == it.name)
        && reserved.eq(vips.collect::<BTreeSet<_>>())
}

fn all_records(state: &ClusterState) -> Vec<Record<'_>> {
    let mut all: Vec<Record<'_>> = state.hosts().map(Record::Host).collect();
    all.extend(state.pools.values().flat_map(of_pool));
    all.extend(state.everywhere.iter().copied().map(Record::Everywhere));
    all.extend(state.denying.iter().copied().map(Record::Denying));
    all.extend(state.auditing.iter().copied().map(Record::Auditing));
    all.extend(state.services().map(Record::Service));
    all.extend(state.policies().map(Record::Policy));
    all.extend(state.waiting().map(waiting));
    all.extend(state.nat_traversal().map(Record::NatTraversal));
    all.extend(trusted_cas(state));
    all.extend(state.encrypts_all.then_some(Record::EncryptAll));
    all.extend(
        state
            .ingress
            .iter()
            .map(|(vni, it)| Record::Ingress(*vni, *it)),
    );
    all
}

fn waiting<'a>((name, waiting): (&'a String, &'a WaitingPolicies)) -> Record<'a> {
    Record::Waiting(name, waiting)
}

fn trusted_cas(state: &ClusterState) -> impl Iterator<Item = Record<'_>> {
    let all = state.trusted_cas.iter().enumerate();
    all.map(|(at, cert)| Record::TrustedCa(at, cert))
}

/// The records that `change` may add, alter or remove. Any others among them are the same before
/// and after the change.
fn touched_records<'a>(state: &'a ClusterState, change: &Change) -> Vec<Record<'a>> {
    let mut all = Vec::new();
    let pool = |vni: &Vni| state.pools.get(vni).into_iter();
    let near = |vni, range| pool(vni).flat_map(move |pool| around(pool, range));
    let everywhere = |vni: &Vni| state.everywhere.get(vni).copied().map(Record::Everywhere);
    let auditing = |vni: &Vni| state.auditing.get(vni).copied().map(Record::Auditing);
    let denying = |vni: &Vni| state.denying.get(vni).copied().map(Record::Denying);
    let ingress = |vni: &Vni| state.ingress.get(vni).map(|it| Record::Ingress(*vni, *it));
    match change {
        Change::HostSet(host) => all.extend(state.host(host.id).map(Record::Host)),
        Change::HostGone(id) => {
            all.extend(state.host(*id).map(Record::Host));
            all.extend(state.pools.values().flat_map(|pool| of_host(pool, *id)));
        }
        Change::NetworkSet { network, .. } => all.extend(pool(&network.vni).flat_map(of_pool)),
        Change::NetworkSwitched { vni, .. } => {
            all.extend(pool(vni).map(|pool| Record::Network(&pool.network, pool.chosen)));
        }
        Change::NetworkGone(vni) => {
            all.extend(pool(vni).flat_map(of_pool));
            all.extend(
                everywhere(vni)
                    .into_iter()
                    .chain(denying(vni))
                    .chain(auditing(vni))
                    .chain(ingress(vni)),
            );
            let policies = state.policies().filter(|policy| policy.vni == *vni);
            all.extend(policies.map(Record::Policy));
        }
        Change::NetworkIngress(vni, ..) => all.extend(ingress(vni)),
        Change::NetworkEverywhere(vni) => all.extend(everywhere(vni)),
        Change::Granted { vni, range, .. } | Change::Returned { vni, range } => {
            all.extend(near(vni, *range));
        }
        Change::Floating { vni, offset, .. } => all.extend(near(vni, OffsetRange::one(*offset))),
        Change::MacClaimed { vni, mac, .. } | Change::MacReleased { vni, mac } => {
            all.extend(pool(vni).filter_map(|pool| claim(pool, *mac)));
        }
        Change::WantedSet { vni, wanted: it } => {
            all.extend(pool(vni).filter_map(|pool| wanted(pool, it.host)));
        }
        Change::WantedGone { vni, host } => {
            all.extend(pool(vni).filter_map(|pool| wanted(pool, *host)));
        }
        Change::ServiceSet(service) => {
            all.extend(state.service(&service.name).map(Record::Service));
            let vip = service.vip.into_iter().map(OffsetRange::one);
            all.extend(vip.flat_map(|vip| near(&service.vni, vip)));
        }
        Change::ServiceGone(name) => all.extend(state.service(name).map(Record::Service)),
        Change::PolicySet(Policy { name, .. }) | Change::PolicyGone(name) => {
            all.extend(state.policy(name).map(Record::Policy));
        }
        Change::Waiting(name, ..) => all.extend(state.waiting.get_key_value(name).map(waiting)),
        Change::PolicyAudit(vni, ..) => all.extend(auditing(vni)),
        Change::PolicyDefault { vni, .. } => all.extend(denying(vni)),
        Change::EncryptAll(..) => all.extend(state.encrypts_all.then_some(Record::EncryptAll)),
        Change::TrustedCas(..) => all.extend(trusted_cas(state)),
        Change::NatTraversal(..) => all.extend(state.nat_traversal().map(Record::NatTraversal)),
    }
    all
}

fn of_pool(pool: &Pool) -> Vec<Record<'_>> {
    let mut all = vec![Record::Network(&pool.network, pool.chosen)];
    all.extend(around(pool, OffsetRange::ALL));
    all.extend(pool.claims.keys().filter_map(|mac| claim(pool, *mac)));
    all.extend(pool.wanted.keys().filter_map(|host| wanted(pool, *host)));
    all
}

fn of_host(pool: &Pool, host: HostId) -> Vec<Record<'_>> {
    let vni = pool.network.vni;
    let grants = pool.grants_of(host).map(|grant| Record::Grant(vni, grant));
    let macs = pool.share(host).into_iter().flat_map(|share| &share.macs);
    let floating = pool.floating().iter().filter_map(|(offset, hosts)| {
        Some(Record::Floating(vni, *offset, host, *hosts.get(&host)?))
    });
    let claims = macs.filter_map(|mac| claim(pool, *mac));
    let all = grants.chain(claims).chain(floating);
    all.chain(wanted(pool, host)).collect()
}

/// The grants and floating addresses in and next to a range: a change may merge or split adjacent
/// grants.
fn around(pool: &Pool, range: OffsetRange) -> impl Iterator<Item = Record<'_>> {
    let vni = pool.network.vni;
    let first = range.first.saturating_sub(1);
    let last = range.last.saturating_add(1).max(first);
    let grants = pool.grants_in(OffsetRange { first, last });
    let floating = pool.floating().range(first..=last);
    let floating = floating.flat_map(move |(offset, hosts)| {
        let hosts = hosts.iter();
        hosts.map(move |(host, since)| Record::Floating(vni, *offset, *host, *since))
    });
    grants.map(move |it| Record::Grant(vni, it)).chain(floating)
}

fn claim(pool: &Pool, mac: MacAddr) -> Option<Record<'_>> {
    Some(Record::Claim(pool.network.vni, mac, pool.claims.get(&mac)?))
}

fn wanted(pool: &Pool, host: HostId) -> Option<Record<'_>> {
    let want = pool.wanted.get(&host)?;
    Some(Record::Wanted(pool.network.vni, host, want))
}
