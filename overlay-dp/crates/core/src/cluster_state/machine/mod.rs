//! The state machine of the managers, which applies the commands.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::lineage::{Lineage, Trail};
use super::signer::Signer;
use super::{
    Change, ClusterState, Command, FIRST_VNI, History, LimitedToken, MAX_FIRST_HOSTS, MAX_HOSTS,
    Refusal, Reply, StateUpdate, Version,
};
use crate::format::{Only, Since};
use crate::model::Host;
use crate::policy::DefaultAction;

mod authority;
mod grants;
mod hosts;
mod merge;
mod nat_traversal;
mod networks;
mod policies;
mod recovery;
mod services;
mod subnets;
mod swarm_overlap;
mod tokens;

pub use authority::{CaRotation, CaStep};
pub use merge::MergeReport;
pub use recovery::{NewTokens, Takeover};
pub use swarm_overlap::SwarmOverlap;

/// What only managers may know.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// The certificate of the cluster's CA, as DER.
    pub ca_cert: Vec<u8>,
    /// The CA's private key, as PKCS#8 DER.
    pub ca_key: Vec<u8>,
    /// The secret in the join token of workers.
    pub worker_token: Vec<u8>,
    /// The secret in the join token of managers.
    pub manager_token: Vec<u8>,
    /// The certificate of the CA whose key was lost with the last manager, as DER. Hosts that it
    /// certified keep their identity when they join.
    #[serde(default, with = "Since::<8>")]
    pub former_ca: Option<Vec<u8>>,
    /// The tokens of `token create`.
    #[serde(default, with = "Since::<8>")]
    pub tokens: Vec<LimitedToken>,
    /// The key of a CA that hosts trust, but that doesn't issue yet.
    #[serde(default, with = "Since::<8>")]
    pub next_ca_key: Option<Vec<u8>>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secrets(..)")
    }
}

/// The state that the managers agree on. Snapshots and backups are this value, encoded with
/// postcard.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(from = "Stored")]
pub struct StateMachine {
    state: ClusterState,
    secrets: Secrets,
    /// The VNI to try next. It only wraps at the end of the range, so that a new network doesn't
    /// receive stray frames of a removed one.
    next_vni: u32,
    /// The cluster's own IPv6 prefix, a /48.
    ula_prefix: [u8; 6],
    /// For copies that are slightly behind.
    recent: History,
    #[serde(with = "Since::<8>")]
    lineage: Lineage,
    /// Derived from the state, and rebuilt when the log is replayed.
    #[serde(skip_serializing)]
    trail: Trail,
}

/// The stored part of a [`StateMachine`].
#[derive(Deserialize)]
struct Stored {
    state: ClusterState,
    secrets: Secrets,
    next_vni: u32,
    ula_prefix: [u8; 6],
    recent: History,
    #[serde(default, with = "Since::<8>")]
    lineage: Lineage,
}

impl From<Stored> for StateMachine {
    fn from(stored: Stored) -> StateMachine {
        StateMachine {
            trail: Trail::new(&stored.secrets, &stored.state),
            state: stored.state,
            secrets: stored.secrets,
            next_vni: stored.next_vni,
            ula_prefix: stored.ula_prefix,
            recent: stored.recent,
            lineage: stored.lineage,
        }
    }
}

/// Ignores how far the trail reaches back, which depends on when a manager was started.
impl PartialEq for StateMachine {
    fn eq(&self, other: &StateMachine) -> bool {
        self.state == other.state
            && self.secrets == other.secrets
            && (self.next_vni, self.ula_prefix) == (other.next_vni, other.ula_prefix)
            && self.recent == other.recent
            && self.lineage == other.lineage
            && self.id() == other.id()
    }
}

impl Eq for StateMachine {}

impl StateMachine {
    /// Creates a cluster with one manager. `ula` is its random IPv6 prefix, fdxx:xxxx:xxxx::/48.
    /// `epoch` is at least 1.
    pub fn new(first: Host, secrets: Secrets, ula: [u8; 6], epoch: u64) -> StateMachine {
        let mut state = ClusterState::default();
        state.change(&Change::HostSet(Host {
            manager: true,
            ..first
        }));
        state.version.epoch = epoch.max(1);
        StateMachine::from_copy(state, secrets, ula)
    }

    /// Continues from a host's copy of the state, with new secrets.
    pub fn from_copy(mut state: ClusterState, secrets: Secrets, ula: [u8; 6]) -> StateMachine {
        state.trusted_cas.clear();
        StateMachine::from(Stored {
            next_vni: vni_after(FIRST_VNI, &state),
            state,
            secrets,
            ula_prefix: ula,
            recent: History::default(),
            lineage: Lineage::default(),
        })
    }

    /// The public part of the state.
    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    /// The part that only managers may know.
    pub fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// The cluster's own IPv6 prefix, a /48.
    pub fn ula_prefix(&self) -> [u8; 6] {
        self.ula_prefix
    }

    /// Applies the command at `index` of the log. Indices start from 1 and increase, but may have
    /// gaps.
    ///
    /// After that, a copy shows the result once it has reached `state().version()`. If the command
    /// has changed nothing public, this is still the earlier version.
    ///
    /// # Errors
    /// Returns why the command was refused. Nothing has changed then, except that the host may be
    /// recorded as waiting for an address.
    pub fn apply(&mut self, index: u64, command: &Command) -> Result<Reply, Refusal> {
        if let Some((_, refusal)) = swarm_overlap::find(&self.state, command) {
            return Err(refusal);
        }
        let after = self.state.version;
        let version = Version {
            epoch: after.epoch,
            index,
        };
        let mut changes = Vec::new();
        let outcome = self.decide(command, version, &mut changes);
        if !changes.is_empty() {
            self.trail.apply(&mut self.state, version, &changes);
            self.recent.add(after, version, changes);
        }
        outcome
    }

    /// What a copy of version `have` needs to become current, if it is of this history. Nothing if
    /// it is newer than this manager's state. Hosts get [`StateMachine::signed_update_for`].
    pub fn since(&self, have: Version) -> StateUpdate {
        self.recent.since(&self.state, have)
    }

    /// Determines the changes that a command makes to the cluster state, without applying them. The
    /// managers' own part is changed directly.
    fn decide(
        &mut self,
        command: &Command,
        version: Version,
        changes: &mut Vec<Change>,
    ) -> Result<Reply, Refusal> {
        let state = &self.state;
        match command {
            Command::HostAdd { host, replace } => {
                hosts::add(state, host, *replace, MAX_FIRST_HOSTS, changes)?;
            }
            Command::HostUpdate { id, .. } => {
                let host = hosts::updated_by(state, command).ok_or(Refusal::NoHost(*id))?;
                hosts::update(state, host, changes)?;
            }
            Command::SwarmOverlap(change, _) => {
                return self.decide(&change.command(), version, changes);
            }
            Command::HostRemove { id } => hosts::remove(state, *id, changes)?,
            Command::SetRole { id, manager } => hosts::set_role(state, *id, *manager, changes)?,
            Command::NetworkCreate { spec, avoid } => {
                let (network, pool) =
                    networks::plan(state, spec, avoid, self.ula_prefix, self.next_vni)?;
                policies::check_room_for_network(state, &spec.name)?;
                if spec.vni.is_none() {
                    self.next_vni = network.vni.get() + 1;
                }
                changes.push(Change::NetworkSet {
                    network: network.clone(),
                    pool,
                });
                policies::inherit(state, &network, spec.policy_default, changes);
                return Ok(Reply::Network(network));
            }
            Command::NetworkRemove { name } => networks::remove(state, name, changes)?,
            Command::NetworkRemoveKeepingPolicies(name, since) => {
                networks::remove(state, name, changes)?;
                let kept = state.policies_to_keep(name);
                changes.extend(kept.map(|kept| Change::Waiting(name.clone(), Some(kept), *since)));
            }
            Command::NetworkEverywhere { name } => networks::everywhere(state, name, changes)?,
            Command::NetworkSwitch { name, to, .. } => networks::switch(state, name, *to, changes)?,
            Command::Grant { host, vni, want } => {
                let asked = grants::Asked::new(state, *host, *vni, version)?;
                return asked.grant(*want, changes);
            }
            Command::Return {
                host,
                vni,
                ranges,
                macs,
                seen,
            } => {
                let asked = grants::Asked::new(state, *host, *vni, *seen)?;
                asked.take_back(ranges, macs, changes)?;
            }
            Command::Unwant { host, vni } => {
                let asked = grants::Asked::new(state, *host, *vni, version)?;
                asked.unwant(changes);
            }
            Command::TokenRotate { manager, secret } => {
                let token = if *manager {
                    &mut self.secrets.manager_token
                } else {
                    &mut self.secrets.worker_token
                };
                token.clone_from(secret);
            }
            Command::ServiceCreate { spec, from } => {
                return services::create(state, spec, *from, changes).map(Reply::Service);
            }
            Command::ServiceUpdate { name, update, .. } => {
                return services::update(state, name, update, changes).map(Reply::Service);
            }
            Command::SwarmServiceSet(service, _) => services::set_swarm(state, service, changes)?,
            Command::NetworkIngress(name, ingress, _) => {
                networks::set_ingress(state, name, *ingress, changes)?;
            }
            Command::ServiceRemove { name } => services::remove(state, name, changes)?,
            Command::PolicyAdd { spec } => {
                return policies::add(state, spec, changes).map(Reply::Policy);
            }
            Command::PolicyRemove { name } => policies::remove(state, name, changes)?,
            Command::PolicyAudit(network, _) => {
                policies::set_default(state, network, DefaultAction::Audit, changes)?;
            }
            Command::PolicyDefault { network, deny } => {
                let action = if *deny {
                    DefaultAction::Deny
                } else {
                    DefaultAction::Allow
                };
                policies::set_default(state, network, action, changes)?;
            }
            Command::HostAddLarge { host, replace, .. } => {
                hosts::add(state, host, *replace, MAX_HOSTS, changes)?;
            }
            Command::EncryptAll(on, since) => {
                changes
                    .extend((state.encrypts_all != *on).then_some(Change::EncryptAll(*on, *since)));
            }
            Command::NatTraversal(settings, _) => {
                nat_traversal::set(state, settings.as_ref(), changes)?;
            }
            Command::TokenCreate { token, now, .. } => {
                tokens::create((state, &mut self.secrets), (token, *now), changes)?
            }
            Command::TokenRemove(id, _) => tokens::remove(&mut self.secrets, id)?,
            Command::HostAddByToken {
                host,
                replace,
                token,
                now,
                ..
            } => tokens::admit(
                (state, &mut self.secrets),
                (token, *now),
                host,
                *replace,
                changes,
            )?,
            Command::RotateCa(rotation, _) => {
                authority::rotate((state, &mut self.secrets), rotation, changes)?;
                // States are signed with the CA's key, which a former manager knows.
                self.trail.signer = Signer::new(&self.secrets, state);
            }
            Command::Merge {
                base,
                changes: merged,
                absorbed,
                ..
            } => {
                if *base != state.version {
                    return Err(Refusal::StateChanged(Only));
                }
                changes.clone_from(merged);
                absorbed.iter().for_each(|copy| self.lineage.absorb(copy));
            }
        }
        Ok(Reply::Done)
    }
}

/// `next`, or the VNI after the highest one in `state` if that is higher.
fn vni_after(next: u32, state: &ClusterState) -> u32 {
    let highest = state.pools.keys().next_back();
    highest.map_or(next, |vni| next.max(vni.get() + 1))
}
