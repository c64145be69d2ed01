//! The changes that a command makes, with which hosts update their copies of the cluster state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::pool::{Claim, Grant, Pool};
use super::{ClusterState, OffsetRange, Version, WaitingHost, WaitingPolicies};
use crate::format::Only;
use crate::model::{
    Encryption, Host, HostId, Ingress, MacAddr, NatTraversal, Network, Service, Vni,
};
use crate::policy::Policy;

/// One difference between two versions of the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A host was added or changed.
    HostSet(Host),
    /// A host was removed, with its leases and requests.
    HostGone(HostId),
    /// A network was created.
    NetworkSet {
        /// The network.
        network: Network,
        /// The offsets from which addresses are assigned automatically.
        pool: OffsetRange,
    },
    /// A network was removed, with its leases and policies.
    NetworkGone(Vni),
    /// Every host's Docker gets this network.
    NetworkEverywhere(Vni),
    /// Offsets were granted to a host. This may include offsets that it already had as spares.
    Granted {
        /// The network.
        vni: Vni,
        /// The offsets.
        range: OffsetRange,
        /// The host that has them now.
        host: HostId,
        /// Whether they are spares, for times when no manager can be reached.
        spare: bool,
        /// The version that granted them.
        since: Version,
    },
    /// Offsets are free again.
    Returned {
        /// The network.
        vni: Vni,
        /// The offsets.
        range: OffsetRange,
    },
    /// A host has claimed a MAC address.
    MacClaimed {
        /// The network.
        vni: Vni,
        /// The address.
        mac: MacAddr,
        /// The host that has it now.
        host: HostId,
        /// The version that granted it.
        since: Version,
    },
    /// A MAC address is free again.
    MacReleased {
        /// The network.
        vni: Vni,
        /// The address.
        mac: MacAddr,
    },
    /// A host is waiting for an address.
    WantedSet {
        /// The network.
        vni: Vni,
        /// The host and its request.
        wanted: WaitingHost,
    },
    /// A host is no longer waiting.
    WantedGone {
        /// The network.
        vni: Vni,
        /// The host.
        host: HostId,
    },
    /// A service was created or updated.
    ServiceSet(Service),
    /// The service with this name was removed.
    ServiceGone(String),
    /// A policy was added.
    PolicySet(Policy),
    /// The policy with this name was removed.
    PolicyGone(String),
    /// The default of a network for traffic that no policy matches was changed.
    PolicyDefault {
        /// The network.
        vni: Vni,
        /// Whether such traffic is denied.
        deny: bool,
    },
    /// The hosts that share a floating address have changed.
    Floating {
        /// The network.
        vni: Vni,
        /// The offset.
        offset: u32,
        /// The hosts whose containers may have the address, and the version that granted it to
        /// each. Empty if the address is free again.
        hosts: BTreeMap<HostId, Version>,
        /// Keeps this change out of older formats, because older versions would grant the offset to
        /// a single host.
        since: Only<7>,
    },
    /// A network has taken a step towards encryption.
    NetworkSwitched {
        /// The network.
        vni: Vni,
        /// The step that it has reached.
        to: Encryption,
        /// Keeps this change out of older formats.
        since: Only<8>,
    },
    /// NAT traversal was turned on, changed, or turned off.
    NatTraversal(Option<NatTraversal>, Only<8>),
    /// See [`ClusterState::trusted_cas`].
    TrustedCas(Vec<Vec<u8>>, Only<8>),
    /// See [`ClusterState::encrypts_all`].
    EncryptAll(bool, Only<9>),
    /// See [`ClusterState::ingress`].
    NetworkIngress(Vni, Ingress, Only<9>),
    /// A network's default is, or no longer is, audit mode.
    PolicyAudit(Vni, bool, Only<9>),
    /// The policies that wait for a network with this name were set or removed.
    Waiting(String, Option<WaitingPolicies>, Only<12>),
}

/// What a copy of the cluster state needs to become current.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "each is sent or applied at once")]
pub enum StateUpdate {
    /// Nothing: the copy is current.
    Nothing,
    /// These changes, in this order.
    Changes {
        /// The minimum version that the copy must have.
        after: Version,
        /// The copy's version after the changes.
        version: Version,
        /// The changes in between.
        changes: Vec<Change>,
    },
    /// The whole state, because the copy is too old or has another epoch.
    Snapshot(ClusterState),
}

/// Changes are missing, so the copy needs a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("changes after {after:?} do not follow version {have:?}: fetch the whole state")]
pub struct Gap {
    /// The copy's version.
    pub have: Version,
    /// The version that the changes are based on.
    pub after: Version,
}

impl ClusterState {
    /// Applies the changes from `after` to `version`. The copy may already have some of them: each
    /// change sets a final value, so applying a sequence again gives the same result.
    ///
    /// # Errors
    /// Returns [`Gap`] if the copy is older than `after` or has another epoch. The copy is then
    /// unchanged.
    pub fn apply(
        &mut self,
        after: Version,
        version: Version,
        changes: &[Change],
    ) -> Result<(), Gap> {
        let have = self.version;
        if version <= have {
            return Ok(());
        }
        if after > have || after.epoch != have.epoch || version.epoch != have.epoch {
            return Err(Gap { have, after });
        }
        changes.iter().for_each(|change| self.change(change));
        self.version = version;
        Ok(())
    }

    /// Applies an update of any kind. Returns whether the version has changed.
    ///
    /// # Errors
    /// Same as [`ClusterState::apply`].
    pub fn update(&mut self, news: StateUpdate) -> Result<bool, Gap> {
        let before = self.version;
        match news {
            StateUpdate::Nothing => {}
            StateUpdate::Changes {
                after,
                version,
                changes,
            } => self.apply(after, version, &changes)?,
            StateUpdate::Snapshot(state) if state.version > self.version => *self = state,
            StateUpdate::Snapshot(_) => {}
        }
        Ok(self.version != before)
    }

    /// Applies one change. Ignores it if its network no longer exists.
    pub(super) fn change(&mut self, change: &Change) {
        match change {
            Change::HostSet(host) => {
                self.hosts.insert(host.id, host.clone());
            }
            Change::HostGone(id) => {
                self.hosts.remove(id);
                let pools = self.pools.values_mut();
                pools.for_each(|pool| pool.release_host(*id));
            }
            Change::NetworkSet { network, pool } => {
                let pool = Pool::new(network.clone(), *pool);
                self.pools.insert(network.vni, pool);
            }
            Change::NetworkGone(vni) => {
                self.pools.remove(vni);
                self.everywhere.remove(vni);
                self.denying.remove(vni);
                self.ingress.remove(vni);
                self.auditing.remove(vni);
                self.policies.retain(|_, policy| policy.vni != *vni);
            }
            Change::NetworkSwitched { vni, to, .. } => {
                self.in_pool(*vni, |pool| pool.network.switch(*to));
            }
            Change::NatTraversal(settings, _) => self.nat_traversal.clone_from(settings),
            Change::EncryptAll(on, _) => self.encrypts_all = *on,
            Change::NetworkIngress(vni, ingress, _) => {
                self.ingress.insert(*vni, *ingress);
            }
            Change::TrustedCas(certs, _) => self.trusted_cas.clone_from(certs),
            Change::NetworkEverywhere(vni) => {
                self.everywhere.insert(*vni);
            }
            Change::Granted {
                vni,
                range,
                host,
                spare,
                since,
            } => self.in_pool(*vni, |pool| {
                pool.assign(Grant {
                    range: *range,
                    host: *host,
                    spare: *spare,
                    since: *since,
                });
            }),
            Change::Returned { vni, range } => self.in_pool(*vni, |pool| pool.release(*range)),
            Change::MacClaimed {
                vni,
                mac,
                host,
                since,
            } => self.in_pool(*vni, |pool| {
                pool.claim(
                    *mac,
                    Claim {
                        host: *host,
                        since: *since,
                    },
                );
            }),
            Change::MacReleased { vni, mac } => self.in_pool(*vni, |pool| pool.release_mac(*mac)),
            Change::WantedSet { vni, wanted } => self.in_pool(*vni, |pool| {
                pool.wanted.insert(wanted.host, wanted.want);
            }),
            Change::ServiceSet(service) => {
                self.remove_service(&service.name);
                if let Some(offset) = service.vip {
                    self.in_pool(service.vni, |pool| pool.take_vip(offset));
                }
                self.services.insert(service.name.clone(), service.clone());
            }
            Change::ServiceGone(name) => self.remove_service(name),
            Change::PolicySet(policy) => {
                self.policies.insert(policy.name.clone(), policy.clone());
            }
            Change::PolicyGone(name) => {
                self.policies.remove(name);
            }
            Change::PolicyDefault { vni, deny: true } => {
                self.denying.insert(*vni);
            }
            Change::PolicyDefault { vni, deny: false } => {
                self.denying.remove(vni);
            }
            Change::PolicyAudit(vni, true, _) => {
                self.auditing.insert(*vni);
            }
            Change::PolicyAudit(vni, false, _) => {
                self.auditing.remove(vni);
            }
            Change::Waiting(name, Some(waiting), _) => {
                self.waiting.insert(name.clone(), waiting.clone());
            }
            Change::Waiting(name, None, _) => {
                self.waiting.remove(name);
            }
            Change::WantedGone { vni, host } => self.in_pool(*vni, |pool| {
                pool.wanted.remove(host);
            }),
            Change::Floating {
                vni, offset, hosts, ..
            } => self.in_pool(*vni, |pool| pool.set_floating(*offset, hosts.clone())),
        }
    }

    fn remove_service(&mut self, name: &str) {
        if let Some(service) = self.services.remove(name)
            && let Some(offset) = service.vip
        {
            self.in_pool(service.vni, |pool| pool.free_vip(offset));
        }
    }

    fn in_pool(&mut self, vni: Vni, change: impl FnOnce(&mut Pool)) {
        if let Some(pool) = self.pools.get_mut(&vni) {
            change(pool);
        }
    }
}
