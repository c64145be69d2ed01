//! A model of Swarm's updater and scheduler for replicated services, with the command's loop around it.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::super::saved::is_placeholder;
use super::super::steering::{Need, Steering};
use super::super::window::plan::{Action, Planner};
use super::*;

/// Services on three nodes. Tasks start and stop at once.
pub struct Swarm {
    pub services: Vec<Workload>,
    pub nodes: [Node; 3],
    /// The ids of the nodes that have no room for a new task.
    pub full: Vec<&'static str>,
    /// The number of windows so far.
    pub windows: usize,
    paused: Vec<String>,
    rng: StdRng,
}

impl Swarm {
    pub fn new(services: Vec<Workload>, seed: u64) -> Self {
        Self {
            services,
            nodes: nodes(),
            full: Vec::new(),
            windows: 0,
            paused: Vec::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Applies the updates of `step` to each service, and steers the tasks, until nothing changes.
    pub fn run(&mut self, step: impl for<'w> Fn(&'w Workload, &[Node]) -> Result<Step<'w>>) {
        for _ in 0..100 {
            let (mut specs, mut needs_window) = (Vec::new(), false);
            for service in &self.services {
                let need =
                    Steering::of(service, &self.nodes).map(|steering| steering.need().unwrap());
                match (step(service, &self.nodes).unwrap(), need) {
                    (Step::Update(update), _) | (_, Some(Need::Update(update))) => {
                        specs.push(update.spec().clone())
                    }
                    (_, need) => needs_window |= matches!(need, Some(Need::Turn)),
                }
            }
            if specs.is_empty() && !needs_window {
                return;
            }
            specs.into_iter().for_each(|spec| self.update(spec));
            if needs_window {
                self.window();
            }
        }
        panic!("the replacement doesn't end");
    }

    /// Has the running task of a slot in the first service fail.
    pub fn crash(&mut self, slot: u64) {
        replace(&mut self.services[0], slot);
        self.schedule();
    }

    /// Now and then the window's holder is killed, and another one goes on.
    fn window(&mut self) {
        let (mut planner, mut now) = (Planner::default(), Duration::ZERO);
        self.windows += 1;
        for _ in 0..10_000 {
            if self.rng.random_ratio(1, 8) {
                (planner, now) = (Planner::default(), Duration::ZERO);
            }
            now += Duration::from_millis(500);
            let (services, nodes) = (self.services.clone(), self.nodes.clone());
            let all = nodes.iter().map(|node| node.id.clone());
            match planner.next(&services, &nodes, now).unwrap() {
                Action::Wait => {}
                Action::Activate(ids) => {
                    self.paused = all.filter(|id| !ids.contains(&**id)).collect()
                }
                Action::Update(updates) => {
                    self.paused = all.collect();
                    updates
                        .iter()
                        .for_each(|update| self.update(update.spec().clone()));
                }
                Action::Close => {
                    self.paused.clear();
                    return self.schedule();
                }
            }
            self.schedule();
        }
        panic!("the window doesn't close");
    }

    fn update(&mut self, spec: ServiceSpec) {
        let service = self
            .services
            .iter_mut()
            .find(|service| service.name() == spec.name)
            .unwrap();
        service.service.version.index += 1;
        service.service.previous_spec = std::mem::replace(&mut service.service.spec, spec.clone());
        let template = &spec.task_template;
        let is_dirty = |task: &&ServiceTask| {
            let mut own = task.spec.clone();
            if self
                .nodes
                .iter()
                .any(|node| node.id == task.node_id && node.may_meet(template.constraints()))
            {
                own.placement.clone_from(&template.placement);
            }
            own != *template
        };
        let mut slots = Vec::from_iter(
            service
                .current_tasks()
                .filter(is_dirty)
                .map(|task| task.slot),
        );
        slots.shuffle(&mut self.rng);
        if spec
            .update_config
            .is_some_and(|config| config.delay() > Duration::from_secs(3600))
        {
            slots.truncate(1);
        }
        slots.into_iter().for_each(|slot| replace(service, slot));
        self.schedule();
    }

    /// Assigns each task to any node that can take it. The scheduler drops a task of an earlier spec that finds none.
    fn schedule(&mut self) {
        for Workload {
            service, history, ..
        } in &mut self.services
        {
            for task in history
                .iter_mut()
                .filter(|task| task.status.message == "queued")
            {
                let can_take = |node: &&Node| {
                    node.is_ready
                        && !self.paused.contains(&node.id)
                        && !self.full.contains(&&*node.id)
                        && node.may_meet(task.spec.constraints())
                        && !is_placeholder(&task.spec)
                };
                match Vec::from_iter(self.nodes.iter().filter(can_take)).choose(&mut self.rng) {
                    Some(node) => {
                        (task.node_id, task.status) = (
                            node.id.clone(),
                            super::task("", "running", "started").status,
                        )
                    }
                    None if task.version != service.version => task.status.message.clear(),
                    None => task.status.err = "no suitable node".to_owned(),
                }
            }
        }
    }
}

fn replace(service: &mut Workload, slot: u64) {
    for old in service.history.iter_mut().filter(|task| task.slot == slot) {
        (old.desired_state, old.status) = (TaskState::Shutdown, task("", "shutdown", "").status);
    }
    let new = ServiceTask {
        id: format!("{}.{}", service.name(), service.history.len()),
        slot,
        version: service.service.version.clone(),
        spec: service.spec().task_template.clone(),
        ..task("", "pending", "queued")
    };
    service.history.insert(0, new);
}
