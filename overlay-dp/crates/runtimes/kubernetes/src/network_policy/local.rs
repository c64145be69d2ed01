//! Finds out which pods this host's containers are, and gives them their rules.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_core::rules::RuleSets;

use super::compile::{Addresses, Compiler, World};
use super::objects::{Key, Pod, of_namespace};
use super::worker::PolicyWorker;
use super::{Container, addresses, pod_networks};

/// A container of this host.
#[derive(Default)]
pub struct Local {
    pub container: Container,
    /// `None` until it is known which pod this is, or if it isn't one.
    pub pod: Option<Key>,
    /// The pod's UID, if its runtime has given it.
    pub uid: Option<String>,
}

impl Local {
    /// Its pod, unless that is gone. A successor with the same name is another pod.
    fn pod_among<'a>(&self, pods: &'a BTreeMap<Key, Pod>) -> Option<(&'a Key, &'a Pod)> {
        let found = pods.get_key_value(self.pod.as_ref()?);
        found.filter(|(_, pod)| pod.is(self.uid.as_deref()))
    }
}

impl PolicyWorker {
    /// Compiles the rules of this host's containers. Returns false if too little is known yet.
    pub fn compile(&mut self) -> bool {
        let Some(policies) = &self.policies.all else {
            return false;
        };
        if policies.is_empty() {
            for local in self.local.values_mut() {
                local.container.rules = RuleSets::default();
            }
            return true;
        }
        self.needed.send_replace(true);
        let (true, Some(pods), Some(namespaces)) =
            (self.is_complete(), &self.pods.all, &self.namespaces.all)
        else {
            return false;
        };
        let (endpoints, networks) = pod_networks::look(&self.cluster);
        let mut named = Addresses::new();
        for local in self.local.values() {
            if let Some((pod, _)) = local.pod_among(pods) {
                let ips = named.entry(pod.clone()).or_default();
                ips.extend(&local.container.ips);
            }
        }
        let addresses = addresses::of_pods(pods, named, &endpoints, &networks.subnets);
        find_pods(&mut self.local, &addresses);
        let mut compiler = Compiler::new(World {
            policies,
            namespaces,
            pods,
            addresses: &addresses,
            networks: &networks,
        });
        let has_policy = |pod: &Key| of_namespace(policies, &pod.namespace).next().is_some();
        let mut unknown = Vec::new();
        for local in self.local.values_mut() {
            local.container.rules = match local.pod_among(pods) {
                Some((key, pod)) => compiler.rules(key, pod),
                None if local.pod.as_ref().is_some_and(|pod| !has_policy(pod)) => {
                    RuleSets::default()
                }
                None => {
                    unknown.push(&mut local.container.rules);
                    continue;
                }
            };
        }
        // A pod that was deleted by force may still be running, so it keeps its rules. So do
        // containers that can't be identified yet.
        for rules in unknown {
            let latest = |set: &Arc<_>| compiler.same_as(set).unwrap_or_else(|| Arc::clone(set));
            *rules = RuleSets::new(|direction| rules.get(direction).map(latest));
        }
        true
    }
}

/// Finds out which pods the containers are whose runtime hasn't said it.
fn find_pods(containers: &mut BTreeMap<u32, Local>, addresses: &Addresses) {
    let unknown = containers.values().filter(|local| local.pod.is_none());
    let ips = unknown.flat_map(|local| local.container.ips.iter().copied());
    let ips: HashSet<IpAddr> = ips.collect();
    if ips.is_empty() {
        return;
    }
    let all = addresses.iter();
    let all = all.flat_map(|(pod, has)| has.iter().map(move |ip| (*ip, pod)));
    let owners: HashMap<IpAddr, &Key> = all.filter(|(ip, _)| ips.contains(ip)).collect();
    for local in containers.values_mut().filter(|local| local.pod.is_none()) {
        let owner = local.container.ips.iter().find_map(|ip| owners.get(ip));
        local.pod = owner.map(|pod| (*pod).clone());
    }
}
