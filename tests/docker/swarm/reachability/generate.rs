//! Chooses a stack, and its update, from a seed.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::NODES;
use super::machine::Protocol;
use super::stack::{Network, Place, Policy, Ports, Service, Stack};

const NETWORKS: [&str; 3] = ["front", "back", "admin"];
const SERVICES: [&str; 4] = ["proxy", "api", "db", "cron"];
/// Nested ranges of the machine outside, and ranges with the nodes, Docker's bridges and the containers.
const RANGES: [&str; 8] = [
    "203.0.113.0/24",
    "203.0.113.9",
    "203.0.113.128/25",
    "198.51.100.0/24",
    "0.0.0.0/0",
    "10.0.0.0/8",
    "10.0.1.0/24",
    "172.16.0.0/12",
];
/// The widest ranges also have the published ports' numbers.
const PORTS: [&str; 7] = [
    "80",
    "443",
    "8000-8001",
    "8001-8002",
    "80,8002",
    "81-8000",
    "8001-65535",
];

/// Returns the stack as it is first deployed, and after its update.
pub fn revisions(seed: u64) -> [Stack; 2] {
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        stack: Stack {
            seed,
            networks: Vec::new(),
            services: Vec::new(),
        },
        policies: 0,
    };
    generator.create();
    let first = generator.stack.clone();
    generator.update();
    [first, generator.stack]
}

struct Generator {
    rng: StdRng,
    stack: Stack,
    /// The number of policies so far.
    policies: usize,
}

impl Generator {
    fn create(&mut self) {
        for (index, key) in NETWORKS.into_iter().enumerate().take(self.pick(&[2, 2, 3])) {
            let default = self.pick(&["allow", "allow", "allow", "deny", "audit"]);
            let subnet = format!("10.{}.{index}.0/24", 100 + self.stack.seed % 100);
            self.stack.networks.push(Network {
                key,
                is_internal: index > 0 && self.rng.random_bool(0.35),
                subnet: self.rng.random_bool(0.5).then_some(subnet),
                default,
                has_default_by_command: default != "allow" && self.rng.random_bool(0.5),
            });
        }
        for (index, key) in SERVICES
            .into_iter()
            .enumerate()
            .take(self.pick(&[3, 3, 3, 4]))
        {
            let node = self.rng.random_range(1..=NODES);
            self.stack.services.push(Service {
                key,
                networks: BTreeSet::new(),
                node: self.rng.random_bool(0.85).then_some(node),
                has_vip: self.rng.random_bool(0.85),
                ports: Vec::new(),
                policies: Vec::new(),
            });
            self.connect(index);
        }
        for index in 0..self.stack.services.len() {
            for (is_egress, counts) in [(false, [0, 1, 2, 2, 3, 4]), (true, [0, 0, 0, 1, 2, 4])] {
                for _ in 0..self.pick(&counts) {
                    let place = self.pick(&[
                        Place::ContainerLabel,
                        Place::ContainerLabel,
                        Place::ServiceLabel,
                        Place::Command,
                    ]);
                    self.add_policy(index, is_egress, place);
                }
            }
        }
    }

    /// Some services get new tasks, and the policies of the others change while they run.
    fn update(&mut self) {
        let count = self.stack.services.len();
        let is_replaced = Vec::from_iter((0..count).map(|_| self.rng.random_bool(0.3)));
        for index in (0..count).filter(|index| is_replaced[*index]) {
            self.connect(index);
        }
        for (index, is_replaced) in is_replaced.into_iter().enumerate() {
            let mut places = vec![Place::ServiceLabel, Place::Command];
            places.extend(is_replaced.then_some(Place::ContainerLabel));
            let mut policies = std::mem::take(&mut self.stack.services[index].policies);
            policies.retain(|policy| {
                let is_removed = places.contains(&policy.place) && self.rng.random_bool(0.5);
                !is_removed && self.is_valid(index, policy)
            });
            self.stack.services[index].policies = policies;
            for _ in 0..self.rng.random_range(0..=2) {
                let (is_egress, place) = (self.rng.random_bool(0.35), self.pick(&places));
                self.add_policy(index, is_egress, place);
            }
        }
    }

    /// Chooses a service's networks and published ports.
    fn connect(&mut self, index: usize) {
        let mut networks = self.stack.networks.clone();
        // Swarm only creates the networks that a service uses.
        let own = networks[index % networks.len()].key;
        networks.retain(|network| network.key == own || self.rng.random_bool(0.55));
        let Service { node, has_vip, .. } = self.stack.services[index];
        let mut ports = Vec::new();
        // With only internal networks, Docker's ingress would serve the ports, which needs IPVS.
        if networks.iter().any(|network| !network.is_internal) && self.rng.random_bool(0.65) {
            let first = 10_000 + (self.stack.seed % 500) as u16 * 40 + index as u16 * 10;
            for (offset, target, count) in [(0, 80, 1), (1, 443, 1), (2, 8000, 3)] {
                let is_host_mode = count == 1 && node.is_some() && self.rng.random_bool(0.25);
                let protocol = self.pick(&[Protocol::Tcp, Protocol::Tcp, Protocol::Udp]);
                if (has_vip || is_host_mode) && self.rng.random_bool(0.7) {
                    ports.push(Ports {
                        protocol,
                        published: first + offset,
                        target,
                        count,
                        is_host_mode,
                    });
                }
            }
        }
        let service = &mut self.stack.services[index];
        service.networks = networks.iter().map(|network| network.key).collect();
        service.ports = ports;
    }

    fn add_policy(&mut self, index: usize, is_egress: bool, place: Place) {
        let own = Vec::from_iter(self.stack.services[index].networks.iter().copied());
        let has_network = place == Place::Command || self.rng.random_bool(0.3);
        let network = has_network.then(|| self.pick(&own));
        let peer = self.peer(index, is_egress);
        let mut options = match self.rng.random_range(0..10) {
            0..3 => String::new(),
            3..5 => format!(" --proto {}", self.pick(&["tcp", "udp", "icmp"])),
            5..8 => format!(" --proto tcp --port {}", self.pick(&PORTS)),
            _ => format!(" --port {}/udp", self.pick(&PORTS)),
        };
        if !peer.starts_with("dns:") && self.rng.random_bool(0.35) {
            options += " --action deny";
        }
        if self.rng.random_bool(0.1) {
            options += " --audit";
        }
        self.policies += 1;
        let name = format!("p{}", self.policies);
        let policy = Policy {
            name,
            place,
            is_egress,
            peer,
            network,
            options,
        };
        if self.is_valid(index, &policy) {
            self.stack.services[index].policies.push(policy);
        }
    }

    fn peer(&mut self, index: usize, is_egress: bool) -> String {
        let services = &self.stack.services;
        let others = services
            .iter()
            .filter(|other| other.key != services[index].key);
        let others = Vec::from_iter(others.map(|other| format!("service:{}", other.key)));
        let subnets = self
            .stack
            .networks
            .iter()
            .flat_map(|network| &network.subnet);
        let mut containers = Vec::from_iter(subnets.cloned());
        containers.extend(["any".to_owned(), format!("stack:{}", self.stack.name())]);
        match self.rng.random_range(0..if is_egress { 11 } else { 10 }) {
            0..3 => self.pick(&others),
            3..5 => self.pick(&containers),
            5..7 => "outside".to_owned(),
            7..10 => self.pick(&RANGES).to_owned(),
            _ => self
                .pick(&["dns:pay.example.test", "dns:*.example.test"])
                .to_owned(),
        }
    }

    /// Whether the service is on the policy's network, and shares one with a service that it names.
    fn is_valid(&self, index: usize, policy: &Policy) -> bool {
        let mut services = self.stack.services.iter();
        let peer = services.find(|peer| policy.peer.strip_prefix("service:") == Some(peer.key));
        self.stack.services[index].networks.iter().any(|key| {
            policy.network.is_none_or(|only| only == *key)
                && peer.is_none_or(|peer| peer.networks.contains(key))
        })
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())].clone()
    }
}
