//! Disasters in a busy cluster. In the end all hosts have the same state. On the way no address is
//! used twice, and no policy is off for a running container.
//!
//! ```text
//!   work ─ snapshots ─ work ─ EARLY goes off ─ work ─ LATE alone hears of some changes, and goes
//!   off ─ disaster and recovery ─ work ─ all hosts return ─ work
//! ```

use std::ops::Range;

use overlay_core::cluster_state::{Command, NetworkSpec, PolicySpec, Reply, StateMachine};
use overlay_core::format;
use overlay_core::model::{Network, Vni};
use overlay_core::policy::{Policy, PolicyAction, PolicyProtocol, PolicyRule};
use overlay_gossip_sim::{Snapshot, Spec, World};
use rand::RngExt;
use rand::seq::IteratorRandom;

use crate::{SECOND, SOON, cluster};

const HOSTS: usize = 7;
/// The hosts after the managers, by their part.
const WORKER: usize = 3;
const EARLY: usize = 4;
const LATE: usize = 5;
const REMOVED: usize = 6;

fn seeds() -> Range<u64> {
    0..std::env::var("OVERLAY_DP_SEEDS").map_or(4, |seeds| seeds.parse().unwrap())
}

/// A cluster, and what its users were promised.
struct Scene {
    world: World,
    networks: Vec<Network>,
    policies: Vec<(Network, Policy)>,
    /// Makes names and rules unique.
    count: u16,
}

/// What was saved long before the disaster.
struct Saved {
    manager: Snapshot,
    worker: Snapshot,
    backup: StateMachine,
    /// The Raft store of a manager that has missed the last changes.
    survivor: StateMachine,
}

impl Scene {
    /// Everything up to the disaster.
    fn new(managers: usize, seed: u64) -> (Scene, Saved) {
        let spec = Spec {
            managers,
            ..Spec::new(HOSTS, seed)
        };
        let mut scene = Scene {
            world: cluster(spec, 2, 2).0,
            networks: Vec::new(),
            policies: Vec::new(),
            count: 0,
        };
        scene.work();
        let (manager, worker) = (scene.world.snapshot(0), scene.world.snapshot(WORKER));
        let (_, backup) = format::pack(&scene.world.managers).unwrap();
        scene.work();
        scene.world.kill(EARLY, seed.is_multiple_of(2));
        scene.world.kill(REMOVED, true);
        scene.world.nodes[REMOVED].has.clear();
        let id = scene.world.nodes[REMOVED].id;
        scene.ask(0, &Command::HostRemove { id }).unwrap();
        scene.work();

        let survivor = scene.world.managers.clone();
        let is_apart = |n| n <= managers / 2 || n == LATE;
        scene.world.partition(|n| u8::from(is_apart(n)));
        scene.work_apart(LATE, 1);
        scene.world.kill(LATE, seed % 4 == 3);
        let saved = Saved {
            manager,
            worker,
            backup: format::unpack(&backup).unwrap().0,
            survivor,
        };
        (scene, saved)
    }

    /// Random requests on the running hosts, and time for them to spread.
    fn work(&mut self) {
        for _ in 0..12 {
            let world = &mut self.world;
            let hosts: Vec<usize> = (0..HOSTS).filter(|n| world.runs(*n)).collect();
            let n = hosts[world.rng.random_range(0..hosts.len())];
            let networks = world.nodes[n].known.state().networks();
            let network = networks.choose(&mut world.rng).unwrap().clone();
            match world.rng.random_range(0..10) {
                0 => _ = self.create(n),
                1..4 => self.protect(n, &network),
                4 => self.revoke(n),
                _ => self.attach(n, network.vni),
            }
            self.world.run(SECOND / 100);
        }
        self.world.run(SECOND / 5);
    }

    /// Requests of a host that most others don't hear of. Its containers are in new networks, since
    /// nothing can keep two histories from granting the same address while they are apart.
    fn work_apart(&mut self, n: usize, rounds: usize) {
        let shared = self.world.nodes[n].known.state().networks().next().cloned();
        let shared = shared.unwrap();
        let own = self.create(n).unwrap();
        self.attach(n, own.vni);
        for _ in 0..rounds {
            self.protect(n, &shared);
            self.protect(n, &own);
        }
        self.world.run(SECOND / 5);
    }

    fn ask(&mut self, n: usize, command: &Command) -> Option<Reply> {
        self.world.agree(n, command)?.ok()
    }

    fn name(&mut self) -> String {
        self.count += 1;
        format!("n{}", self.count)
    }

    fn create(&mut self, n: usize) -> Option<Network> {
        let spec = NetworkSpec {
            name: self.name(),
            ..NetworkSpec::default()
        };
        let avoid = Vec::new();
        let Reply::Network(network) = self.ask(n, &Command::NetworkCreate { spec, avoid })? else {
            return None;
        };
        self.networks.push(network.clone());
        Some(network)
    }

    fn attach(&mut self, n: usize, vni: Vni) {
        let name = self.name();
        self.world.attach(n, vni, &name);
        self.world.check_addresses();
    }

    fn protect(&mut self, n: usize, network: &Network) {
        let spec = PolicySpec {
            unlimited: false,
            name: self.name(),
            network: network.name.clone(),
            rule: PolicyRule {
                direction: Default::default(),
                audit: false,
                to: "any".parse().unwrap(),
                from: "any".parse().unwrap(),
                protocol: Some(PolicyProtocol::Tcp),
                ports: Some(self.count.to_string().parse().unwrap()),
                action: PolicyAction::Deny,
            },
        };
        if let Some(Reply::Policy(policy)) = self.ask(n, &Command::PolicyAdd { spec }) {
            self.policies.push((network.clone(), policy));
        }
    }

    fn revoke(&mut self, n: usize) {
        let Some(at) = (0..self.policies.len()).choose(&mut self.world.rng) else {
            return;
        };
        let name = self.policies[at].1.name.clone();
        if self.ask(n, &Command::PolicyRemove { name }).is_some() {
            self.policies.remove(at);
        }
    }

    /// Everything after the recovery. Returns how often the managers have merged a returning host.
    fn finish(mut self) -> u64 {
        self.work();
        for n in 0..REMOVED {
            if !self.world.runs(n) {
                self.world.restart(n);
            }
        }
        self.world.until("all are back", SOON, World::converged);
        self.check()
    }

    fn check(mut self) -> u64 {
        self.work();
        self.world.until("the last changes", SOON, World::converged);
        self.world.check_addresses();
        let (world, seed) = (&self.world, self.world.spec.seed);
        let state = world.managers.state();
        for node in (0..HOSTS)
            .filter(|n| world.runs(*n))
            .map(|n| &world.nodes[n])
        {
            assert_eq!(node.known.state_id(), world.managers.id(), "seed {seed}");
            assert_eq!(**node.known.state(), *state, "seed {seed}");
        }
        assert_eq!(state.hosts().count(), HOSTS - 1, "seed {seed}");
        assert_eq!(state.host(world.nodes[REMOVED].id), None, "seed {seed}");
        for network in &self.networks {
            let is_it_or_rival =
                |it: &Network| it.vni == network.vni || it.subnet == network.subnet;
            assert!(
                state.networks().any(is_it_or_rival),
                "seed {seed}: {network:?}"
            );
        }
        for (network, policy) in &self.policies {
            if state.network(network.vni) == Some(network) {
                assert_eq!(state.policy(&policy.name), Some(policy), "seed {seed}");
            }
        }
        world.measured.merges
    }
}

#[test]
fn a_worker_and_one_of_three_managers_are_put_back_to_snapshots() {
    for seed in seeds() {
        let (mut scene, saved) = Scene::new(3, seed);
        scene.world.heal();
        scene.world.put_back(0, saved.manager);
        scene.world.put_back(WORKER, saved.worker);
        assert_eq!(scene.finish(), 0, "seed {seed}");
    }
}

/// The manager and a worker go on without the others. With half of the seeds they pass the others'
/// version, so that only the signatures show the difference.
#[test]
fn the_only_manager_is_put_back_to_a_snapshot() {
    for seed in seeds() {
        let (mut scene, saved) = Scene::new(1, seed);
        scene.world.partition(|n| u8::from(n == 0 || n == WORKER));
        scene.world.put_back(0, saved.manager);
        scene.world.put_back(WORKER, saved.worker);
        let passes = seed % 4 >= 2;
        scene.work_apart(WORKER, if passes { 15 } else { 1 });
        let world = &mut scene.world;
        let theirs = world.nodes[1].known.state_id();
        assert_eq!(world.managers.id() > theirs, passes);

        world.heal();
        let noticed = |world: &World| world.has_diverged().then_some(()).ok_or_else(String::new);
        world.until("the other history is noticed", SOON, noticed);
        world.run(3 * SECOND);
        assert_eq!(world.nodes[1].known.state_id(), theirs, "seed {seed}");
        world.recover(0, &world.managers.clone());
        assert_eq!(scene.finish(), 1, "seed {seed}");
    }
}

#[test]
fn an_old_backup_is_restored() {
    for seed in seeds() {
        let (mut scene, saved) = Scene::new(1, seed);
        scene.world.kill(0, true);
        scene.world.heal();
        scene.world.restore(0, &saved.backup);
        assert_eq!(scene.finish(), 1, "seed {seed}");
    }
}

#[test]
fn two_of_three_managers_are_lost_and_return_as_workers() {
    for seed in seeds() {
        let (mut scene, saved) = Scene::new(3, seed);
        scene.world.kill(0, true);
        scene.world.kill(1, true);
        scene.world.heal();
        assert!(!scene.world.has_majority());
        scene.world.recover(2, &saved.survivor);
        assert_eq!(scene.finish(), 1, "seed {seed}");
    }
}

#[test]
fn a_worker_recovers_the_cluster_with_a_new_ca() {
    for seed in seeds() {
        let (mut scene, _) = Scene::new(1, seed);
        scene.world.kill(0, true);
        scene.world.heal();
        scene.world.recover_with_new_ca(1);
        for n in [2, WORKER] {
            scene.world.rejoin(n);
        }
        scene.work();
        for n in [EARLY, LATE] {
            scene.world.restart(n);
            scene.world.rejoin(n);
        }
        assert_eq!(scene.check(), 1, "seed {seed}");
    }
}
