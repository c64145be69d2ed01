//! A network with so many hosts that they hear of each other through the managers, who are the
//! first three.

use std::collections::BTreeSet;

use overlay_core::cluster_state::Command;
use overlay_core::model::{MAX_MESH, Vni};
use overlay_gossip_sim::{Link, Spec, World};

use crate::{SECOND, SOON, chaos_in, milliseconds};

const HOSTS: usize = MAX_MESH + 4;
/// Managers and watchers.
const FEW: usize = 3 + 8;

fn large(spec: Spec) -> (World, Vni) {
    let mut world = World::new(spec);
    let vni = world.create_quietly(0, 16);
    world.populate(&vec![vec![vni]; spec.hosts], 2);
    world.until("a new cluster", SOON, World::converged);
    (world, vni)
}

fn most_neighbours(world: &World) -> usize {
    let workers = world.nodes[3..].iter();
    let counts = workers.map(|node| node.known.neighbours().len());
    counts.max().unwrap()
}

/// Starts a container on host `n`, and returns how many hosts know it after so many milliseconds.
fn told_of_new(world: &mut World, n: usize, vni: Vni, within: u32) -> usize {
    let name = format!("new{}", world.now);
    world.detach(n, vni, &format!("c{n}.0"));
    world.attach(n, vni, &name).unwrap();
    world.run(within * SECOND / 1000);
    let key = (vni, world.nodes[n].id, name);
    let nodes = world.nodes.iter();
    nodes.filter(|node| node.view.contains_key(&key)).count()
}

#[test]
fn workers_have_few_connections_and_hear_of_changes_and_deaths() {
    let (mut world, vni) = large(Spec::new(HOSTS, 1));
    let workers = &world.nodes[3..];
    assert!(workers.iter().all(|node| node.linked.len() <= FEW));
    let reflectors: BTreeSet<_> = workers.iter().map(|node| node.known.reflector()).collect();
    assert_eq!(reflectors.len(), 3, "each manager has its share");
    for n in [0, 10, 20] {
        assert_eq!(told_of_new(&mut world, n, vni, 20), HOSTS - 1);
    }
    for (n, dark) in [(11, true), (12, false), (1, true)] {
        world.kill(n, dark);
        world.run(2 * SECOND);
        assert_eq!(world.unaware(n), 0);
        world.converged().unwrap();
        assert_eq!(told_of_new(&mut world, n + 12, vni, 20), HOSTS - 2);
        world.restart(n);
        world.until("a restarted host", SOON, World::converged);
        world.attach(n, vni, "back").unwrap();
        world.until("its container", SECOND, World::converged);
    }
    let slowest = milliseconds(&mut world.measured.detection)(1.0);
    assert!(slowest < 2000, "{slowest} ms");
    assert_eq!(world.measured.false_downs, 0);
    assert_eq!(most_neighbours(&world), FEW);
}

#[test]
fn without_managers_the_hosts_connect_with_each_other() {
    let (mut world, vni) = large(Spec::new(HOSTS, 2));
    (0..3).for_each(|n| world.kill(n, false));
    assert_eq!(told_of_new(&mut world, 10, vni, 8000), HOSTS - 4);
    world.restart(1);
    world.run(3 * SECOND);
    assert_eq!(most_neighbours(&world), FEW, "one manager is enough");
    assert_eq!(world.measured.false_downs, 0);
}

#[test]
fn a_host_that_one_manager_cannot_reach_is_called_by_its_clients() {
    let (mut world, vni) = large(Spec::new(HOSTS, 3));
    world.cut(1, 10);
    assert_eq!(told_of_new(&mut world, 10, vni, 31_000), HOSTS - 2);
    assert_eq!(most_neighbours(&world), FEW + 1);
    world.heal();
    world.until("a mended link", SOON, World::converged);
    world.run(SECOND);
    assert_eq!(most_neighbours(&world), FEW);
}

#[test]
fn a_client_that_has_missed_too_much_starts_over() {
    let (mut world, vni) = large(Spec::new(HOSTS, 5));
    // All of this reaches the managers within one pause.
    for n in 3..HOSTS {
        let node = &mut world.nodes[n];
        for _ in 0..100 {
            let endpoint = &node.has[&(vni, format!("c{n}.1"))];
            node.known.own.withdraw(vni, &endpoint.name);
            node.known.own.publish(endpoint.clone());
        }
        world.detach(n, vni, &format!("c{n}.0"));
    }
    world.until("a storm of changes", SECOND, World::converged);
}

#[test]
fn a_network_becomes_large_and_small_again() {
    let mut world = World::new(Spec::new(MAX_MESH + 1, 6));
    let vni = world.create_quietly(0, 16);
    world.populate(&vec![vec![vni]; MAX_MESH], 1);
    world.until("a new cluster", SOON, World::converged);
    assert_eq!(most_neighbours(&world), MAX_MESH);
    world.attach(MAX_MESH, vni, "one-more").unwrap();
    world.until("a large network", SECOND, World::converged);
    assert_eq!(most_neighbours(&world), FEW);
    let id = world.nodes[10].id;
    let removed = world.agree(0, &Command::HostRemove { id });
    removed.unwrap().unwrap();
    world.detach(MAX_MESH, vni, "one-more");
    world.until("a small network", SECOND, World::converged);
    assert_eq!(most_neighbours(&world), MAX_MESH - 1);
}

#[test]
fn chaos_ends() {
    let seeds = std::env::var("OVERLAY_DP_SEEDS").map_or(2, |seeds| seeds.parse().unwrap());
    // With 3, a worker returns to a reflector whose old messages are still on their way.
    for seed in (3..).take(seeds) {
        let spec = Spec {
            link: Link::lossy([0.0, 0.05][seed as usize % 2]),
            ..Spec::new(HOSTS, seed)
        };
        let (world, vni) = large(spec);
        chaos_in(world, vec![vni]);
    }
}
