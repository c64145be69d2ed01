//! Chooses stacks, and the commands that move them, from a seed.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::busy::{Disturbance, Moment};
use super::command::{Action, Command, KillPoint};
use super::stack::{Plain, PlainKind, Service, Stack, Volume};
use crate::docker::swarm::bed::DRIVER;

/// Stacks that move together.
pub struct Round {
    pub stacks: Vec<Stack>,
    /// The way there, sometimes a restart, and the way back.
    pub commands: Vec<Command>,
}

impl Round {
    /// Generates at most `limit` stacks, whose seeds begin with `seed`.
    pub fn generate(seed: u64, limit: u64) -> Self {
        // The first stack has the same seed, and must be independent of these choices.
        let rng = &mut StdRng::seed_from_u64(!seed);
        // Rolling updates take most services in turn, so such a round is smaller, and pauses one way.
        let rolling_to = rng
            .random_bool(0.25)
            .then(|| pick(rng, &[DRIVER, "overlay"]));
        let count = if rolling_to.is_some() { 2 } else { 5 };
        let mut stacks: Vec<Stack> = (seed..seed + limit.min(count)).map(stack).collect();
        if rolling_to.is_none() && rng.random_bool(0.15) {
            stacks[0].services[0].stop_seconds = 20;
        }

        let mut actions = Vec::from([DRIVER, "overlay"].map(|driver| Action::Migrate {
            driver,
            pauses: rolling_to != Some(driver),
        }));
        if rng.random_bool(0.4) {
            let servers: Vec<_> = stacks.iter().flat_map(Stack::servers).collect();
            actions.insert(1, Action::Restart(pick(rng, &servers).name.clone()));
        }
        let killed = rng
            .random_bool(0.55)
            .then(|| rng.random_range(0..actions.len()));
        let services = stacks.iter().flat_map(Stack::servers).count();
        let mut all = stacks.iter().flat_map(|stack| &stack.services);
        let has_gate = all.any(|service| service.is_one_shot);
        let commands = actions.into_iter().enumerate().map(|(index, action)| {
            let kill = (killed == Some(index)).then(|| kill_point(rng, &action, services));
            let is_busy = kill.is_none() && matches!(action, Action::Migrate { .. });
            let disturbance = is_busy.then(|| Disturbance {
                other: format!("seed{seed}-other{index}"),
                redeployed: rng.random_range(0..stacks.len()),
                moment: match rng.random_range(0..25_000) {
                    // A gate only exists for seconds, so a part of the delays stands for that moment.
                    21_000..23_000 if has_gate && action.pauses() => Moment::AtGate,
                    delay => Moment::After(Duration::from_millis(delay)),
                },
                has_election: rng.random_bool(0.3),
            });
            Command {
                action,
                kill,
                disturbance,
            }
        });
        Self {
            commands: commands.collect(),
            stacks,
        }
    }
}

fn kill_point(rng: &mut StdRng, action: &Action, services: usize) -> KillPoint {
    if matches!(action, Action::Restart(_)) {
        return KillPoint::ServiceUpdate(1);
    }
    match rng.random_range(0..10) {
        0..2 => KillPoint::Gate,
        2..7 => KillPoint::ServiceUpdate(rng.random_range(1..=services * action.added_tasks())),
        7..9 => KillPoint::NetworkRemoval,
        _ => KillPoint::Time(Duration::from_millis(rng.random_range(500..15_000))),
    }
}

fn stack(seed: u64) -> Stack {
    let rng = &mut StdRng::seed_from_u64(seed);
    let name = format!("seed{seed}");
    let persistent = [Volume::Named, Volume::PerSlot, Volume::Bind];
    let others = [Volume::Anonymous, Volume::Image, Volume::EmptyImage];
    let kinds = if rng.random_bool(0.8) {
        persistent
    } else {
        others
    };
    let port = 10_000 + (seed % 5_000) as u16 * 3;
    let mut services = vec![
        server(rng, format!("{name}_db"), &kinds, port),
        server(
            rng,
            format!("{name}_app"),
            &[Volume::None, Volume::None, Volume::Tmpfs],
            port + 1,
        ),
    ];
    match rng.random_range(0..10) {
        0..3 => services.push(one_shot(rng, format!("{name}_setup"))),
        3 => {
            let kinds = [persistent, others].concat();
            services.push(server(rng, format!("{name}_cache"), &kinds, port + 2));
        }
        _ => {}
    }
    if rng.random_bool(0.3) {
        for service in &mut services {
            service.has_second_network = rng.random_bool(0.7);
        }
    }
    let kind = pick(
        rng,
        &[
            PlainKind::Running,
            PlainKind::Running,
            PlainKind::RunningAtFixedAddress,
            PlainKind::Stopped,
            PlainKind::NeverStarted,
        ],
    );
    Stack {
        plain: rng.random_bool(0.3).then(|| Plain {
            name: format!("{name}-plain"),
            kind,
            host: rng.random_range(1..=2),
        }),
        prefix: (kind == PlainKind::RunningAtFixedAddress)
            .then(|| format!("10.{}.{}", 100 + seed / 256 % 100, seed % 256)),
        keeps_second_network: rng.random_bool(0.25),
        has_token: rng.random_bool(0.5),
        // After scaling, a rollback would return to another number of replicas.
        is_deployed_twice: rng.random_bool(0.3)
            || services.iter().any(|service| service.lacks_first_slot),
        services,
        name,
    }
}

/// Only chooses combinations that Swarm itself can schedule and update on two nodes. Those with data are pinned.
fn server(rng: &mut StdRng, name: String, volumes: &[Volume], port: u16) -> Service {
    let volume = pick(rng, volumes);
    let replicas = match rng.random_range(0..20) {
        0..12 => Some(1),
        12..17 => Some(2),
        17 => Some(3),
        _ => None,
    };
    let is_single = replicas == Some(1);
    let is_one_per_node = replicas == Some(2) && rng.random_bool(0.4);
    let lacks_first_slot = is_single && volume.is_persistent() && rng.random_bool(0.2);
    let host_port =
        (replicas != Some(3) && !lacks_first_slot && rng.random_bool(0.12)).then_some(port);
    let nodes = if replicas == Some(2) && (is_one_per_node || host_port.is_some()) {
        vec![1, 2]
    } else if replicas.is_some() && (volume.is_persistent() || rng.random_bool(0.15)) {
        vec![rng.random_range(1..=2)]
    } else {
        Vec::new()
    };
    let can_overlap =
        volume.is_stateless() && replicas.is_some() && !is_one_per_node && host_port.is_none();
    Service {
        name,
        replicas,
        lacks_first_slot,
        is_one_per_node,
        volume,
        host_port,
        restart_condition: pick(rng, &["any", "any", "on-failure"]),
        // A short task history would delete the files that stay behind.
        max_attempts: (!volume.stays_behind() && rng.random_bool(0.25))
            .then(|| pick(rng, &[2, 3, 6])),
        reserved_percent: rng.random_bool(0.2).then_some(1),
        nodes,
        has_health_check: rng.random_bool(0.2),
        stop_seconds: pick(rng, &[0, 0, 0, 0, 1, 3]),
        starts_first: can_overlap && rng.random_bool(0.5),
        has_vip: rng.random_bool(0.4),
        ..Service::default()
    }
}

fn one_shot(rng: &mut StdRng, name: String) -> Service {
    let (replicas, restart_condition) = pick(
        rng,
        &[
            (Some(1), "none"),
            (Some(1), "on-failure"),
            (None, "none"),
            (None, "on-failure"),
        ],
    );
    Service {
        name,
        replicas,
        restart_condition,
        is_one_shot: true,
        ..Service::default()
    }
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}
