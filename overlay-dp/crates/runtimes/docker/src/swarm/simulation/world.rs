//! The true state of a swarm and its cluster, and what an operator or an accident does to it.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::cluster_state::{Secrets, StateMachine};
use overlay_core::model::{Host, HostId};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::installation::{Release, Role, Settings};

/// Three managers and a worker. A machine's number is the id of its host and of its node.
pub const MACHINES: [u64; 4] = [1, 2, 3, 4];

/// What Swarm stores.
#[derive(Clone, Debug)]
pub struct Swarm {
    pub nodes: BTreeMap<u64, Role>,
    /// The id of each network, by its name.
    pub networks: BTreeMap<&'static str, String>,
}

pub struct World {
    pub rng: StdRng,
    pub has_faults: bool,
    pub swarm: Swarm,
    /// Swarm before the last event, for stale lists.
    pub stale: Swarm,
    pub settings: Settings,
    pub hosts: BTreeMap<u64, Role>,
    /// Each machine's copy of `hosts`.
    pub copies: BTreeMap<u64, BTreeMap<u64, Role>>,
    /// Has the cluster's networks.
    pub state: StateMachine,
    /// The number of changes of `state`.
    pub serial: u64,
    /// The number of rotations of the managers' token.
    pub proof: u64,
    /// Who knows which current token.
    pub known_tokens: BTreeSet<(u64, Role)>,
    pub lost: BTreeSet<u64>,
    /// The machines whose agents only reach each other. Swarm's ports stay open.
    pub cut_off: BTreeSet<u64>,
    /// The kinds of steps after which a round has failed.
    pub interrupted: BTreeSet<String>,
}

pub fn host(machine: u64, role: Role) -> Host {
    Host {
        id: HostId(machine),
        name: format!("host{machine}"),
        vtep: [192, 0, 2, machine as u8].into(),
        data_port: 4790,
        esp_port: 4500,
        control_port: 2377,
        gossip_port: 7947,
        manager: role == Role::Manager,
    }
}

pub fn managers(roles: &BTreeMap<u64, Role>) -> BTreeSet<u64> {
    roles
        .iter()
        .filter(|(_, role)| **role == Role::Manager)
        .map(|(machine, _)| *machine)
        .collect()
}

impl World {
    /// A swarm just after its installation.
    pub fn new(seed: u64) -> World {
        let roles = |last| {
            BTreeMap::from(MACHINES.map(|machine| {
                (
                    machine,
                    if machine <= last {
                        Role::Manager
                    } else {
                        Role::Worker
                    },
                )
            }))
        };
        let (swarm, mut settings) = (
            Swarm {
                nodes: roles(3),
                networks: BTreeMap::new(),
            },
            Settings::default(),
        );
        settings.follow = true;
        settings.installed = Some(Release {
            image: String::new(),
            options: Vec::new(),
        });
        World {
            rng: StdRng::seed_from_u64(seed),
            has_faults: false,
            stale: swarm.clone(),
            swarm,
            settings,
            hosts: roles(1),
            copies: BTreeMap::new(),
            state: StateMachine::new(host(1, Role::Manager), Secrets::default(), [0xfd; 6], 1),
            serial: 0,
            proof: 0,
            known_tokens: BTreeSet::new(),
            lost: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            interrupted: BTreeSet::new(),
        }
    }

    pub fn is_faulty(&mut self, probability: f64) -> bool {
        self.has_faults && self.rng.random_bool(probability)
    }

    pub fn reaches(&self, one: u64, other: u64) -> bool {
        let is_up = |machine| self.hosts.contains_key(&machine) && !self.lost.contains(&machine);
        is_up(one) && is_up(other) && self.cut_off.contains(&one) == self.cut_off.contains(&other)
    }

    pub fn reaches_most(&self, machine: u64, voters: &BTreeSet<u64>) -> bool {
        2 * voters
            .iter()
            .filter(|voter| self.reaches(machine, **voter))
            .count()
            > voters.len()
    }

    pub fn has_quorum(&self, machine: u64) -> bool {
        self.reaches_most(machine, &managers(&self.hosts))
    }

    /// Spreads the cluster state by gossip, and the tokens to all who are entitled to them.
    pub fn replicate(&mut self) {
        let is_current = |machine: &u64| {
            self.has_quorum(*machine) || self.copies.get(machine) == Some(&self.hosts)
        };
        let sources = Vec::from_iter(MACHINES.into_iter().filter(is_current));
        for machine in MACHINES {
            if sources.iter().any(|source| self.reaches(machine, *source)) {
                self.copies.insert(machine, self.hosts.clone());
            }
        }
        for manager in managers(&self.hosts) {
            self.known_tokens
                .extend([(manager, Role::Manager), (manager, Role::Worker)]);
        }
        self.known_tokens
            .extend(self.swarm.nodes.keys().map(|node| (*node, Role::Worker)));
    }

    /// One of Swarm's lists as a manager gets it: possibly stale, or with entries missing.
    pub fn list(&mut self) -> Swarm {
        let mut list = if self.is_faulty(0.2) {
            self.stale.clone()
        } else {
            self.swarm.clone()
        };
        list.nodes.retain(|_, _| !self.is_faulty(0.05));
        list.networks.retain(|_, _| !self.is_faulty(0.2));
        list
    }

    /// Lets something happen that spares one manager of both the swarm and the cluster.
    pub fn next_event(&mut self) {
        self.stale = self.swarm.clone();
        let both = &(&managers(&self.swarm.nodes) & &managers(&self.hosts)) - &self.lost;
        let current = both
            .into_iter()
            .filter(|machine| self.copies[machine] == self.hosts);
        let survivor = current.choose(&mut self.rng);
        let others = self
            .swarm
            .nodes
            .keys()
            .copied()
            .filter(|node| survivor.is_some_and(|survivor| survivor != *node));
        let (machine, name) = (
            others.choose(&mut self.rng),
            ["front", "back"][self.rng.random_range(0..2)],
        );
        let event = self.rng.random_range(0..10);
        println!("event {event} with {machine:?}");
        match (event, machine) {
            (0, Some(machine)) => self.swarm.nodes.extend([(machine, Role::Manager)]),
            (1 | 2, Some(machine)) => self.swarm.nodes.extend([(machine, Role::Worker)]),
            (3, Some(machine)) => self.swarm.nodes.retain(|node, _| *node != machine),
            (4, Some(machine)) => self.lost.extend([machine]),
            // As after `docker swarm init --force-new-cluster`.
            (5, Some(_)) => {
                self.lost.extend(
                    managers(&self.swarm.nodes)
                        .into_iter()
                        .filter(|node| Some(*node) != survivor),
                );
                self.remove_lost_nodes();
            }
            (6 | 7, _) => {
                self.cut_off = MACHINES.into_iter().filter(|_| self.rng.random()).collect()
            }
            (8, _) => drop(self.swarm.networks.remove(name)),
            _ => drop(
                self.swarm
                    .networks
                    .insert(name, self.rng.random::<u32>().to_string()),
            ),
        }
    }

    pub fn remove_lost_nodes(&mut self) {
        self.swarm.nodes.retain(|node, _| !self.lost.contains(node));
    }
}
