//! Runs the model in virtual time, against a Docker that delays, hangs, restarts, and reorders and loses
//! events. The agent restarts too. `OVERLAY_DP_SEEDS=5000` runs more seeds.

mod agent;
mod docker;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_agent::{BridgeIps, SwarmTask};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Action, Input, Model};
use agent::Agent;
use docker::{Docker, Phase};

type Step = Box<dyn FnOnce(&mut World)>;

/// One node, which is a manager of its swarm.
struct World {
    rng: StdRng,
    now: Instant,
    steps: BTreeMap<(Instant, u32), Step>,
    serial: u32,
    /// Whether there have been faults, and whether there still are.
    had_faults: bool,
    has_faults: bool,
    model: Model,
    docker: Docker,
    agent: Agent,
}

#[test]
fn no_port_opens_early_and_all_settles_after_faults() {
    simulate(true);
}

#[test]
fn without_faults_tasks_drain_in_time_and_idle_ones_are_left_alone() {
    simulate(false);
}

#[test]
fn tasks_drain_as_soon_as_docker_closes_its_api() {
    let ready = |world: &World| {
        let ports = world.agent.ports.values();
        ports.filter(|port| port.is_ready()).count()
    };
    for seed in 0..10 {
        let mut world = World::busy(seed, false);
        world.run(100);
        let before = ready(&world);
        assert!(before > 0 && world.model.has_ready_tasks());
        world.docker.hangs_until = Some(world.now + Duration::from_secs(3));
        world.submit(Input::ApiClosed);
        world.run(1);
        assert!(ready(&world) == 0 && !world.model.has_ready_tasks());
        // This daemon has not shut down after all.
        world.run(10);
        assert_eq!(ready(&world), before);
    }
}

#[test]
fn an_unreadable_file_of_tasks_is_a_fault_but_no_outage() {
    let mut world = World::busy(1, false);
    (world.docker.hides_tasks, world.had_faults) = (true, true);
    world.run(100);
    assert!(world.model.has_ready_tasks());
    assert!(matches!(&world.model.problems(world.now)[..], [problem] if problem.is_fault()));
    world.docker.hides_tasks = false;
    world.run(30);
    world.check_settled();
}

#[test]
fn a_task_that_has_been_unhealthy_stays_withdrawn() {
    let mut world = World::busy(1, false);
    world.run(100);
    let (endpoint, _, task) = world
        .docker
        .endpoints()
        .find(|(.., container)| container.shown.is_task)
        .unwrap();
    let (endpoint, id) = (endpoint.clone(), task.shown.id.clone());
    world.submit(Input::ContainerUnhealthy(id.clone()));
    world.submit(Input::ContainerChanged(id));
    world.run(2);
    assert_eq!(
        world.agent.ports[&endpoint].task,
        Some(SwarmTask::Withdrawn)
    );
}

fn simulate(has_faults: bool) {
    for seed in 0..std::env::var("OVERLAY_DP_SEEDS").map_or(25, |seeds| seeds.parse().unwrap()) {
        println!("seed {seed}");
        let mut world = World::busy(seed, has_faults);
        world.run(65);
        world.has_faults = false;
        world.run(150);
        world.check_settled();
        world.agent.reads = 0;
        world.run(60);
        assert!(world.agent.reads <= 3);
    }
}

impl World {
    /// A node whose operator is busy for the next minute.
    fn busy(seed: u64, has_faults: bool) -> World {
        let mut world = World {
            rng: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            steps: BTreeMap::new(),
            serial: 0,
            had_faults: has_faults,
            has_faults,
            model: Model::default(),
            docker: Docker::default(),
            agent: Agent::default(),
        };
        // Services are not copied on networks that lack the label for their ingress.
        world.start_agent(!seed.is_multiple_of(4));
        for _ in 0..40 {
            world.after(60_000, World::operate);
        }
        world
    }

    fn next_serial(&mut self) -> u32 {
        self.serial += 1;
        self.serial
    }

    /// Whether a fault with this probability happens.
    fn fails(&mut self, probability: f64) -> bool {
        self.has_faults && self.rng.random_bool(probability)
    }

    /// Takes a step within so many milliseconds. As a fault, a short delay gets much longer.
    fn after(&mut self, limit: u64, step: impl FnOnce(&mut World) + 'static) {
        let limit = if self.fails(0.05) {
            limit.max(4000)
        } else {
            limit
        };
        let delay = self.rng.random_range(1..=limit);
        self.after_exactly(delay, step);
    }

    fn after_exactly(&mut self, millis: u64, step: impl FnOnce(&mut World) + 'static) {
        let key = (self.now + Duration::from_millis(millis), self.next_serial());
        self.steps.insert(key, Box::new(step));
    }

    fn submit(&mut self, input: Input) {
        self.model.handle(input, self.now);
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            let next = self.steps.keys().next().map_or(end, |(at, _)| end.min(*at));
            let next = self.model.poll_timeout().map_or(next, |due| due.min(next));
            self.now = next.max(self.now + Duration::from_micros(1));
            if let Some(step) = self
                .steps
                .first_entry()
                .filter(|step| step.key().0 <= self.now)
            {
                step.remove()(self);
                self.check_ports();
            }
            while let Some(action) = self.model.poll_action(self.now) {
                match action {
                    Action::Reply(endpoint, result) => self.on_reply(&endpoint, result.is_ok()),
                    Action::Run(job, work) => self.spawn(job, work),
                }
            }
        }
    }

    /// The ports of a running container have its policies, or are closed, and cover its address on the bridge.
    fn check_ports(&self) {
        for (id, _, container) in self
            .docker
            .endpoints()
            .filter(|(.., container)| container.phase >= Phase::Running)
        {
            let port = self
                .agent
                .ports
                .get(id)
                .expect("a running container has no port");
            match &port.container {
                Some(known) => {
                    assert_eq!(
                        known.id, container.shown.id,
                        "a port is open without its container's policies"
                    );
                    let lacks_labels = known.is_task
                        && self.agent.has_copies()
                        && known.labels.of_service != container.spec.policies;
                    assert!(
                        !lacks_labels,
                        "a port is open without its service's policies"
                    );
                }
                None => assert!(container.is_restarted, "a container has started closed"),
            }
            let is_covered = match &port.bridge.ips {
                BridgeIps::Known(own) => own.contains(&container.bridge_ip),
                BridgeIps::NoneOf(others) => !others.contains(&container.bridge_ip),
            };
            assert!(is_covered, "a container is open on the gateway bridge");
            assert!(
                !port.is_ready() || container.phase > Phase::Running,
                "a task is ready too early"
            );
            if let Some(SwarmTask::Ready {
                spec: Some(spec), ..
            }) = &port.task
            {
                let ports = spec.ports.iter().map(|port| &port.host_port);
                assert!(
                    ports.eq(container.spec.bind.keys()),
                    "a task has another version's ports"
                );
            }
        }
    }

    fn check_settled(&self) {
        assert!(
            !self.agent.has_copies() || self.agent.cluster.services == self.docker.services,
            "a copy is outdated"
        );
        let mut ids = Vec::new();
        for (id, attachment, container) in self.docker.endpoints() {
            assert_eq!(container.phase, Phase::Ready, "a start hangs");
            let port = &self.agent.ports[id];
            assert!(
                port.container.iter().any(|known| known.running.is_some()),
                "a port is closed or incomplete"
            );
            assert!(matches!(port.bridge.ips, BridgeIps::Known(_)));
            let vip = container
                .shown
                .service
                .as_ref()
                .map(|name| docker::vip(&self.docker.services[name], &attachment.network));
            let announced = port.task.as_ref().map(|task| match task {
                SwarmTask::Ready { vip, spec: Some(_) } => *vip,
                other => panic!("a task is {other:?}"),
            });
            assert_eq!(announced, vip, "a task is not behind its VIP");
            ids.push(id);
        }
        ids.sort();
        assert_eq!(
            Vec::from_iter(self.agent.records.keys()),
            ids,
            "an address leaks"
        );
        assert_eq!(Vec::from_iter(self.agent.ports.keys()), ids, "a port leaks");
        assert_eq!(self.model.problems(self.now), []);
    }
}
