//! Chooses a group's operations from its seed, and predicts the tasks that Swarm then runs.
//!
//! Swarm picks slots at random. So a service with tasks of several revisions is neither scaled nor
//! updated in part, which could leave the two swarms with different tasks.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::plan::{Plan, Step, without};
use super::spec::{Attachments, Operation, Plain, Progress, Spec, TARGETS};
use super::swarm::NODES;

/// Returns a plan with at least this many operations. A longer plan begins with the same steps.
pub fn plan(seed: u64, operations: usize) -> Plan {
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        plan: Plan::new(seed),
        services: BTreeMap::new(),
        step: Step::default(),
    };
    let networks = generator.plan.networks.clone();
    generator.add_service(Spec {
        name: format!("client{seed}"),
        networks: networks.map(|network| (network, BTreeSet::new())).into(),
        replicas: NODES,
        max_per_node: Some(1),
        ..Spec::default()
    });
    generator.finish_step();
    while generator.plan.count_operations(generator.plan.steps.len()) < operations {
        generator.choose_operations();
        generator.finish_step();
    }
    generator.plan
}

struct Generator {
    rng: StdRng,
    plan: Plan,
    services: BTreeMap<String, Service>,
    step: Step,
}

#[derive(Clone)]
struct Service {
    spec: Spec,
    /// The spec before the last operation, if that was an update.
    previous: Option<Spec>,
    /// The revision of each task.
    tasks: Vec<u32>,
}

impl Service {
    fn is_stalled(&self) -> bool {
        self.spec.progress == Progress::Unhealthy
            || self.tasks.iter().any(|task| *task != self.spec.revision)
    }
}

impl Generator {
    fn choose_operations(&mut self) {
        let mut names = self.plan.services.clone();
        names.shuffle(&mut self.rng);
        if !(self.rng.random_bool(0.4) && self.move_port(&names[0], &names[1]).is_some()) {
            for name in &names[..self.rng.random_range(1..=names.len())] {
                self.change_service(name);
            }
        }
        if self.rng.random_bool(0.15) {
            let plain = Plain {
                name: self.plan.plain.clone(),
                node: self.rng.random_range(0..NODES),
                networks: self.attachments(),
                link_target: pick(&mut self.rng, &[&self.plan.plain, &names[0]]).clone(),
                link_alias: pick(&mut self.rng, &self.plan.aliases),
            };
            self.step.operations.push(Operation::Run(plain));
        }
        if self.rng.random_bool(0.1) {
            let node = self.rng.random_range(0..NODES);
            self.step.operations.push(Operation::Stall(node));
        }
    }

    fn finish_step(&mut self) {
        let mut step = std::mem::take(&mut self.step);
        for Service { spec, tasks, .. } in self.services.values() {
            step.tasks.extend(tasks);
            let ports = spec.ports.keys().map(|port| (*port, spec.service));
            step.port_owners.extend(ports);
        }
        step.tasks.sort_unstable();
        step.withdrawn.sort_unstable();
        self.plan.steps.push(step);
    }

    fn change_service(&mut self, name: &str) {
        let Some(service) = self.services.get(name).cloned() else {
            return self.create(name);
        };
        let (is_stalled, mut spec) = (service.is_stalled(), service.spec);
        let previous = service.previous.filter(|previous| {
            previous.progress != Progress::Unhealthy
                && previous.ports.keys().all(|port| self.is_free(*port, name))
        });
        match (self.rng.random_range(0..100), previous) {
            (0..12, _) => {
                self.services.remove(name);
                self.step.withdrawn.extend(service.tasks);
                self.step.operations.push(Operation::Remove(spec.name));
                if self.rng.random_bool(0.6) {
                    self.create(name);
                }
            }
            (roll @ 12..50, Some(previous)) if is_stalled || roll < 22 => {
                self.converge(previous, Operation::RollBack);
            }
            (50..80, _) if is_stalled && spec.progress == Progress::Delayed => {
                spec.progress = Progress::Complete;
                self.converge(spec, Operation::Resume);
            }
            (roll, _) if !is_stalled && (roll >= 80 || spec.replicas == 0) => {
                let mut counts = vec![0, 1, 1, 2, 2, 3];
                counts.retain(|count| *count != spec.replicas);
                spec.replicas = pick(&mut self.rng, &counts);
                self.converge(spec, Operation::Scale);
            }
            _ => {
                for _ in 0..self.rng.random_range(1..=2) {
                    self.mutate(&mut spec);
                }
                self.update(spec);
            }
        }
    }

    fn create(&mut self, name: &str) {
        let mut spec = Spec {
            name: name.to_owned(),
            networks: self.attachments(),
            replicas: self.rng.random_range(1..=2),
            is_dnsrr: self.rng.random_bool(0.2),
            ..Spec::default()
        };
        if self.rng.random_bool(0.5) {
            self.change_port(&mut spec);
        }
        self.add_service(spec);
    }

    fn add_service(&mut self, mut spec: Spec) {
        spec.revision = self.plan.specs.len() as u32;
        spec.service = spec.revision;
        self.plan.specs.push(spec.clone());
        self.converge(spec, Operation::Create);
    }

    /// Returns `None` and changes nothing unless both services exist, and the first has a port.
    fn move_port(&mut self, from: &str, to: &str) -> Option<()> {
        let mut from = self.services.get(from)?.spec.clone();
        let mut to = self.services.get(to)?.spec.clone();
        let (port, _) = from.ports.pop_first()?;
        to.ports.insert(port, pick(&mut self.rng, &TARGETS));
        to.is_dnsrr = false;
        self.update(from);
        self.update(to);
        Some(())
    }

    fn mutate(&mut self, spec: &mut Spec) {
        match self.rng.random_range(0..10) {
            0..3 => self.change_port(spec),
            3..7 => (spec.networks.values_mut()).for_each(|aliases| *aliases = self.aliases()),
            7..9 => spec.networks = self.attachments(),
            _ => {
                // Swarm refuses ingress ports without a VIP.
                spec.is_dnsrr = !spec.is_dnsrr;
                spec.ports.clear();
            }
        }
    }

    /// Adds a port, changes its target, or removes it.
    fn change_port(&mut self, spec: &mut Spec) {
        let port = pick(&mut self.rng, &self.plan.ports);
        let target = pick(&mut self.rng, &TARGETS);
        if self.is_free(port, &spec.name) && spec.ports.remove(&port) != Some(target) {
            spec.ports.insert(port, target);
            spec.is_dnsrr = false;
        }
    }

    /// Whether no service has the port, except for the named one.
    fn is_free(&self, port: u16, name: &str) -> bool {
        let mut specs = self.services.values().map(|service| &service.spec);
        specs.all(|spec| spec.name == name || !spec.ports.contains_key(&port))
    }

    fn attachments(&mut self) -> Attachments {
        let networks = self.plan.networks[pick(&mut self.rng, &[0..1, 1..2, 0..2])].to_vec();
        let networks = networks.into_iter();
        networks.map(|network| (network, self.aliases())).collect()
    }

    fn aliases(&mut self) -> BTreeSet<String> {
        let aliases = self.plan.aliases.iter().zip([0.45, 0.25, 0.15, 0.1]);
        let chosen = aliases.filter(|(_, probability)| self.rng.random_bool(*probability));
        chosen.map(|(alias, _)| alias.clone()).collect()
    }

    fn update(&mut self, mut spec: Spec) {
        let old = self.services[&spec.name].clone();
        spec.revision = self.plan.specs.len() as u32;
        spec.starts_first = self.rng.random_bool(0.5);
        spec.progress = match self.rng.random_range(0..4) {
            _ if old.is_stalled() || spec.replicas == 0 => Progress::Complete,
            0 => Progress::Unhealthy,
            1 | 2 if spec.replicas > 1 => Progress::Delayed,
            _ => Progress::Complete,
        };
        let tasks = match spec.progress {
            Progress::Complete => vec![spec.revision; spec.replicas],
            Progress::Unhealthy if spec.starts_first => [&old.tasks[..], &[spec.revision]].concat(),
            _ => [&old.tasks[1..], &[spec.revision]].concat(),
        };
        self.plan.specs.push(spec.clone());
        let previous = Some(old.spec);
        self.record(
            Service {
                spec,
                previous,
                tasks,
            },
            Operation::Update,
        );
    }

    /// Records an operation after which all tasks have this spec.
    fn converge(&mut self, spec: Spec, operation: fn(Spec) -> Operation) {
        let (previous, tasks) = (None, vec![spec.revision; spec.replicas]);
        self.record(
            Service {
                spec,
                previous,
                tasks,
            },
            operation,
        );
    }

    fn record(&mut self, new: Service, operation: fn(Spec) -> Operation) {
        if let Some(old) = self.services.get(&new.spec.name) {
            let withdrawn = without(&old.tasks, &new.tasks);
            if !new.spec.starts_first && !withdrawn.is_empty() {
                self.step.waiting.extend(without(&new.tasks, &old.tasks));
            }
            self.step.withdrawn.extend(withdrawn);
        }
        self.step.operations.push(operation(new.spec.clone()));
        self.services.insert(new.spec.name.clone(), new);
    }
}

fn pick<T: Clone>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}
