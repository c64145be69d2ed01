//! The filters of ports, and the rule sets that they share.
//!
//! A rule set is written before a filter refers to it, and deleted when none does any more.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_common::policy::{Direction, Filter, Query, RuleKey, Sets};
use overlay_common::rate::burst_ns;
use overlay_core::model::SubnetAlias;
use overlay_core::policy::{PolicyDirection, Resolved, Selector};
use overlay_core::rules::{Effect, Peer, Rule, RuleSet, RuleSets, digest, query_for};

use super::names::Names;
use super::net::Net;
use super::other_networks::{OtherNetwork, OutsideRules};
use super::policies::PortRules;
use super::port::Port;
use super::updates::Updates;
use super::{MapUpdate, OwnPolicies, Tables};

#[derive(Debug, Default)]
pub(super) struct Filters {
    /// The rules of Kubernetes' policies, by ifindex. They may come before their ports.
    pods: BTreeMap<u32, RuleSets>,
    /// The policies in the containers' labels, likewise.
    own: HashMap<u32, OwnPolicies>,
    /// Those of these ports that have a container or a stack as a peer.
    naming: BTreeSet<u32>,
    /// The other networks whose policies apply to a port's traffic with the outside. These take the place of a pod's
    /// rules.
    other_networks: HashMap<u32, Vec<OtherNetwork>>,
    /// The addresses that the containers have resolved.
    resolved: HashMap<u32, Resolved>,
    /// The subnets of all networks that aren't private. See [`SubnetAlias::of_clients`].
    public_subnets: Vec<IpNetwork>,
    /// What is in the map of filters.
    pub ports: HashMap<u32, Filter>,
    /// What is in the map of rules.
    pub entries: HashMap<RuleKey, u64>,
    /// The rule sets by their ids, each with the number of references to it.
    sets: HashMap<u64, (Arc<RuleSet>, usize)>,
    /// See [`Tables::take_refiltered`].
    refiltered: BTreeSet<u32>,
}

impl Tables {
    /// Sets the rules that ports have besides those of their networks, by ifindex. Rule sets with the same id must be
    /// equal.
    pub fn port_rules_set(&mut self, pods: BTreeMap<u32, RuleSets>) {
        let before = std::mem::replace(&mut self.filters.pods, pods);
        let now = &self.filters.pods;
        let changed = before
            .keys()
            .chain(now.keys().filter(|it| !before.contains_key(it)));
        let changed = changed.filter(|it| before.get(it) != now.get(it));
        for ifindex in changed.copied().collect::<Vec<_>>() {
            self.refilter(ifindex);
        }
    }

    /// Updates the rules after a network was added or removed.
    pub(super) fn update_public_subnets(&mut self) {
        let subnets = self
            .networks()
            .flat_map(|network| network.subnets())
            .map(|family| family.subnet);
        let mut subnets =
            Vec::from_iter(subnets.filter(|subnet| !SubnetAlias::is_private(*subnet)));
        subnets.sort();
        if subnets != self.filters.public_subnets {
            self.filters.public_subnets = subnets;
            for ifindex in Vec::from_iter(self.filters.ports.keys().copied()) {
                self.refilter(ifindex);
            }
        }
    }

    /// Sets the policies in the labels of the container behind a port. They outlast the port.
    pub fn own_policies_set(&mut self, ifindex: u32, own: Option<OwnPolicies>) {
        match own.as_ref().is_some_and(OwnPolicies::has_named_peers) {
            true => self.filters.naming.insert(ifindex),
            false => self.filters.naming.remove(&ifindex),
        };
        match own {
            Some(own) => self.filters.own.insert(ifindex, own),
            None => self.filters.own.remove(&ifindex),
        };
        self.refilter(ifindex);
    }

    /// Sets the other networks whose policies a port's traffic with the outside must pass. They outlast the port.
    pub fn other_networks_set(&mut self, ifindex: u32, others: Vec<OtherNetwork>) {
        if others.is_empty() {
            self.filters.other_networks.remove(&ifindex);
        } else {
            self.filters.other_networks.insert(ifindex, others);
        }
        self.refilter(ifindex);
    }

    /// Sets the addresses behind the DNS names in the policies of a port. They outlast the port.
    pub fn resolved_set(&mut self, ifindex: u32, resolved: Resolved) {
        match resolved.is_empty() {
            false => self.filters.resolved.insert(ifindex, resolved),
            true => self.filters.resolved.remove(&ifindex),
        };
        let is_resolver = |other: &OtherNetwork| other.resolver == Some(ifindex);
        let siblings = self.filters.other_networks.iter();
        let siblings = siblings.filter(|(_, others)| others.iter().any(is_resolver));
        for ifindex in Vec::from_iter(siblings.map(|(sibling, _)| *sibling).chain([ifindex])) {
            self.refilter(ifindex);
        }
    }

    /// Records whether the FDB map has room for all entries.
    pub fn set_fdb_complete(&mut self, is_complete: bool) {
        self.is_fdb_complete = is_complete;
    }

    /// Whether the programs can filter a frame whose sender they didn't find at first. They read a
    /// sender's service from the FDB map.
    pub(crate) fn can_filter_unknown_senders(&self, vni: u32) -> bool {
        let has_own = |ifindex: &u32| {
            self.filters.own.contains_key(ifindex)
                || self.filters.other_networks.contains_key(ifindex)
        };
        let is_open = |net: &Net| net.policies.is_empty() && !net.policed.iter().any(has_own);
        self.is_fdb_complete || self.active(vni).is_none_or(is_open)
    }

    /// The map's entry for the filter of a port.
    pub fn filter_entry(&self, ifindex: u32) -> Option<&Filter> {
        self.filters.ports.get(&ifindex)
    }

    /// The rule sets that a port has from its network's policies and its labels. `None` if there is no
    /// such port.
    pub fn rule_sets(&self, ifindex: u32) -> Option<RuleSets> {
        self.ports.get(&ifindex)?;
        Some(RuleSets::new(|direction| {
            let id = self.filter_entry(ifindex)?.sets(direction).network;
            Some(Arc::clone(&self.filters.sets.get(&id)?.0))
        }))
    }

    /// Takes the ifindexes of the ports whose [rule sets](Tables::rule_sets) may have changed.
    pub fn take_refiltered(&mut self) -> BTreeSet<u32> {
        std::mem::take(&mut self.filters.refiltered)
    }

    /// The map's entry for exactly this key of a rule set.
    pub fn rule_entry(&self, key: &RuleKey) -> Option<u64> {
        self.filters.entries.get(key).copied()
    }

    /// Says why the policies of a port deny a packet that is no reply, if they do.
    pub fn denial(&self, ifindex: u32, direction: Direction, query: &Query) -> Option<String> {
        let Sets { network, pod } = self.filter_entry(ifindex)?.sets(direction);
        let denying = |id| Some(&self.filters.sets.get(id)?.0).filter(|it| !it.admits(query));
        let way = PolicyDirection::from(direction).name();
        if let Some(set) = denying(network) {
            if self
                .filters
                .own
                .get(&ifindex)
                .is_some_and(|it| it.is_closed)
            {
                return Some(
                    "the container's labels are unknown or wrong: see 'overlay-dp status' on its \
                     host"
                        .to_owned(),
                );
            }
            return Some(describe(set.denied_by(query, Effect::Deny), direction));
        }
        let second = denying(pod)?;
        if let Some(others) = self.filters.other_networks.get(&ifindex) {
            let others = others
                .iter()
                .filter(|other| other.direction == direction.into());
            let names = Vec::from_iter(others.map(OtherNetwork::name)).join(", ");
            let what = match direction {
                Direction::Ingress => "clients from outside",
                Direction::Egress => "connections to the outside",
            };
            return Some(format!(
                "{what} must also pass the policies of its other networks: {names}"
            ));
        }
        Some(match second.isolated_by() {
            [] => format!("no NetworkPolicy allows this {way}"),
            names => format!("NetworkPolicy {} allows no such {way}", names.join(", ")),
        })
    }

    /// Says why the policies of a port deny a new connection to a server outside its network, if they do.
    pub fn outside_denial(&self, ifindex: u32, server: SocketAddr, protocol: u8) -> Option<String> {
        let query = Query {
            port: server.port(),
            protocol,
            ..query_for(server.ip(), None)
        };
        self.denial(ifindex, Direction::Egress, &query)
    }

    /// Says why the policies of a port would deny a packet without audit mode, if they would.
    pub fn audit_denial(
        &self,
        ifindex: u32,
        direction: Direction,
        query: &Query,
    ) -> Option<String> {
        let id = self.filter_entry(ifindex)?.sets(direction).network;
        let (set, _) = self.filters.sets.get(&id)?;
        set.would_drop(query)
            .then(|| describe(set.denied_by(query, Effect::AuditDeny), direction))
    }

    /// Gives a port the filter that its policies call for now.
    pub(super) fn refilter(&mut self, ifindex: u32) {
        let Some(port) = self.ports.get_mut(&ifindex) else {
            return;
        };
        let Some(net) = self.nets.get_mut(&port.vni.get()) else {
            return;
        };
        let is_policed = self
            .filters
            .set(ifindex, port, (net, &self.names), &mut self.updates);
        net.set_policed(ifindex, port, is_policed, &mut self.updates);
        if !is_policed {
            self.filters.remove(ifindex, &mut self.updates);
        }
    }
}

impl Tables {
    /// The ifindexes of the ports with a rule set that [is too large](RuleSet::is_too_large).
    pub fn ports_with_too_many_rules(&self) -> impl Iterator<Item = u32> {
        let Filters { ports, sets, .. } = &self.filters;
        let is_too_large = |id| sets.get(&id).is_some_and(|(set, _)| set.is_too_large());
        let ports = ports.iter();
        ports
            .filter_map(move |(ifindex, filter)| filter.ids().any(is_too_large).then_some(*ifindex))
    }
}

fn describe(denied_by: Option<&str>, direction: Direction) -> String {
    match (denied_by, direction) {
        (Some(name), _) => format!("policy '{name}' denies it"),
        (None, Direction::Ingress) => "no policy allows it".to_owned(),
        (None, Direction::Egress) => "no egress policy allows it".to_owned(),
    }
}

impl Filters {
    /// The ports whose own policies have such a container or stack as their peer.
    pub fn ports_naming(&self, is_peer: impl Fn(&Selector) -> bool) -> impl Iterator<Item = u32> {
        let depends = move |port: &u32| {
            let own = self.own.get(port);
            own.is_some_and(|own| own.peers().any(&is_peer))
        };
        self.naming.iter().copied().filter(depends)
    }

    /// Writes the filter of a port. Returns false if it needs none. Then an earlier one stays until
    /// it is [removed](Filters::remove).
    pub fn set(
        &mut self,
        ifindex: u32,
        port: &Port,
        (net, names): (&Net, &Names),
        updates: &mut Updates,
    ) -> bool {
        self.refiltered.insert(ifindex);
        let policies = &net.policies;
        let outside = |direction: Direction| {
            let others = self.other_networks.get(&ifindex)?.iter();
            let others = others.filter(|other| other.direction == direction.into());
            let (carrier, subnets) = (net.network.as_ref(), &self.public_subnets);
            Some(OutsideRules::new(others, carrier, subnets, &self.resolved))
        };
        let OutsideRules { enforced, audited } = outside(Direction::Ingress).unwrap_or_default();
        let network = RuleSets::new(|direction| {
            let (port, peers) = (
                (port, self.own.get(&ifindex)),
                (names, self.resolved.get(&ifindex)),
            );
            let mut rules = policies.rules(
                port,
                direction,
                peers,
                (net.network.as_ref(), &self.public_subnets),
            );
            if direction == Direction::Ingress && !audited.is_empty() {
                let open = || PortRules {
                    fixed: vec![Rule::allow(vec![Peer::Any])],
                    resolved: None,
                };
                rules
                    .get_or_insert_with(open)
                    .fixed
                    .extend_from_slice(&audited);
            }
            let PortRules { fixed, resolved } = rules?;
            // Resolved addresses belong to one container, and change its rule set in place.
            Some(match resolved {
                Some(rules) => Arc::new(RuleSet::compile(
                    digest(&(ifindex, fixed)),
                    rules,
                    Vec::new(),
                )),
                None => self.shared_set(fixed),
            })
        });
        let mut pod = self.pods.get(&ifindex).cloned().unwrap_or_default();
        pod.ingress = pod.ingress.or_else(|| Some(self.shared_set(enforced?)));
        let leaving = || Some(self.shared_set(outside(Direction::Egress)?.enforced?));
        pod.egress = pod.egress.or_else(leaving);
        let id = |sets: &RuleSets, direction| sets.get(direction).map_or(0, |set| set.id());
        let [ingress, egress] = Direction::ALL.map(|direction| Sets {
            network: id(&network, direction),
            pod: id(&pod, direction),
        });
        let limit = port.ingress_limit;
        let filter = Filter {
            ingress,
            egress,
            rate: limit.map_or(0, |limit| limit.rate),
            burst_ns: limit.map_or(0, |limit| burst_ns(limit.burst, limit.rate)),
        };
        if filter == Filter::OPEN {
            return false;
        }
        for set in network.iter().chain(pod.iter()) {
            self.acquire(set, updates);
        }
        let before = self.ports.insert(ifindex, filter);
        if before != Some(filter) {
            updates.push(MapUpdate::SetFilter(ifindex, filter));
        }
        self.release(&before.unwrap_or_default(), updates);
        true
    }

    /// Compiles rules, unless another port has the same ones.
    fn shared_set(&self, rules: Vec<Rule>) -> Arc<RuleSet> {
        let id = digest(&rules);
        match self.sets.get(&id) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(RuleSet::compile(id, rules, Vec::new())),
        }
    }

    /// Deletes the filter of a port, after everything that said that it has one.
    pub fn remove(&mut self, ifindex: u32, updates: &mut Updates) {
        if let Some(filter) = self.ports.remove(&ifindex) {
            updates.push(MapUpdate::DelFilter(ifindex));
            self.release(&filter, updates);
        }
    }

    /// Adds a reference to a rule set, and writes the entries that differ from those in the map.
    fn acquire(&mut self, set: &Arc<RuleSet>, updates: &mut Updates) {
        let (before, count) = self.sets.remove(&set.id()).unzip();
        let count = count.unwrap_or(0) + 1;
        self.sets.insert(set.id(), (Arc::clone(set), count));
        if before.as_ref().is_some_and(|it| Arc::ptr_eq(it, set)) {
            return;
        }
        // Port tables come before the peers that lead to them.
        for of_peers in [false, true] {
            let entries = set.entries().iter();
            for (key, value) in entries.filter(|(key, _)| (key.table() == set.id()) == of_peers) {
                if self.entries.insert(*key, *value) != Some(*value) {
                    updates.push(MapUpdate::SetRule(*key, *value));
                }
            }
        }
        if let Some(before) = before {
            self.delete(&before, |key| !set.entries().contains_key(key), updates);
        }
    }

    fn release(&mut self, filter: &Filter, updates: &mut Updates) {
        for id in filter.ids() {
            match self.sets.remove(&id) {
                Some((set, 1)) => self.delete(&set, |_| true, updates),
                Some((set, count)) => drop(self.sets.insert(id, (set, count - 1))),
                None => {}
            }
        }
    }

    /// Deletes entries in the reverse order, so that no shorter prefix ever takes the place of one
    /// that denies.
    fn delete(&mut self, set: &RuleSet, is_gone: impl Fn(&RuleKey) -> bool, updates: &mut Updates) {
        for of_peers in [true, false] {
            let keys = set.entries().keys().rev();
            for key in keys.filter(|key| (key.table() == set.id()) == of_peers && is_gone(key)) {
                self.entries.remove(key);
                updates.push(MapUpdate::DelRule(*key));
            }
        }
    }
}
