//! What this host should look like, as a pure function of the cluster state and the local ports.
//!
//! [`derive`] computes the desired state of one object. [`Desired`] caches the results, and knows
//! which of them a [`Trigger`] makes stale, so that one change recomputes only what depends on it.
//! Nothing here does I/O.

mod derive;
mod policies;
mod published;
mod swarm;
#[cfg(test)]
pub mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_core::cluster_state::{Change, StateUpdate};
use overlay_core::model::Vni;
use overlay_dataplane::tables::NetPolicies;

pub use derive::{Backend, Inputs, Port, Router, Service, Vip, health_check, policies};
pub use published::TaskPorts;
pub use swarm::SwarmVips;

use crate::local::{ContainerPort, Lookup};

/// The desired state of all objects.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Desired {
    /// The containers' ports, by ifindex.
    pub ports: BTreeMap<u32, Port>,
    /// The cluster's services, by name.
    pub services: BTreeMap<String, Service>,
    /// The routers that are needed, or exist.
    pub routers: BTreeMap<Vni, Router>,
    /// The policies of the networks that have any.
    pub policies: BTreeMap<Vni, NetPolicies>,
    /// The VIPs of Swarm's networks that have any.
    pub swarm_vips: BTreeMap<Vni, SwarmVips>,
    /// The ports of Swarm's tasks, in the networks that have any and a router here.
    pub task_ports: BTreeMap<Vni, TaskPorts>,
    /// The floating addresses of all hosts, in the networks that have any.
    pub floating: BTreeMap<Vni, Vec<IpAddr>>,
}

/// An input that has changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trigger {
    /// Anything may have changed.
    All,
    /// The subnets that the host itself is in.
    Lans,
    /// The definition of a network.
    Network(Vni),
    /// The addresses that hosts have leased in a network.
    Leases(Vni),
    /// The floating addresses of a network.
    Floating(Vni),
    /// The definition of the service with this name.
    Service(String),
    /// The policy with this name.
    Policy(String),
    /// A network's default for traffic that no policy matches.
    PolicyDefault(Vni),
    /// The local port with this ifindex, in this network.
    Port(u32, Vni),
    /// The tasks of the service with this name, on any host.
    Backends(Vni, String),
}

/// A change of one object's desired state. `None` stands for an object that shouldn't exist.
#[derive(Debug, PartialEq)]
pub struct Delta<K, V> {
    /// The object.
    pub key: K,
    /// Its previous state.
    pub before: Option<V>,
    /// Its new state.
    pub after: Option<V>,
}

/// The changes that one [`Desired::update`] has made. Objects that are removed come first in each
/// list, because others may take over their addresses and ports.
#[derive(Debug, Default, PartialEq)]
pub struct Deltas {
    /// See [`Desired::ports`].
    pub ports: Vec<Delta<u32, Port>>,
    /// See [`Desired::services`].
    pub services: Vec<Delta<String, Service>>,
    /// See [`Desired::routers`].
    pub routers: Vec<Delta<Vni, Router>>,
    /// See [`Desired::policies`].
    pub policies: Vec<Delta<Vni, NetPolicies>>,
    /// See [`Desired::swarm_vips`].
    pub swarm_vips: Vec<Delta<Vni, SwarmVips>>,
    /// See [`Desired::task_ports`].
    pub task_ports: Vec<Delta<Vni, TaskPorts>>,
    /// See [`Desired::floating`].
    pub floating: Vec<Delta<Vni, Vec<IpAddr>>>,
}

/// The keys of the objects that must be recomputed.
#[derive(Debug, Default, PartialEq)]
struct Stale {
    ports: BTreeSet<u32>,
    services: BTreeSet<String>,
    /// These also stand for the tasks' ports.
    routers: BTreeSet<Vni>,
    policies: BTreeSet<Vni>,
    swarm_vips: BTreeSet<Vni>,
    floating: BTreeSet<Vni>,
}

impl Trigger {
    /// The triggers in an update of the cluster state. Hosts are no inputs.
    pub fn of_update(update: &StateUpdate) -> Vec<Trigger> {
        let trigger = |change: &Change| match change {
            Change::NetworkSet { network, .. } => Some(Trigger::Network(network.vni)),
            Change::NetworkGone(vni)
            | Change::NetworkSwitched { vni, .. }
            | Change::NetworkIngress(vni, ..) => Some(Trigger::Network(*vni)),
            Change::ServiceSet(service) => Some(Trigger::Service(service.name.clone())),
            Change::ServiceGone(name) => Some(Trigger::Service(name.clone())),
            Change::PolicySet(policy) => Some(Trigger::Policy(policy.name.clone())),
            Change::PolicyGone(name) => Some(Trigger::Policy(name.clone())),
            Change::PolicyDefault { vni, .. } | Change::PolicyAudit(vni, ..) => {
                Some(Trigger::PolicyDefault(*vni))
            }
            Change::Granted { vni, .. } | Change::Returned { vni, .. } => {
                Some(Trigger::Leases(*vni))
            }
            Change::Floating { vni, .. } => Some(Trigger::Floating(*vni)),
            Change::HostSet(_)
            | Change::HostGone(_)
            | Change::NatTraversal(..)
            | Change::TrustedCas(..)
            | Change::EncryptAll(..)
            | Change::NetworkEverywhere(_)
            | Change::MacClaimed { .. }
            | Change::MacReleased { .. }
            | Change::WantedSet { .. }
            | Change::WantedGone { .. }
            | Change::Waiting(..) => None,
        };
        match update {
            StateUpdate::Nothing => Vec::new(),
            StateUpdate::Changes { changes, .. } => changes.iter().filter_map(trigger).collect(),
            StateUpdate::Snapshot(_) => vec![Trigger::All],
        }
    }
}

impl Desired {
    /// Recomputes what depends on the inputs that have changed since the last call.
    pub fn update(&mut self, inputs: &Inputs<'_>, triggers: &BTreeSet<Trigger>) -> Deltas {
        let stale = self.stale(inputs, triggers);
        Deltas {
            ports: recompute(&mut self.ports, stale.ports, |key| inputs.port(*key)),
            services: recompute(&mut self.services, stale.services, |key| {
                inputs.service(key)
            }),
            task_ports: recompute(&mut self.task_ports, stale.routers.clone(), |key| {
                inputs.task_ports(*key)
            }),
            routers: recompute(&mut self.routers, stale.routers, |key| inputs.router(*key)),
            policies: recompute(&mut self.policies, stale.policies, |key| {
                policies(inputs.state, *key)
            }),
            swarm_vips: recompute(&mut self.swarm_vips, stale.swarm_vips, |key| {
                swarm::vips(inputs.state, *key, || (inputs.swarm_vips)(*key))
            }),
            floating: recompute(&mut self.floating, stale.floating, |key| {
                derive::floating(inputs.state, *key)
            }),
        }
    }

    /// The objects that depend on the triggers, either as they were or as they are now.
    fn stale(&self, inputs: &Inputs<'_>, triggers: &BTreeSet<Trigger>) -> Stale {
        let Inputs { state, local, .. } = inputs;
        let ports = |key: Lookup| local.find(&key).map(ContainerPort::ifindex);
        // The names that a container sees, whether it is isolated, and its clients from outside depend on all of its
        // networks.
        let siblings = |port: &ContainerPort| ports(Lookup::Netns(port.local.netns.clone()));
        let services_of = |vni| {
            let services = state
                .services()
                .filter(move |service| service.leads_through(vni));
            services.map(|it| it.name.clone())
        };
        let mut stale = Stale::default();
        let mut backends = BTreeSet::new();
        // The networks whose policies have changed.
        let mut redefined = BTreeSet::<Vni>::new();
        for trigger in triggers {
            match trigger {
                Trigger::All | Trigger::Lans => return self.everything(inputs),
                Trigger::Network(vni) => {
                    stale.routers.insert(*vni);
                    stale.policies.insert(*vni);
                    stale.swarm_vips.insert(*vni);
                    stale.floating.insert(*vni);
                    let containers = local.find(&Lookup::Containers(*vni));
                    stale.ports.extend(containers.flat_map(siblings));
                    stale.services.extend(services_of(*vni));
                    // A label may name the network.
                    let labelled = local.containers().filter(|it| it.labels.has_policies());
                    stale.ports.extend(labelled.map(ContainerPort::ifindex));
                }
                Trigger::Leases(vni) => stale.swarm_vips.extend([vni]),
                Trigger::Floating(vni) => stale.floating.extend([vni]),
                Trigger::Service(name) => {
                    stale.services.insert(name.clone());
                    let (before, now) = (self.services.get(name), state.service(name));
                    let earlier = before.into_iter().flat_map(|it| &it.port_networks);
                    let current = now.into_iter().flat_map(|it| it.port_networks());
                    for vni in earlier.copied().chain(current) {
                        stale.routers.insert(vni);
                        let tasks = local.find(&Lookup::tasks(vni, name));
                        stale.ports.extend(tasks.flat_map(siblings));
                    }
                    let has_vip = now.into_iter().flat_map(|it| it.task_vips());
                    stale.swarm_vips.extend(has_vip.map(|(vni, _)| vni));
                    let copy = before.into_iter().flat_map(|it| &it.swarm);
                    stale.swarm_vips.extend(copy.flat_map(|it| it.vips.keys()));
                }
                Trigger::Policy(name) => {
                    let has_it = |all: &NetPolicies| all.policies.iter().any(|it| it.name == *name);
                    let before = self.policies.iter().filter(|(_, all)| has_it(all));
                    redefined.extend(before.map(|(vni, _)| vni));
                    redefined.extend(state.policy(name).map(|it| it.vni));
                }
                Trigger::PolicyDefault(vni) => redefined.extend([vni]),
                Trigger::Port(ifindex, vni) => {
                    stale.ports.insert(*ifindex);
                    stale.routers.insert(*vni);
                    let router = self
                        .routers
                        .get(vni)
                        .and_then(|router| router.port.as_ref());
                    if router != local.router(*vni) {
                        stale.services.extend(services_of(*vni));
                        stale.ports.extend(ports(Lookup::Containers(*vni)));
                    }
                    let before = self.ports.get(ifindex).map(|it| &it.port);
                    for port in before.into_iter().chain(local.port_at(*ifindex)) {
                        stale.ports.extend(siblings(port));
                    }
                }
                Trigger::Backends(vni, name) => {
                    backends.insert((*vni, name.to_ascii_lowercase()));
                    stale.swarm_vips.insert(*vni);
                    if state
                        .network(*vni)
                        .is_some_and(|network| network.is_swarm())
                    {
                        stale.routers.insert(*vni);
                    }
                }
            }
        }
        for vni in redefined {
            stale.policies.insert(vni);
            let containers = local.find(&Lookup::Containers(vni));
            stale.ports.extend(containers.flat_map(siblings));
        }
        if !backends.is_empty() {
            let published = self.services.iter().filter(|(_, it)| !it.ports.is_empty());
            let changed = published.filter(|(name, it)| {
                it.port_networks
                    .iter()
                    .any(|vni| backends.contains(&(*vni, name.to_ascii_lowercase())))
            });
            stale.services.extend(changed.map(|(name, _)| name.clone()));
        }
        if !backends.is_empty() || !stale.services.is_empty() {
            // Another service may take or release a port that only old tasks have.
            let updating = state
                .services()
                .filter(|service| service.removed_ports().next().is_some());
            stale
                .services
                .extend(updating.map(|service| service.name.clone()));
        }
        stale
    }

    fn everything(&self, Inputs { state, local, .. }: &Inputs<'_>) -> Stale {
        let ports = local.ports().map(ContainerPort::ifindex);
        let services = state.services().map(|service| &service.name);
        let networks = state.networks().map(|network| network.vni);
        let networks = networks.chain(local.networks());
        let known = self.routers.keys().chain(self.policies.keys());
        let known = known.chain(self.swarm_vips.keys());
        let known = known.chain(self.floating.keys()).copied();
        let networks: BTreeSet<Vni> = networks.chain(known).collect();
        Stale {
            ports: ports.chain(self.ports.keys().copied()).collect(),
            services: services.chain(self.services.keys()).cloned().collect(),
            routers: networks.clone(),
            policies: networks.clone(),
            swarm_vips: networks.clone(),
            floating: networks,
        }
    }
}

fn recompute<K: Ord + Clone, V: PartialEq + Clone>(
    cache: &mut BTreeMap<K, V>,
    stale: BTreeSet<K>,
    derive: impl Fn(&K) -> Option<V>,
) -> Vec<Delta<K, V>> {
    let mut deltas = Vec::new();
    for key in stale {
        let after = derive(&key);
        if cache.get(&key) == after.as_ref() {
            continue;
        }
        let before = match after.clone() {
            Some(after) => cache.insert(key.clone(), after),
            None => cache.remove(&key),
        };
        deltas.push(Delta { key, before, after });
    }
    deltas.sort_by_key(|delta| delta.after.is_some());
    deltas
}
