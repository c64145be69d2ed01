//! A group's steps, and the names, addresses and ports that its seed gives it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use super::spec::{Operation, Spec};

/// The revision of the clients' service, which never changes.
pub const CLIENTS: u32 = 0;

/// Everything that happens to a group.
pub struct Plan {
    pub seed: u64,
    pub networks: [String; 2],
    pub services: [String; 3],
    pub plain: String,
    /// The names that serve as aliases and links.
    pub aliases: [String; 4],
    pub ports: [u16; 2],
    /// The spec of each revision.
    pub specs: Vec<Spec>,
    pub steps: Vec<Step>,
}

/// Operations that are applied together, and their outcome. Tasks are given by their sorted revisions.
#[derive(Default)]
pub struct Step {
    pub operations: Vec<Operation>,
    /// The tasks that Swarm withdraws.
    pub withdrawn: Vec<u32>,
    /// The tasks that only start when the withdrawn ones have ended.
    pub waiting: Vec<u32>,
    /// All tasks at the end.
    pub tasks: Vec<u32>,
    /// For each published port, the service whose spec has it at the end.
    pub port_owners: BTreeMap<u16, u32>,
}

impl Plan {
    /// A plan without steps.
    pub fn new(seed: u64) -> Self {
        let networks = ["back", "front"].map(|name| format!("{name}{seed}"));
        let services = ["a", "b", "c"].map(|name| format!("{name}{seed}"));
        let qualified = format!("{}.{}", services[0], networks[0]);
        Self {
            seed,
            aliases: ["db".into(), "api".into(), qualified, services[1].clone()],
            networks,
            services,
            plain: format!("plain{seed}"),
            ports: [8000, 9000].map(|base| base + u16::from(seed as u8)),
            specs: Vec::new(),
            steps: Vec::new(),
        }
    }

    /// Each network with the first address of its /24.
    pub fn subnets(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        let subnets = [100, 101].map(|second| Ipv4Addr::new(10, second, self.seed as u8, 0));
        self.networks.iter().map(String::as_str).zip(subnets)
    }

    /// The group's network that contains an address.
    pub fn network_of(&self, ip: Ipv4Addr) -> Option<&str> {
        let mut subnets = self.subnets();
        let found = subnets.find(|(_, subnet)| subnet.octets()[..3] == ip.octets()[..3]);
        found.map(|(network, _)| network)
    }

    /// The names that the clients look up.
    pub fn names(&self) -> Vec<String> {
        let mut names = vec![self.plain.clone()];
        for name in self.services.iter().chain(&self.aliases[..2]) {
            names.extend([name.clone(), format!("tasks.{name}")]);
            names.extend(
                self.networks
                    .iter()
                    .map(|network| format!("{name}.{network}")),
            );
        }
        names
    }

    /// The number of operations in the first `steps` steps.
    pub fn count_operations(&self, steps: usize) -> usize {
        let steps = self.steps[..steps].iter();
        steps.map(|step| step.operations.len()).sum()
    }
}

/// Removes one task from `tasks` for each one in `others`.
pub fn without(tasks: &[u32], others: &[u32]) -> Vec<u32> {
    let mut rest = tasks.to_vec();
    for other in others {
        if let Some(index) = rest.iter().position(|task| task == other) {
            rest.remove(index);
        }
    }
    rest
}
