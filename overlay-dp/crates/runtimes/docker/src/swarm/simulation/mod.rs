//! Runs the rounds for membership and networks on several managers at once, with stale lists, partitions, and
//! failures before and after each step. `OVERLAY_DP_SEEDS` sets the number of runs.

mod manager;
mod world;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rand::RngExt as _;

use super::membership;
use crate::installation::Role;
use manager::Manager;
use world::{MACHINES, World};

/// The number of calls after which the agents must have converged.
const CALLS_TO_SETTLE: usize = 600;

/// The running rounds, by machine, each with the number of events that it has outlived.
type Rounds<'a> = BTreeMap<u64, (LocalBoxFuture<'a, ()>, u32)>;

#[test]
fn hosts_and_networks_follow_swarm_through_all_failures() {
    let mut interrupted = BTreeSet::new();
    for seed in 0..std::env::var("OVERLAY_DP_SEEDS").map_or(60, |seeds| seeds.parse().unwrap()) {
        println!("seed {seed}");
        let world = RefCell::new(World::new(seed));
        simulate(&world);
        interrupted.extend(world.into_inner().interrupted);
    }
    let steps = [
        "BackUp",
        "Demote",
        "Publish",
        "Record",
        "Recover",
        "Remove",
        "RequestPromotion",
        "Rotate",
        "Settle",
    ];
    assert_eq!(Vec::from_iter(interrupted), steps);
}

fn simulate(world: &RefCell<World>) {
    let mut rounds = Rounds::new();
    settle(world, &mut rounds);
    for _ in 0..8 {
        // A round's requests time out, so it doesn't outlive two events.
        rounds.retain(|_, (_, events)| std::mem::replace(events, 1) == 0);
        let calls = {
            let world = &mut *world.borrow_mut();
            world.has_faults = true;
            world.next_event();
            world.rng.random_range(0..200)
        };
        run(world, &mut rounds, calls);
        if calls % 4 == 0 {
            settle(world, &mut rounds);
        }
    }
    settle(world, &mut rounds);
}

/// Lets random agents make their next call.
fn run<'a>(world: &'a RefCell<World>, rounds: &mut Rounds<'a>, calls: usize) {
    for _ in 0..calls {
        let me = MACHINES[world.borrow_mut().rng.random_range(0..MACHINES.len())];
        let next = async move {
            // The next round has to cope with any error.
            let _ = membership::follow(&Manager { world, me }).await;
            let _ = Manager { world, me }.reconcile_networks().await;
        };
        let (round, _) = rounds.entry(me).or_insert_with(|| (next.boxed_local(), 0));
        if round
            .poll_unpin(&mut Context::from_waker(Waker::noop()))
            .is_ready()
        {
            rounds.remove(&me);
        }
    }
    world.borrow_mut().replicate();
}

/// Ends the faults, has the operator remove the lost nodes, and checks the outcome.
fn settle<'a>(world: &'a RefCell<World>, rounds: &mut Rounds<'a>) {
    {
        let world = &mut *world.borrow_mut();
        world.has_faults = false;
        world.cut_off.clear();
        world.remove_lost_nodes();
    }
    run(world, rounds, CALLS_TO_SETTLE);
    let World {
        swarm,
        hosts,
        known_tokens,
        state,
        settings,
        proof,
        ..
    } = &*world.borrow();
    assert_eq!(*hosts, swarm.nodes);
    for (machine, token) in known_tokens {
        let role: Option<&Role> = swarm.nodes.get(machine);
        assert!(
            role >= Some(token),
            "host{machine} keeps a valid {token:?} token"
        );
    }
    assert_eq!(settings.proof, Some(proof.to_string()));
    let networks = state.state().networks().map(|network| {
        (
            network.name.as_str(),
            network.swarm_ids().unwrap().1.to_owned(),
        )
    });
    assert_eq!(BTreeMap::from_iter(networks), swarm.networks);
}
