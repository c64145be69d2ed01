//! Compiles the policies that select a pod to its rule sets. Pods with the same policies share them.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use overlay_common::policy::Direction;
use overlay_core::rules::{self, Effect, Ports, RuleSet, RuleSets, digest};

use super::matches::{Block, has_name, is_every_pod, is_selector, named, ports};
use super::objects::{Key, Labels, NamedPort, Peer, Pod, Policy, Rule, of_namespace};
use super::pod_networks::{PodNetworks, Router};

/// The addresses of each pod that has any.
pub type Addresses = BTreeMap<Key, Vec<IpAddr>>;

/// Everything that rules are made from.
#[derive(Clone, Copy)]
pub struct World<'a> {
    pub policies: &'a BTreeMap<Key, Policy>,
    pub namespaces: &'a BTreeMap<Key, Labels>,
    pub pods: &'a BTreeMap<Key, Pod>,
    pub addresses: &'a Addresses,
    pub networks: &'a PodNetworks,
}

pub struct Compiler<'a> {
    world: World<'a>,
    /// The rule sets so far, by their ids.
    known: HashMap<u64, Arc<RuleSet>>,
}

impl<'a> Compiler<'a> {
    pub fn new(world: World<'a>) -> Compiler<'a> {
        let known = HashMap::new();
        Compiler { world, known }
    }

    /// The rule sets of a pod.
    pub fn rules(&mut self, key: &Key, pod: &Pod) -> RuleSets {
        RuleSets::new(|direction| self.rule_set(key, pod, direction))
    }

    /// The rule set that has been compiled for the same policies as an earlier one, if any.
    pub fn same_as(&self, earlier: &RuleSet) -> Option<Arc<RuleSet>> {
        self.known.get(&earlier.id()).cloned()
    }

    fn rule_set(&mut self, key: &Key, pod: &Pod, direction: Direction) -> Option<Arc<RuleSet>> {
        let mut policies: Vec<_> = of_namespace(self.world.policies, &key.namespace).collect();
        policies.retain(|(_, it)| it.is_about(direction) && it.pod_selector.matches(&pod.labels));
        if policies.is_empty() {
            return None;
        }
        let all = || policies.iter().flat_map(|(_, it)| it.rules(direction));
        let has_names = all().flat_map(|rule| &rule.ports).any(has_name);
        let own = match has_names && direction == Direction::Ingress {
            true => &pod.ports[..],
            false => &[],
        };
        // The id doesn't depend on which pods there are, so a new peer changes only its own entries.
        let id = digest(&(direction, &policies, own));
        if let Some(known) = self.known.get(&id) {
            return Some(Arc::clone(known));
        }
        let mut allowed = Vec::new();
        for rule in all() {
            allowed.push(rules::Rule {
                policy: String::new(),
                peers: self.peers(&key.namespace, &rule.peers, direction),
                ports: ports(&rule.ports, own),
                action: Effect::Allow,
            });
            if direction == Direction::Egress && rule.ports.iter().any(has_name) {
                allowed.extend(self.to_named_ports(&key.namespace, rule));
            }
        }
        if direction == Direction::Ingress {
            allowed.push(rules::Rule::allow([rules::Peer::OwnHost].into()));
        }
        let name = |(key, _): &(&Key, _)| format!("{}/{}", key.namespace, key.name);
        let set = RuleSet::compile(id, allowed, policies.iter().map(name).collect());
        Some(Arc::clone(self.known.entry(id).or_insert(Arc::new(set))))
    }

    fn peers(&self, namespace: &str, peers: &[Peer], direction: Direction) -> Vec<rules::Peer> {
        if peers.is_empty() {
            return vec![rules::Peer::Any];
        }
        let blocks = peers
            .iter()
            .filter_map(|peer| Block::parse(peer.ip_block.as_ref()?));
        let mut all: Vec<_> = blocks.flat_map(|it| self.block(it, direction)).collect();
        if peers.iter().any(is_every_pod) {
            all.extend(self.every_pod(direction));
        }
        let selectors = peers
            .iter()
            .filter(|it| is_selector(it) && !is_every_pod(it));
        let pods = selectors.flat_map(|peer| self.pods_of(namespace, peer));
        all.extend(pods.flat_map(|(key, _)| self.ips(key)).map(Into::into));
        all
    }

    /// Packets from a node come from its router. They count as those of the node's own address, if
    /// the block mentions that.
    fn block(&self, mut block: Block, direction: Direction) -> Vec<rules::Peer> {
        let mut routers = Vec::new();
        for Router { ip, node, .. } in &self.world.networks.routers {
            let node = node.filter(|node| node.is_ipv4() == ip.is_ipv4());
            match node.filter(|node| direction == Direction::Ingress && block.range.contains(*node))
            {
                Some(node) if block.contains(node) => routers.push((*ip).into()),
                Some(_) => block.except.push((*ip).into()),
                None => {}
            }
        }
        let Block { range, except } = block;
        routers.push(rules::Peer::Addresses { range, except });
        routers
    }

    /// Stands in for the addresses of all pods.
    fn every_pod(&self, direction: Direction) -> Vec<rules::Peer> {
        if direction == Direction::Ingress {
            return vec![rules::Peer::Container];
        }
        let PodNetworks {
            subnets,
            gateways,
            routers,
        } = self.world.networks;
        let others = || gateways.iter().chain(routers.iter().map(|it| &it.ip));
        let pods_in = |range: &IpNetwork| {
            let except = others().filter(|ip| range.contains(**ip));
            let (range, except) = (*range, except.map(|ip| (*ip).into()).collect());
            rules::Peer::Addresses { range, except }
        };
        subnets.iter().map(pods_in).collect()
    }

    fn ips(&self, pod: &Key) -> impl Iterator<Item = IpAddr> + use<'a> {
        self.world.addresses.get(pod).into_iter().flatten().copied()
    }

    fn pods_of(&self, namespace: &str, peer: &Peer) -> Vec<(&'a Key, &'a Pod)> {
        let namespaces: Vec<&str> = match &peer.namespace_selector {
            None => vec![namespace],
            Some(selector) => {
                let all = self.world.namespaces.iter();
                let all = all.filter(|(_, labels)| selector.matches(labels));
                all.map(|(key, _)| key.name.as_str()).collect()
            }
        };
        let is_meant = |(_, pod): &(&Key, &Pod)| {
            let selector = peer.pod_selector.as_ref();
            selector.is_none_or(|selector| selector.matches(&pod.labels))
        };
        let pods = namespaces.into_iter();
        let pods = pods.flat_map(|namespace| of_namespace(self.world.pods, namespace));
        pods.filter(is_meant).collect()
    }

    /// The rules for the ports that an egress rule refers to by name. The same name can mean another
    /// number in each receiving pod.
    fn to_named_ports(&self, namespace: &str, rule: &Rule) -> Vec<rules::Rule> {
        let mut meant: Vec<(&[NamedPort], IpAddr)> = Vec::new();
        let selectors = rule.peers.iter().filter(|it| is_selector(it));
        for (key, pod) in selectors.flat_map(|peer| self.pods_of(namespace, peer)) {
            meant.extend(self.ips(key).map(|ip| (&pod.ports[..], ip)));
        }
        let blocks = rule.peers.iter().filter_map(|peer| peer.ip_block.as_ref());
        let blocks: Vec<Block> = blocks.filter_map(Block::parse).collect();
        if rule.peers.is_empty() || !blocks.is_empty() {
            let is_in = |ip: &IpAddr| blocks.is_empty() || blocks.iter().any(|it| it.contains(*ip));
            for (key, pod) in self.world.pods {
                meant.extend(self.ips(key).filter(is_in).map(|ip| (&pod.ports[..], ip)));
            }
        }
        let mut peers: BTreeMap<Ports, Vec<rules::Peer>> = BTreeMap::new();
        for (own, ip) in meant {
            for port in rule.ports.iter().filter_map(|port| named(port, own)) {
                peers.entry(port).or_default().push(ip.into());
            }
        }
        let allow = |(port, peers)| rules::Rule {
            ports: Some(vec![port]),
            ..rules::Rule::allow(peers)
        };
        peers.into_iter().map(allow).collect()
    }
}
