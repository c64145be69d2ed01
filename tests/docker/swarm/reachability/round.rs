//! Takes some stacks through all steps, and probes them after each.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::UdpSocket;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_lab::NameServer;

use super::generate;
use super::machine::{Kind, Machine};
use super::oracle::DOMAIN;
use super::probe::{self, Expected, Probe, Violation};
use super::scene::{Oracles, Scene};
use super::stack::{Form, STRANGER, Stack};
use super::swarm::{self, Surroundings, Task};
use crate::docker::swarm::bed::{Bed, wait_slowly};

const MANAGER: usize = 1;
const WORKER: usize = 2;
/// How long changed policies may take to reach all nodes.
const PROPAGATION: Duration = Duration::from_secs(20);
/// The other hosts notice a missing agent within this time.
const ABSENCE: Duration = Duration::from_secs(5);
/// The most tasks of a round whose addresses are reused.
const STRANGERS: usize = 3;

/// The result of a round.
#[derive(Default)]
pub struct Outcome {
    pub failed_seeds: BTreeSet<u64>,
    probes: usize,
    /// Of these.
    arriving: usize,
    forged: usize,
}

/// The running stacks.
struct Deployment<'a> {
    stacks: &'a [Stack],
    oracles: Vec<Oracles>,
    tasks: Vec<Task>,
    surroundings: Surroundings,
}

/// What was expected of some probes, and their violations.
struct Results {
    counts: Outcome,
    violations: Vec<Violation>,
}

/// Runs the stacks with these seeds, and removes them. Prints the violations.
pub fn run(bed: &mut Bed, seeds: Range<u64>) -> Result<Outcome> {
    let revisions = seeds.map(generate::revisions);
    let (first, updated): (Vec<_>, Vec<_>) =
        revisions.map(|[first, updated]| (first, updated)).unzip();
    let (manager, mut outcome) = (bed.lab.host(MANAGER), Outcome::default());

    swarm::deploy(bed, &first)?;
    run_commands(bed, &[], &first)?;
    let running = Deployment::open(bed, &first)?;
    outcome.add(
        bed,
        "after the deployment",
        &running,
        running.probe_after_change()?,
    );

    bed.kill_agent(MANAGER);
    // Only the cluster's state goes back in time. The node keeps its containers.
    let snapshot = bed.lab.snapshot(MANAGER)?.of("cluster");
    std::thread::sleep(ABSENCE);
    outcome.add(
        bed,
        "without the manager's agent",
        &running,
        running.probe()?,
    );
    bed.start_agent(MANAGER, "")?;
    drop(running);

    // Even if the update changes nothing in the cluster, the snapshot is outdated now.
    wait_slowly("the manager leads", || {
        manager.overlay("token rotate").map(|_| true)
    })?;
    swarm::deploy(bed, &updated)?;
    run_commands(bed, &first, &updated)?;
    let running = Deployment::open(bed, &updated)?;
    outcome.add(
        bed,
        "after the update",
        &running,
        running.probe_after_change()?,
    );

    bed.kill_agent(MANAGER);
    snapshot.roll_back()?;
    bed.start_agent(MANAGER, "")?;
    recover(bed)?;
    running.look_up_names()?;
    outcome.add(bed, "after a recovery", &running, running.probe()?);
    drop(running);

    // What the commands have set must apply again by itself.
    swarm::remove(bed, &updated)?;
    swarm::deploy(bed, &updated)?;
    let mut running = Deployment::open(bed, &updated)?;
    running.look_up_names()?;
    outcome.add(
        bed,
        "after 'stack rm' and 'deploy'",
        &running,
        running.probe()?,
    );

    bed.kill_agent(WORKER);
    std::thread::sleep(ABSENCE);
    outcome.add(
        bed,
        "without the worker's agent",
        &running,
        running.probe()?,
    );
    let strangers = running.reuse_addresses(bed)?;
    outcome.add(
        bed,
        "without the worker's agent",
        &running,
        running.probe_strangers()?,
    );
    bed.start_agent(WORKER, "")?;
    drop(running);

    for name in strangers {
        bed.docker(MANAGER).docker(&format!("rm -f {name}"))?;
    }
    swarm::remove(bed, &updated)?;
    run_commands(bed, &updated, &[])?;
    Ok(outcome)
}

/// Undoes the commands that only the old stacks have, and runs those that only the new ones have.
fn run_commands(bed: &Bed, old: &[Stack], new: &[Stack]) -> Result<()> {
    let [old, new] =
        [old, new].map(|stacks| BTreeSet::from_iter(stacks.iter().flat_map(Stack::commands)));
    let undone = old.difference(&new).map(|(_, undo)| undo);
    for line in undone.chain(new.difference(&old).map(|(command, _)| command)) {
        bed.lab.host(MANAGER).overlay(line)?;
    }
    Ok(())
}

/// Merges the worker's later state into that of the manager.
fn recover(bed: &Bed) -> Result<()> {
    let status = |node| bed.lab.host(node).overlay_json("cluster status");
    wait_slowly("the manager has noticed the later state", || {
        Ok(status(MANAGER)?["conflicts"][0].is_object())
    })?;
    let report = bed.lab.host(MANAGER).overlay("cluster recover --force")?;
    ensure!(report.contains("The cluster is recovered"), "{report}");
    wait_slowly("both nodes have the same state", || {
        let [manager, worker] = [status(MANAGER)?, status(WORKER)?];
        Ok(manager["conflicts"][0].is_null() && manager["version"] == worker["version"])
    })?;
    // The manager has enforced its outdated state so far.
    wait_slowly("the manager has applied it", || {
        Ok(bed.lab.host(MANAGER).differences()?.is_empty())
    })
}

impl<'a> Deployment<'a> {
    fn open(bed: &Bed, stacks: &'a [Stack]) -> Result<Deployment<'a>> {
        let oracles = stacks.iter().map(|stack| {
            Ok(Oracles {
                checked: swarm::check(bed, stack, Form::Checked)?,
                extended: swarm::check(bed, stack, Form::Extended)?,
            })
        });
        Ok(Deployment {
            stacks,
            oracles: oracles.collect::<Result<_>>()?,
            tasks: swarm::tasks(bed, stacks)?,
            surroundings: Surroundings::open(bed)?,
        })
    }

    /// Lets the tasks with `dns:` policies ask Docker's resolver, which opens the name's address for them.
    fn look_up_names(&self) -> Result<()> {
        for task in self.tasks.iter().filter(|task| task.bridge().is_some()) {
            let stacks = self.stacks.iter().filter(|stack| stack.seed == task.seed);
            let services = stacks
                .flat_map(|stack| &stack.services)
                .filter(|service| service.key == task.key);
            let mut policies = services.flat_map(|service| &service.policies);
            if policies.any(|policy| policy.peer.starts_with("dns:")) {
                let socket = task
                    .machine
                    .ns
                    .within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
                socket.set_read_timeout(Some(Duration::from_secs(5)))?;
                socket.send_to(&NameServer::query(DOMAIN), "127.0.0.11:53")?;
                // The policies may forbid the lookup. If it fails otherwise, the probes show that.
                let _ = socket.recv(&mut [0; 512]);
            }
        }
        Ok(())
    }

    /// Policies of running tasks change a moment after the command. All must be right at once, and in time.
    fn probe_after_change(&self) -> Result<Results> {
        let deadline = Instant::now() + PROPAGATION;
        loop {
            let is_last = Instant::now() > deadline;
            self.look_up_names()?;
            let results = self.probe()?;
            if results.violations.is_empty() || is_last {
                return Ok(results);
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    fn probe(&self) -> Result<Results> {
        let (scenes, mut probes) = (self.scenes(), Vec::new());
        for scene in &scenes {
            probes.extend(scene.probes()?);
        }
        self.send(&probes)
    }

    fn probe_strangers(&self) -> Result<Results> {
        let scenes = self.scenes();
        self.send(&Vec::from_iter(
            scenes.iter().flat_map(Scene::probes_of_stranger),
        ))
    }

    fn scenes(&self) -> Vec<Scene<'_>> {
        let stacks = self.stacks.iter().zip(&self.oracles);
        let (tasks, surroundings) = (&self.tasks, &self.surroundings);
        stacks
            .map(|(stack, oracles)| Scene {
                stack,
                oracles,
                tasks,
                surroundings,
            })
            .collect()
    }

    fn send(&self, probes: &[Probe<'_>]) -> Result<Results> {
        let Surroundings {
            nodes,
            router,
            outside,
            ..
        } = &self.surroundings;
        let tasks = self.tasks.iter().map(|task| &task.machine);
        let machines: Vec<&Machine> = tasks.chain(nodes).chain([router, outside]).collect();
        Ok(Results {
            counts: Outcome {
                probes: probes.len(),
                arriving: probes
                    .iter()
                    .filter(|probe| probe.expected == Expected::Arrives)
                    .count(),
                forged: probes.iter().filter(|probe| probe.is_forged).count(),
                ..Outcome::default()
            },
            violations: probe::send(&machines, probes)?,
        })
    }

    /// Gives plain containers the addresses of tasks on the manager. Returns their names.
    fn reuse_addresses(&mut self, bed: &Bed) -> Result<Vec<String>> {
        let stacks = self.stacks.iter().zip(&self.oracles);
        let chosen = stacks
            .filter_map(|(stack, oracles)| Some((stack, privileged_service(stack, oracles)?)));
        let mut names = Vec::new();
        for (stack, (key, network)) in chosen.take(STRANGERS) {
            let is_replaced = |task: &mut Task| task.seed == stack.seed && task.key == key;
            for task in Vec::from_iter(self.tasks.extract_if(.., is_replaced)) {
                self.tasks
                    .push(swarm::replace_by_stranger(bed, stack, task, network)?);
                names.push(stack.qualified(STRANGER));
            }
        }
        Ok(names)
    }
}

/// A service on the manager that may exchange more with a task on the worker than a stranger may, with that network.
fn privileged_service(stack: &Stack, oracles: &Oracles) -> Option<(&'static str, &'static str)> {
    let (oracle, services) = (&oracles.extended, stack.services.iter());
    let peers = services.clone().filter(|peer| peer.node != Some(MANAGER));
    services
        .filter(|service| service.node == Some(MANAGER))
        .find_map(|service| {
            let network = service.networks.iter().find(|network| {
                peers.clone().any(|peer| {
                    Kind::all().any(|kind| {
                        let sends = |key| oracle.connects(key, peer.key, network, kind);
                        let receives = |key| oracle.connects(peer.key, key, network, kind);
                        sends(service.key) && !sends(STRANGER)
                            || receives(service.key) && !receives(STRANGER)
                    })
                })
            })?;
            Some((service.key, *network))
        })
}

impl Outcome {
    /// Counts a step's probes, and prints its violations. Each stack with one is printed too.
    fn add(&mut self, bed: &Bed, step: &str, running: &Deployment<'_>, results: Results) {
        self.probes += results.counts.probes;
        self.arriving += results.counts.arriving;
        self.forged += results.counts.forged;
        for (stack, oracles) in running.stacks.iter().zip(&running.oracles) {
            let mut classes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
            for violation in results
                .violations
                .iter()
                .filter(|violation| violation.seed == stack.seed)
            {
                classes
                    .entry(&violation.class)
                    .or_default()
                    .push(&violation.example);
            }
            if classes.is_empty() {
                continue;
            }
            self.failed_seeds.insert(stack.seed);
            for (class, examples) in classes {
                println!(
                    "seed {}, {step}: {class} ({} probes)",
                    stack.seed,
                    examples.len()
                );
                for example in examples.iter().step_by(examples.len().div_ceil(3)) {
                    println!("    {example}");
                }
            }
            println!("{}", swarm::file(bed, stack, Form::Deployed));
            for (command, _) in stack.commands() {
                println!("overlay-dp {command}");
            }
            println!("\n{}", oracles.checked);
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome {
            failed_seeds,
            probes,
            arriving,
            forged,
        } = self;
        write!(
            f,
            "{probes} probes, of which {arriving} must arrive and {forged} are forged, "
        )?;
        if failed_seeds.is_empty() {
            f.write_str("no violation")
        } else {
            write!(f, "violations with the seeds {failed_seeds:?}")
        }
    }
}
