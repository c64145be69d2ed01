//! Faults, and what must hold once they are over.

use std::collections::BTreeMap;

use overlay_core::model::Endpoint;
use rand::RngExt;

use super::{State, Traffic, View, World};

impl World {
    /// Kills the agent, or with `dark` the whole host.
    pub fn kill(&mut self, n: usize, dark: bool) {
        self.nodes[n].state = if dark { State::Dark } else { State::Stopped };
        self.nodes[n].timer = None;
        self.measured.died.insert(n, self.now);
        for peer in self.nodes[n].linked.clone() {
            self.silence(n, peer);
        }
    }

    /// Starts the agent again. A host that was dark has lost its containers. On others, those that
    /// ended meanwhile aren't published again.
    pub fn restart(&mut self, n: usize) {
        for peer in self.nodes[n].linked.clone() {
            self.close(n, peer);
        }
        self.measured.died.remove(&n);
        if self.nodes[n].state == State::Dark {
            self.nodes[n].has.clear();
            self.nodes[n].used.clear();
            self.nodes[n].policies.clear();
        }
        let (spec, seed) = (self.spec, self.rng.random());
        self.nodes[n].restart(&spec, self.now, seed);
        self.begin(n);
        if self.is_manager(n) {
            self.hear_managers(n);
        }
        let has: Vec<Endpoint> = self.nodes[n].has.values().cloned().collect();
        for endpoint in has {
            self.publish(n, endpoint);
        }
    }

    /// From now on, hosts of different groups can't reach each other.
    pub fn partition(&mut self, group: impl Fn(usize) -> u8) {
        let before = self.groups.clone();
        self.groups = (0..self.nodes.len()).map(group).collect();
        for a in 0..self.nodes.len() {
            for b in self.nodes[a].linked.clone() {
                if a < b && self.is_cut(a, b) && before[a] == before[b] {
                    self.silence(a, b);
                }
            }
        }
    }

    /// From now on, two hosts can't reach each other.
    pub fn cut(&mut self, a: usize, b: usize) {
        self.cuts.extend([(a, b), (b, a)]);
        self.silence(a, b);
    }

    /// From now on, all hosts reach each other.
    pub fn heal(&mut self) {
        self.groups.fill(0);
        self.cuts.clear();
        for n in 0..self.nodes.len() {
            self.hear_managers(n);
        }
    }

    /// Whether packets from host `a` can't reach host `b`.
    pub fn is_cut(&self, a: usize, b: usize) -> bool {
        self.groups[a] != self.groups[b] || self.cuts.contains(&(a, b))
    }

    /// Whether the agent of host `n` runs.
    pub fn runs(&self, n: usize) -> bool {
        self.nodes[n].state == State::Runs
    }

    /// How many running hosts don't know that a host that concerns them is dead.
    pub fn unaware(&self, dead: usize) -> usize {
        let dead = self.nodes[dead].id;
        let running = self.nodes.iter().filter(|node| node.state == State::Runs);
        let unaware = running.filter(|node| node.depends_on(dead) && node.considers_up(dead));
        unaware.count()
    }

    /// Whether every running agent sees exactly what the members have in its networks, considers
    /// exactly the running ones of those that concern it up, and has the managers' cluster state.
    pub fn converged(&self) -> Result<(), String> {
        for (n, node) in self.nodes.iter().enumerate() {
            let member = self.managers.state().host(node.id).is_some();
            if node.state != State::Runs || !member {
                continue;
            }
            let state = node.known.state();
            if state.version() != self.managers.state().version() {
                return Err(format!("{n} has old state: {:?}", state.version()));
            }
            let mut expected = BTreeMap::new();
            let mut groups = BTreeMap::new();
            for (m, other) in self.nodes.iter().enumerate() {
                let member = self.managers.state().host(other.id).is_some();
                if m == n || !member {
                    continue;
                }
                let runs = other.state == State::Runs;
                if node.depends_on(other.id) && node.considers_up(other.id) != runs {
                    let state = node.swim.state(other.id);
                    return Err(format!("{m} is {:?}, at {n} {state:?}", other.state));
                }
                if other.state != State::Dark {
                    let wanted = other.has.iter().filter(|((vni, _), _)| node.is_in(*vni));
                    expected.extend(
                        wanted.map(|((vni, name), e)| ((*vni, other.id, name.clone()), e.clone())),
                    );
                    for vni in other.networks().into_iter().filter(|vni| node.is_in(*vni)) {
                        groups.insert((vni, other.id), other.joined_groups(vni));
                    }
                }
            }
            if node.view != expected {
                let differs = |a: &View, b: &View| {
                    let only = a.iter().filter(|(key, e)| b.get(*key) != Some(*e));
                    only.map(|(key, _)| key.clone()).take(3).collect::<Vec<_>>()
                };
                let ghosts = differs(&node.view, &expected);
                let missing = differs(&expected, &node.view);
                return Err(format!("at {n}: ghosts {ghosts:?}, missing {missing:?}"));
            }
            if self.spec.views && node.groups != groups {
                return Err(format!("at {n}: groups {:?}, not {groups:?}", node.groups));
            }
        }
        Ok(())
    }

    /// Panics if two containers have the same address.
    pub fn check_addresses(&self) {
        let mut owners = BTreeMap::new();
        for node in &self.nodes {
            for ((_, name), endpoint) in &node.has {
                let address = (endpoint.network_id, endpoint.ips[0]);
                let before = owners.insert(address, (node.id, name));
                assert_eq!(before, None, "seed {}: {:?}", self.spec.seed, endpoint.ips);
            }
        }
    }

    /// What all hosts have sent.
    pub fn traffic(&self) -> Traffic {
        let all = self.nodes.iter().map(|node| node.sent);
        all.fold(Traffic::default(), |sum, one| sum + one)
    }
}
